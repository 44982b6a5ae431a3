"""Writes the log and the hard state to disk, using group commit.

All queued writes form one group, which is written, synced and reported as a unit. No timer is
needed, because the next group accumulates while the current one is being synced. The writer has a
dedicated thread, because a round trip through Trio's thread pool takes longer than a sync on a fast
disk.

The event loop never calls sync. However, on a fast disk even the handoff to the dedicated thread
costs more than a small write. The writer therefore has a fast path, which it uses if the queue is
empty and groups take less than `FAST_DISK_S` on average:
- With `flush = "sync"`, the event loop waits up to `WAIT_MAX_S` for the thread.
- With `flush = "async"`, the event loop writes the group to the page cache itself. This is called
  an inline write. If an inline write stalls, inline writes are suspended for a period proportional
  to the stall (see `PAUSE_FACTOR`).

Invariants:
- The event loop and the thread never write to the log at the same time. Each holds the lock while
  it writes, and the event loop never waits for the lock. The hard state needs no lock, because only
  the thread uses it. The delayed sync of `flush = "async"` needs no lock either, because only the
  thread closes or truncates files.
- Truncations and batches are applied to the log in the order in which they were queued. A group's
  term and vote are made durable before its entries are written. No write in the group is reported
  until both steps are complete.
- A configuration entry is synced before it is reported, even with `flush = "async"`. If a majority
  lost a committed one, the members would disagree about who may vote.
- Reports are cumulative. If write n is reported as durable, all earlier writes are also durable.
- A failure is final, and the writer raises FailStop. It neither retries the write nor performs
  later ones. The kernel may have discarded the dirty pages, in which case a second sync would
  wrongly report success.

The methods `submit`, `trim` and `run` execute on the event loop. `_work` and all the methods after
it execute in the thread. The two sides share the queue, the recorded failure, the lock, and the
state that the lock protects.

See also: `dledger_py.storage` for the files, and `dledger_py.raft` for what must be durable.
"""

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
"""The maximum size of a write group.

Groups larger than a few MiB take longer to sync, which delays the acknowledgements.
"""

COMMIT_HINT_INTERVAL_S = 1.0
"""The interval at which the commit index is saved to disk.

After a crash, entries after the saved index are not applied until the member hears from a leader. A
backup of a running member's files also ends at the saved index. The cost of one small write per
second is negligible.
"""

SHUTDOWN_TIMEOUT_S = 2.0
"""How long shutdown waits for the current write. The process must exit even if the disk hangs."""

AWAITED_BYTES_MAX = 96 << 10
"""The maximum size of a write group that the event loop waits for.

This is enough for 64 messages of 1 KiB. With larger groups, it is faster for the event loop to
prepare the next group while the thread syncs.
"""

WAIT_MAX_S = 0.005
"""How long the event loop waits for the thread. A slower write is reported asynchronously."""

INLINE_BYTES_MAX = 1 << 20
"""The maximum size of an inline write."""

INLINE_BACKLOG_BYTES_MAX = 32 << 20
"""The amount of unsynced data above which inline writes are suspended.

A larger backlog means that the disk cannot keep up, and the kernel may soon block the writer.
"""

SYNC_THRESHOLD_BYTES = 1 << 20
"""With `flush = "async"`, the amount of unsynced data that triggers a background sync.

When a segment becomes full, all writes must wait for it to be synced. That wait determines the
p99.9 latency of sends, and background syncs shorten it by keeping the amount of unsynced data
small.
"""

EARLY_SYNC_THRESHOLD_BYTES = 4 << 20
"""The threshold while the segment has room for twice this much. Frequent syncs lower throughput."""

SYNC_INTERVAL_SHARE = 0.5
"""With `flush = "async"`, the part of the allowed delay after which a sync is due.

The rest is for the thread to wake up (see `WATERMARK_IDLE_S`), and for the sync itself.
"""

FAST_DISK_S = 0.002
"""The threshold for a fast disk, as an average time per write group.

The fast path must not routinely block the event loop for longer than this. Individual groups may
take longer when other threads compete for the CPU.
"""

STALL_S = 0.02
"""The duration above which an inline write counts as a stall, because it delays clients."""

PAUSE_FACTOR = 20
"""How long inline writes are suspended after a stall, as a multiple of the stall's duration.

A disk that stalls repeatedly therefore uses less than a twentieth of the event loop's time.
"""

MEASURED_GROUPS = 32
"""The approximate number of write groups in the moving average of the write time.

The average is not used until this many groups have been written.
"""

