"""Writes the log and the hard state: everything queued in one write, one sync and one report.

Group commit needs no timer: the next group gathers while one is being synced. The writer has its
own thread because handing a call to Trio's pool and back costs more than a sync on a fast disk.

The event loop never syncs. But the hand-over to the thread and back costs more than a small write
on a fast disk. So while groups take less than `FAST_DISK_S` on average and none is queued:

- With `flush = "sync"` the loop waits for the thread, for at most `WAIT_MAX_S`.
- With `flush = "async"` the loop copies the group into the page cache itself (an inline write).
  After one that stalled, the thread takes over for `PAUSE_FACTOR` times as long.

Invariants:

- The loop or the thread writes to the log, never both: the writer holds the lock, and the loop
  never waits for it. The thread needs no lock for the hard state, which is its alone, nor for the
  delayed sync of `flush = "async"`, as only the thread itself closes or truncates a file.
- Truncations and batches reach the log in the order in which they were queued; a group's term and
  vote are durable before its entries are written, and both before any of its writes is reported.
- Reports are cumulative: write number n is durable, so all before it are.
- A failure is final. No write is repeated or follows it: the kernel may have dropped the very pages
  that a second sync would report as safe. The writer raises FailStop.

The loop's side (`submit`, `trim`, `run`) and the thread's side (`_work` and below) share the queue,
the lock and what it guards, and the failure. See also: the files (`dledger_py.storage`), what must
be durable (`dledger_py.raft`).
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Never, cast

import trio
from attrs import frozen
from msgspec import Struct

from dledger_py.actors import FailStop, Inbox
from dledger_py.runtime.histogram import Distribution, Histogram
from dledger_py.runtime.host import Host, Work, Worker
from dledger_py.storage import Batch, HardStateFile, Log, Truncation

GROUP_LIMIT_BYTES = 8 << 20
"""Largest group: beyond a few MiB a sync takes longer for each byte, and acknowledgements wait for
it."""

COMMIT_HINT_S = 1.0
"""Greatest age of the commit index on disk. After a crash, later entries are applied only once a
leader has been heard from, and a copy of a running member's files ends there. One small write a
second costs nothing noticeable."""

LAST_WRITE_S = 2.0
"""How long a ledger that stops waits for the write under way. The process must end even if the disk
hangs."""

AWAITED_BYTES_MAX = 96 << 10
"""Largest group whose sync the loop waits for: 64 messages of 1 KiB. While the thread syncs a
larger one, the loop can prepare the next."""

WAIT_MAX_S = 0.005
"""Then the loop goes on, and the thread reports later."""

INLINE_BYTES_MAX = 1 << 20
"""Largest group that the loop copies into the page cache."""

INLINE_BACKLOG_BYTES_MAX = 32 << 20
"""With more unsynced bytes the disk is slower than the load, and the kernel may soon block the
writer."""

UNSYNCED_BYTES = 4 << 20
"""With `flush = "async"` the thread syncs after so much, beside the loop's writes. A full segment
is synced while all writes wait: with little left to write, that takes milliseconds."""

FAST_DISK_S = 0.002
"""A disk is fast if its groups take less than this on average: the loop must not be blocked longer
each time. Single groups may take longer where other threads want the processor."""

STALL_S = 0.02
"""An inline write that took longer has kept clients waiting."""

PAUSE_FACTOR = 20
"""A disk that stalls repeatedly thus takes less than a twentieth of the loop's time."""

MEASURED_GROUPS = 32
"""The average covers about this many groups, and is unknown before."""

WATERMARK_IDLE_S = 0.1
"""Idle time after which the durable watermark is written at the end of the log, so that later
damage is not taken for a torn write."""


class Write(Struct, frozen=True):
    """One `Persist` of the core. `hard` is (term, vote, commit hint) when term or vote changed."""

    number: int
    hard: tuple[int, str | None, int] | None
    truncation: Truncation | None
    batch: Batch | None


