"""Applies committed entries to the state machine in log order, and delivers the replies.

Normally an entry is read from the in-memory tail and applied in the same event-loop iteration in
which it is committed. A backlog, which occurs at startup or during a burst, is applied in time
slices, and other tasks run between the slices. Entries that have been dropped from the tail are
read from disk in a worker thread.

Invariants:
- A running ledger applies each command exactly once, in log order. All effects of a
  command are performed before its reply is delivered.
- Entries are applied either by `advance` or by the background task, never by both. While
  `_catching_up` is true, `advance` only updates the target.
- An exception in the state machine or in `perform` stops the process, because the state may have
  been partially updated.
"""

from collections.abc import Callable, Iterable

import trio

from dledger_py.actors import SupervisedTask
from dledger_py.ledger.logged_progress import LoggedProgress
from dledger_py.ledger.machine import Applied, AppliedPoint, Committed, Machine, is_loss_command
from dledger_py.ledger.persistence.log_tail import LogTail
from dledger_py.runtime.host import Host
from dledger_py.storage import Log
from dledger_py.storage.formats import ENTRY_HEADER_BYTES, KIND_COMMAND, EntryLike

SLICE_S = 0.01
"""How long the applier may block the event loop at a time.

This is half a tick. A single command takes only microseconds.
"""

READ_BYTES = 1 << 20
"""The size of each disk read during catch-up. A chunk of this size is applied in milliseconds."""


class Applier(SupervisedTask):
    """Applies committed entries to the state machine.

    `advance` applies new entries immediately, and the background task works through any backlog.
    """

    def __init__(
        self,
        machine: Machine,
        log: Log,
        tail: LogTail,
        *,
        perform: Callable[[Committed, Applied], None] | None,
        on_applied: Callable[[EntryLike, Applied | None], None],
        on_slice: Callable[[], None],
        target: int,
        start: AppliedPoint | None = None,
        host: Host,
    ) -> None:
        """Create an applier that has not applied any entry yet.

        `on_applied(entry, applied)` is called after every entry. `applied` is None if
        the entry is not a command. `on_slice()` is called after each time slice of the background
        task. `target` is the last index that is known to be committed. If the state machine was
        restored from a snapshot, `start` identifies the snapshot's last entry.
        """
        self._machine = machine
        self._accepts_loss_command = hasattr(machine, "accepts_loss_command")
        self._log = log
        self._tail = tail
        self._perform = perform or (lambda _committed, _applied: None)
        self._on_applied = on_applied
        self._on_slice = on_slice
        self._monotonic = host.monotonic_s
        self._run_in_thread = host.run_in_thread
        self.target = target
        self._backlog = trio.Event()
        self.replayed = trio.Event()
        self._catching_up = True  # This stays true until the initial replay is complete.
        start = start or AppliedPoint(index=log.first_index - 1, term=0, position=0)
        self.applied_index = start.index
        self.applied_term = start.term
        self.applied_position = start.position
        self.busy_s = 0.0
        """The total time spent on applying entries, which predicts how long their replay takes."""

    def advance(self, target: int) -> None:
        """Apply the entries up to `target`, which must be committed.

        Entries that do not fit in one time slice are left to the background task.
        """
        self.target = target
        if not self._catching_up and not self._apply_slice():
            self._catching_up = True
            self._backlog.set()

    async def work(self) -> None:
        while True:
            await self._catch_up()
            self._catching_up = False
            self.replayed.set()
            self._backlog = trio.Event()
            await self._backlog.wait()

    async def _catch_up(self) -> None:
        first, progress = self.applied_index, LoggedProgress()
        progress.begin("applying the log", self.target - first, "entries")
        while self.applied_index < self.target:
            progress.update(self.applied_index - first, self.target - first)
            if self._tail.get(self.applied_index + 1, self.applied_index + 1) is None:
                await self._apply_from_disk()
            else:
                self._apply_slice()
                self._on_slice()
                await trio.lowlevel.checkpoint()
        progress.finish()

    def _apply_slice(self) -> bool:
        """Apply entries from the tail for one time slice. Return True if `target` was reached."""
        if (found := self._tail.get(self.applied_index + 1, self.target)) is None:
            return False
        self.applied_position, entries = found
        self._apply_some(entries)
        return self.applied_index == self.target

    async def _apply_from_disk(self) -> None:
        # The read may also return uncommitted entries. While the thread is reading, a new leader
        # may replace those entries and commit its own. Only entries that were committed before the
        # read started are safe to apply.
        target = self.target
        entries = await self._run_in_thread(
            self._log.read, self.applied_index + 1, READ_BYTES, abandon_on_cancel=True
        )
        assert entries, f"committed entry {self.applied_index + 1} has not been written to disk"
        last_index = min(target, entries[-1].index)
        committed = (entry for entry in entries if entry.index <= last_index)
        self.applied_position = entries[0].position
        self._apply_some(committed)
        while self.applied_index < last_index:
            self._on_slice()
            await trio.lowlevel.checkpoint()
            self._apply_some(committed)
        self._on_slice()

    def _apply_some(self, entries: Iterable[EntryLike]) -> None:
        """Apply entries until none is left or the time slice is over."""
        started_s, elapsed_s = self._monotonic(), 0.0
        for entry in entries:
            self._apply(entry)
            if (elapsed_s := self._monotonic() - started_s) > SLICE_S:
                break
        self.busy_s += elapsed_s

    def _apply(self, entry: EntryLike) -> None:
        assert entry.index == self.applied_index + 1
        applied: Applied | None = None
        payload, position = memoryview(entry.payload), self.applied_position + ENTRY_HEADER_BYTES
        if entry.kind == KIND_COMMAND and (
            self._accepts_loss_command or not is_loss_command(payload)
        ):
            committed = Committed(entry.index, entry.term, position, payload)
            applied = self._machine.apply(committed)
            if applied.effects:
                self._perform(committed, applied)
        self.applied_index = entry.index
        self.applied_term = entry.term
        self.applied_position = position + len(payload)
        self._on_applied(entry, applied)