WATERMARK_IDLE_S = 0.1
"""How long the log must be idle before the durable watermark is advanced to its end.

With the watermark, recovery can distinguish corruption from a torn write.
"""


class Write(Struct, frozen=True):
    """The disk operations for one `Persist` effect.

    `hard_state` is (term, vote, commit hint) if the term or vote has changed, or else None.
    """

    number: int
    hard_state: tuple[int, str | None, int] | None
    truncation: Truncation | None
    batch: Batch | None
    has_configuration: bool = False


@frozen
class Trim:
    """A request to delete the log files that contain only entries before `first_index`.

    `configuration` is passed to `Log.trim_before`. `done` is called on the event loop with the new
    first index.
    """

    first_index: int
    configuration: tuple[int, bytes]
    done: Callable[[int], None]


@frozen(kw_only=True)
class WriterStatistics:
    """The log writer's activity since startup.

    The ratio of `writes` to `groups` shows how effective group commit is.
    """

    writes: int
    groups: int
    waiting: int
    stalled_ms: int
    longest_group_ms: int
    inline: int
    """The number of groups that the event loop wrote itself."""
    syncs_s: Distribution
    """The durations of syncs. With `flush = "sync"`, they include the time to write the group."""


class LogWriter:
    """Owns the writer thread, which writes the log files and the hard state file."""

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
        """Create a log writer without starting its thread.

        `on_durable(number)` is called on the event loop, possibly from within `submit`.
        `commit_hint()` is called in the thread. `inline` enables the fast path, and should be false
        if several logs share the event loop.
        """
        self._log = log
        self._hard_state = hard_state
        self._sync = sync
        self._sync_interval_s = async_flush_s * SYNC_INTERVAL_SHARE
        self._on_durable = on_durable
        self._commit_hint = commit_hint
        self._monotonic = host.monotonic_s
        self._thread: Worker[Job] = host.worker("log writer")
        self._waiting: deque[tuple[int, float]] = deque()
        self._failure: BaseException | None = None
        self._ended = trio.Event()
        self._started = False
        self._thread_groups = 0
        self._writes = 0
        self._longest_group_s = 0.0
        self._mean_s = 0.0
        self._syncs_s = Histogram()
        # The lock protects the files, the number of inline groups, and `_thread_informed`. That
        # flag is set once the thread has been notified of inline writes. The thread must later sync
        # those writes and advance the watermark.
        self._lock = threading.Lock()
        self._inline = inline
        self._fast_s = 0.0  # The fast path requires a mean below this.
        self._fast_bytes_max = AWAITED_BYTES_MAX if sync else INLINE_BYTES_MAX
        self._unsynced_bytes = 0  # This includes the latest group that qualified for the fast path.
        self._inline_groups = 0
        self._inline_paused_until_s = 0.0
        self._thread_informed = False
        self._sync_requested = False  # The event loop sets this flag, and the thread clears it.
        self._disk_is_fast = host.disk_is_fast

    # ---- methods that run on the event loop

    def submit(self, writes: list[Write]) -> None:
        """Submit writes. The queue needs no limit, because the core limits the pending data."""
        number, batches = writes[-1].number, self._batches_for_fast_path(writes)
        if batches and not self._sync and self._lock.acquire(False):
            try:
                self._write_inline(batches)
            except Exception as error:
                self._failure = error
                self._thread.put(_END)
                return
            finally:
                self._lock.release()
            self._on_durable(number)
            return
        self._waiting.append((number, self._monotonic()))
        if batches and self._sync:
            self._thread.put_and_wait(writes, WAIT_MAX_S)
        else:
            self._thread.put(writes)

    def trim(self, trim: Trim) -> None:
        """Queue the deletion of old log files, without blocking."""
        self._thread.put([trim])

    def _batches_for_fast_path(self, writes: list[Write]) -> list[Batch] | None:
        """Return the batches of `writes` if they qualify for the fast path.

        They must be small appends to the current file, and the disk must be fast.
        """
        if self._waiting or self._mean_s >= self._fast_s or self._failure is not None:
            return None
        batches = []
        for write in writes:
            if (
                write.batch is None
                or write.hard_state
                or write.truncation
                or write.has_configuration
            ):
                return None
            batches.append(write.batch)
        last = batches[-1]
        end_position = last.end.position
        if (
            end_position - batches[0].previous_end.position > self._fast_bytes_max
            or not self._log.fits(last)
            or not self._disk_is_fast()
        ):
            return None
        if not self._sync:
            self._unsynced_bytes = end_position - self._log.durable_position
            if self._unsynced_bytes > INLINE_BACKLOG_BYTES_MAX or (
                self._inline_paused_until_s and not self._is_inline_pause_over()
            ):
                return None
        return batches

    def _is_inline_pause_over(self) -> bool:
        """Check whether inline writes may resume after a stall."""
        if self._monotonic() < self._inline_paused_until_s:
            return False
        self._inline_paused_until_s = 0.0
        return True

    def _write_inline(self, batches: list[Batch]) -> None:
        started_at = self._monotonic()
        self._log.write(batches, sync=False)
        elapsed_s = self._monotonic() - started_at
        if elapsed_s > STALL_S:
            self._inline_paused_until_s = self._monotonic() + elapsed_s * PAUSE_FACTOR
        self._mean_s += (elapsed_s - self._mean_s) / MEASURED_GROUPS
        self._writes += len(batches)
        self._inline_groups += 1
        if not self._thread_informed:
            self._thread_informed = True
            self._thread.put(_INLINE_STARTED)
        if self._unsynced_bytes >= SYNC_THRESHOLD_BYTES and not self._sync_requested:
            is_early = self._log.room_bytes > 2 * EARLY_SYNC_THRESHOLD_BYTES
            if not is_early or self._unsynced_bytes >= EARLY_SYNC_THRESHOLD_BYTES:
                self._sync_requested = True
                self._thread.put(_SYNC_DUE)

    @property
    def ended(self) -> bool:
        """Whether the thread has finished using the files, or was never started."""
        return not self._started or self._ended.is_set()

    @property
    def is_synced(self) -> bool:
        """Whether the thread has ended with all its writes on disk, or was never started."""
        return self.ended and self._failure is None

    def statistics(self) -> WriterStatistics:
        stalled_s = self._monotonic() - self._waiting[0][1] if self._waiting else 0.0
        return WriterStatistics(
            writes=self._writes,
            groups=self._thread_groups + self._inline_groups,
            waiting=len(self._waiting),
            stalled_ms=round(stalled_s * 1000),
            longest_group_ms=round(self._longest_group_s * 1000),
            inline=self._inline_groups,
            syncs_s=self._syncs_s.statistics(),
        )

    async def run(self, inbox: Inbox[Never]) -> None:
        """Run the thread until the inbox is closed and all queued writes are complete.

        **Raises** FailStop if a write fails.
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
            with trio.move_on_after(SHUTDOWN_TIMEOUT_S, shield=True):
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

    # ---- methods that run in the writer thread

    def _work(self) -> Work[Job]:
        try:
            yield from self._serve()
        except BaseException as error:
            self._failure = self._failure or error
        with suppress(trio.RunFinishedError):  # The event loop may have exited.
            self._thread.call_soon(self._ended.set)

    def _serve(self) -> Work[Job]:
        idle = True
        inline_groups = 0
        dirty_since: float | None = None
        monotonic = self._monotonic
        hint_saved_at = monotonic()
        while True:
            if monotonic() - hint_saved_at >= COMMIT_HINT_INTERVAL_S:
                self._save_hint()
                hint_saved_at = monotonic()
            if dirty_since is not None and monotonic() - dirty_since >= self._sync_interval_s:
                dirty_since = monotonic()  # The event loop may write more data during the sync.
                self._sync_log()
            first_job = yield self._wait_for_work_s() if idle else WATERMARK_IDLE_S
            if first_job is _END:
                self._close()
                return
            if first_job is None and self._persist_watermark(inline_groups):
                idle, dirty_since = True, None
                continue
            if first_job is _SYNC_DUE:
                self._sync_log()
                self._sync_requested = False
            idle = False
            inline_groups = self._inline_groups
            if not self._sync and dirty_since is None:
                dirty_since = monotonic()
            if first_job and not self._write_group(first_job):
                self._close()
                return

    def _sync_log(self) -> None:
        started_at = self._monotonic()
        self._log.sync()
        self._syncs_s.add(self._monotonic() - started_at)

    def _persist_watermark(self, inline_groups: int) -> bool:
        """Write the watermark, unless there has been another inline write in the meantime.

        Return whether the watermark was written.
        """
        with self._lock:
            if self._inline_groups != inline_groups:
                return False
            self._log.persist_watermark()
            self._thread_informed = False
            return True

    def _write_group(self, jobs: Job) -> bool:
        """Write `jobs` and the other queued jobs as one group.

        Return False if the thread must exit.
        """
        started_at = self._monotonic()
        keep_running = True
        writes, trims = _split_jobs(jobs)
        size = _size(writes)
        while size < GROUP_LIMIT_BYTES:
            next_job = self._thread.take_nowait()
            if next_job is None:
                break
            if next_job is _END:
                keep_running = False
                break
            if next_job is _SYNC_DUE:  # The event loop will request another sync.
                self._sync_requested = False
            more_writes, more_trims = _split_jobs(next_job)
            writes += more_writes
            trims += more_trims
            size += _size(more_writes)
        try:
            for trim in trims:
                with self._lock:
                    first_index = self._log.trim_before(trim.first_index, trim.configuration)
                self._thread.call_soon(trim.done, first_index)
        except trio.RunFinishedError:
            return False
        return self._write_all(writes, started_at) and keep_running

    def _write_all(self, writes: list[Write], started_at: float) -> bool:
        """Write one group and report it. Return False if the event loop has exited."""
        if not writes:
            return True
        with self._lock:
            self._perform(writes)
        self._longest_group_s = max(self._longest_group_s, self._monotonic() - started_at)
        try:
            self._thread.call_soon(self._report, writes[-1].number)
        except trio.RunFinishedError:
            return False
        return True

    def _perform(self, writes: list[Write]) -> None:
        started_at = self._monotonic()
        hard_state = None
        for write in writes:
            hard_state = write.hard_state or hard_state
        if hard_state is not None:
            # The latest term and vote may become durable before the entries of earlier writes. This
            # is safe, because none of these writes has been acknowledged yet and a newer term is
            # harmless.
            term, vote, commit = hard_state
            self._hard_state.save(term, vote, min(commit, self._log.durable_index))
        batches: list[Batch] = []
        truncation: Truncation | None = None
        dirty = False
        for write in writes:
            if write.truncation is not None:
                if dirty:  # The group's final write syncs this data too.
                    self._log.write(batches, truncation, sync=False)
                batches, truncation, dirty = [], write.truncation, True
            if write.batch is not None:
                batches.append(write.batch)
                dirty = True
        if dirty:
            self._log.write(batches, truncation, sync=self._sync)
        if not self._sync and any(write.has_configuration for write in writes):
            self._sync_log()
        elapsed_s = self._monotonic() - started_at
        self._writes += len(writes)
        self._thread_groups += 1
        self._mean_s += (elapsed_s - self._mean_s) / min(self._thread_groups, MEASURED_GROUPS)
        if self._inline and self._thread_groups == MEASURED_GROUPS:
            self._fast_s = FAST_DISK_S
        if self._sync:
            self._syncs_s.add(elapsed_s)

    def _wait_for_work_s(self) -> float | None:
        """Return how long the thread may wait for work, or None if it may wait indefinitely.

        If the saved commit index is out of date, the thread must wake up to save it.
        """
        hint_is_stale = self._hard_state.load().commit < self._log.durable_index
        return COMMIT_HINT_INTERVAL_S if hint_is_stale else None

    def _close(self) -> None:
        with self._lock:
            self._log.persist_watermark()
            self._save_hint()

    def _save_hint(self) -> None:
        """Save the commit index, so that the next startup can replay the log without a leader."""
        state = self._hard_state.load()
        commit = min(self._commit_hint(), self._log.durable_index)
        if commit > state.commit:
            self._hard_state.save(state.term, state.vote, commit)


Job = list[Write] | list[Trim]

_END: Job = []
"""A sentinel that stops the thread. It is compared by identity."""

_INLINE_STARTED: Job = []
"""A sentinel that notifies the thread that inline writes have started.

The thread then writes the watermark, saves the commit index and performs the delayed sync.
"""

_SYNC_DUE: Job = []
"""A sentinel that notifies the thread that inline writes have reached `SYNC_THRESHOLD_BYTES`."""


def _split_jobs(jobs: Job) -> tuple[list[Write], list[Trim]]:
    """Split `jobs` into writes and trims. There are almost never any trims."""
    trims = [job for job in jobs if type(job) is Trim]
    return [job for job in jobs if type(job) is Write] if trims else cast(list[Write], jobs), trims


def _size(writes: list[Write]) -> int:
    return sum([len(write.batch.data) for write in writes if write.batch is not None])


def _failure_message(error: BaseException) -> str:
    """Return a one-line description of a write failure, including the file name if known."""
    if isinstance(error, OSError):
        file = error.filename or "the log"
        return f"cannot write {file}: {error.strerror} (errno {error.errno})"
    return f"cannot write the log: {error!r}"