@frozen
class Trim:
    """Trim the log before entry `first_index`, in whole files.

    `configuration` is what `Log.trim_before` needs; `done` is called on the loop with the new first
    index.
    """

    first_index: int
    configuration: tuple[int, bytes]
    done: Callable[[int], None]


@frozen(kw_only=True)
class WriterStatistics:
    """How the disk was used since the start. Writes per group show what group commit saves."""

    writes: int
    groups: int
    waiting: int
    stalled_ms: int
    longest_group_ms: int
    inline: int
    """Groups that the event loop wrote itself."""
    syncs_s: Distribution
    """How long syncs took; with `flush = "sync"`, including the write of their group."""


class LogWriter:
    """Owns the writer thread and, through it, the files of the log and of the hard state."""

    def __init__(
        self,
        log: Log,
        hard_state: HardStateFile,
        *,
        sync: bool,
        async_flush_s: float,
        on_durable: Callable[[int], None],
        commit_hint: Callable[[], int],
        host: Host,
        inline: bool,
    ) -> None:
        """`on_durable(number)` is called on the loop, also from within `submit`; `commit_hint()` in
        the thread. `inline` lets the loop write or wait: not where several logs share it."""
        self._log = log
        self._hard_state = hard_state
        self._sync = sync
        self._async_flush_s = async_flush_s
        self._on_durable = on_durable
        self._commit_hint = commit_hint
        self._monotonic = host.monotonic_s
        self._thread: Worker[Job] = host.worker("log writer")
        self._waiting: deque[tuple[int, float]] = deque()
        self._failure: BaseException | None = None
        self._ended = trio.Event()
        self._started = False
        self._groups = 0
        self._writes = 0
        self._longest_group_s = 0.0
        self._mean_s = 0.0
        self._syncs_s = Histogram()
        # Guarded by the lock, like the files: the number of inline groups, and whether the thread
        # knows that it has to sync and mark what the loop wrote.
        self._lock = threading.Lock()
        self._inline = inline
        self._inline_groups = 0
        self._inline_paused_until_s = 0.0
        self._thread_informed = False
        self._sync_asked = False  # set by the loop, cleared by the thread
        self._disk_is_fast = host.disk_is_fast

    # ---- the loop's side

    def submit(self, writes: list[Write]) -> None:
        """Have these written; the core bounds how much can be waiting."""
        short = self._is_short(writes)
        if short and not self._sync and self._lock.acquire(blocking=False):
            try:
                self._write_inline(writes)
            finally:
                self._lock.release()
            if self._failure is None:
                self._on_durable(writes[-1].number)
            return
        self._waiting.append((writes[-1].number, self._monotonic()))
        if short and self._sync:
            self._thread.put_and_wait(writes, WAIT_MAX_S)
        else:
            self._thread.put(writes)

    def trim(self, trim: Trim) -> None:
        """Queue the removal of old files. Never blocks."""
        self._thread.put([trim])

    def _is_short(self, writes: list[Write]) -> bool:
        """Whether these are a few bytes for the open file, on a fast disk."""
        known = self._groups >= MEASURED_GROUPS
        if self._waiting or not known or self._mean_s >= FAST_DISK_S or not self._inline:
            return False
        first: Batch | None = None
        last: Batch | None = None
        for write in writes:
            if write.hard is not None or write.truncation is not None:
                return False
            first, last = first or write.batch, write.batch or last
        if first is None or last is None:
            return False
        size = last.end.position - first.before.position
        return (
            self._failure is None
            and (not self._inline_paused_until_s or self._is_inline_pause_over())
            and size <= (AWAITED_BYTES_MAX if self._sync else INLINE_BYTES_MAX)
            and last.end.position - self._log.durable_position <= INLINE_BACKLOG_BYTES_MAX
            and self._log.fits(last)
            and self._disk_is_fast()
        )

    def _is_inline_pause_over(self) -> bool:
        """Whether the pause after a stalled write is over."""
        if self._monotonic() < self._inline_paused_until_s:
            return False
        self._inline_paused_until_s = 0.0
        return True

    def _write_inline(self, writes: list[Write]) -> None:
        try:
            took_s = self._perform(writes)
            if took_s > STALL_S:
                self._inline_paused_until_s = self._monotonic() + took_s * PAUSE_FACTOR
        except Exception as error:
            self._failure = error
            self._thread.put(_END)
            return
        self._inline_groups += 1
        if not self._thread_informed:
            self._thread_informed = True
            self._thread.put(_INLINE_BEGAN)
        unsynced_bytes = self._log.end_position - self._log.durable_position
        if unsynced_bytes >= UNSYNCED_BYTES and not self._sync_asked:
            self._sync_asked = True
            self._thread.put(_SYNC_DUE)

    @property
    def ended(self) -> bool:
        """Whether the thread no longer uses the files, or never did."""
        return not self._started or self._ended.is_set()

    def statistics(self) -> WriterStatistics:
        stalled_s = self._monotonic() - self._waiting[0][1] if self._waiting else 0.0
        return WriterStatistics(
            writes=self._writes,
            groups=self._groups,
            waiting=len(self._waiting),
            stalled_ms=round(stalled_s * 1000),
            longest_group_ms=round(self._longest_group_s * 1000),
            inline=self._inline_groups,
            syncs_s=self._syncs_s.statistics(),
        )

    async def run(self, inbox: Inbox[Never]) -> None:
        """Let the thread work until a stop is requested; it finishes what is queued.

        **Raises** FailStop when the disk failed.
        """
        self._started = True
        self._thread.start(self._work())
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._end_when_closed, inbox)
                inbox.ready()
                await self._ended.wait()
                nursery.cancel_scope.cancel()
        finally:
            self._thread.put(_END)
            with trio.move_on_after(LAST_WRITE_S, shield=True):
                await self._ended.wait()
        if self._failure is not None:
            raise FailStop(_failure_message(self._failure)) from self._failure

    async def _end_when_closed(self, inbox: Inbox[Never]) -> None:
        await inbox.wait_closed()
        self._thread.put(_END)

    def _report(self, number: int) -> None:
        waiting = self._waiting
        while waiting and waiting[0][0] <= number:
            waiting.popleft()
        self._on_durable(number)

    # ---- the thread's side

    def _work(self) -> Work[Job]:
        try:
            yield from self._serve()
        except BaseException as error:
            self._failure = self._failure or error
        with suppress(trio.RunFinishedError):  # the loop has ended
            self._thread.call_soon(self._ended.set)

    def _serve(self) -> Work[Job]:
        idle = True
        inline_groups = 0
        dirty_since: float | None = None
        monotonic = self._monotonic
        hinted_at = monotonic()
        while True:
            if monotonic() - hinted_at >= COMMIT_HINT_S:
                self._save_hint()
                hinted_at = monotonic()
            if dirty_since is not None and monotonic() - dirty_since >= self._async_flush_s:
                self._sync_log()
                dirty_since = monotonic()  # the loop may have written meanwhile
            first = yield self._wait_for_work_s() if idle else WATERMARK_IDLE_S
            if first is _END:
                self._close()
                return
            if first is None and self._persist_watermark(inline_groups):
                idle, dirty_since = True, None
                continue
            if first is _SYNC_DUE:
                self._sync_log()
                self._sync_asked = False
            idle = False
            inline_groups = self._inline_groups
            if not self._sync and dirty_since is None:
                dirty_since = monotonic()
            if first and not self._write_group(first):
                self._close()
                return

    def _sync_log(self) -> None:
        began = self._monotonic()
        self._log.sync()
        self._syncs_s.add(self._monotonic() - began)

    def _persist_watermark(self, inline_groups: int) -> bool:
        """Write the durable watermark. False if the loop has written meanwhile."""
        with self._lock:
            if self._inline_groups != inline_groups:
                return False
            self._log.persist_watermark()
            self._thread_informed = False
            return True

    def _write_group(self, jobs: Job) -> bool:
        """Write these and everything queued behind them. False if the end was among it."""
        began = self._monotonic()
        go_on = True
        writes, trims = _sorted(jobs)
        size = _size(writes)
        while size < GROUP_LIMIT_BYTES:
            following = self._thread.take_nowait()
            if following is None:
                break
            if following is _END:
                go_on = False
                break
            if following is _SYNC_DUE:  # writes are waiting; the loop asks again
                self._sync_asked = False
            more, more_trims = _sorted(following)
            writes += more
            trims += more_trims
            size += _size(more)
        try:
            for trim in trims:
                with self._lock:
                    first_index = self._log.trim_before(trim.first_index, trim.configuration)
                self._thread.call_soon(trim.done, first_index)
        except trio.RunFinishedError:
            return False
        return self._write_all(writes, began) and go_on

    def _write_all(self, writes: list[Write], began: float) -> bool:
        """Write one group. False if the loop has ended."""
        if not writes:
            return True
        with self._lock:
            self._perform(writes)
        self._longest_group_s = max(self._longest_group_s, self._monotonic() - began)
        try:
            self._thread.call_soon(self._report, writes[-1].number)
        except trio.RunFinishedError:
            return False
        return True

    def _perform(self, writes: list[Write]) -> float:
        """The time it took, in s."""
        began = self._monotonic()
        hard = None
        for write in writes:
            hard = write.hard or hard
        if hard is not None:
            # The newest term and vote may become durable before the entries of earlier writes: no
            # reply was given on either yet, and a newer term does no harm.
            term, vote, commit = hard
            self._hard_state.save(term, vote, min(commit, self._log.durable_index))
        batches: list[Batch] = []
        truncation: Truncation | None = None
        dirty = False
        for write in writes:
            if write.truncation is not None:
                if dirty:  # one sync for the group: the last write makes the first durable
                    self._log.write(batches, truncation, sync=False)
                batches, truncation, dirty = [], write.truncation, True
            if write.batch is not None:
                batches.append(write.batch)
                dirty = True
        if dirty:
            self._log.write(batches, truncation, sync=self._sync)
        self._writes += len(writes)
        self._groups += 1
        took_s = self._monotonic() - began
        self._mean_s += (took_s - self._mean_s) / min(self._groups, MEASURED_GROUPS)
        if self._sync:
            self._syncs_s.add(took_s)
        return took_s

    def _wait_for_work_s(self) -> float | None:
        """How long to wait for work: until the next commit hint while the one on disk is old, else
        without limit."""
        behind = self._hard_state.load().commit < self._log.durable_index
        return COMMIT_HINT_S if behind else None

    def _close(self) -> None:
        with self._lock:
            self._log.persist_watermark()
            self._save_hint()

    def _save_hint(self) -> None:
        """Save the commit index: the next start may apply up to there before it hears from a
        leader."""
        state = self._hard_state.load()
        commit = min(self._commit_hint(), self._log.durable_index)
        if commit > state.commit:
            self._hard_state.save(state.term, state.vote, commit)


Job = list[Write] | list[Trim]

_END: Job = []
"""Ends the thread; recognised by its identity."""

_INLINE_BEGAN: Job = []
"""Tells the thread that the loop has begun to write: the thread then does the watermark, the commit
hint and the delayed flush."""

_SYNC_DUE: Job = []
"""Tells the thread that the loop has written `UNSYNCED_BYTES`."""


def _sorted(jobs: Job) -> tuple[list[Write], list[Trim]]:
    """Nearly always there are only writes."""
    trims = [job for job in jobs if type(job) is Trim]
    return [job for job in jobs if type(job) is Write] if trims else cast(list[Write], jobs), trims


def _size(writes: list[Write]) -> int:
    return sum([len(write.batch.data) for write in writes if write.batch is not None])


def _failure_message(error: BaseException) -> str:
    """One line for an operator: the file and the error."""
    if isinstance(error, OSError):
        file = error.filename or "the log"
        return f"writing {file} failed: {error.strerror} (errno {error.errno})"
    return f"writing the log failed: {error!r}"
