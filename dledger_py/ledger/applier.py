"""Applies committed entries to the machine, in order, and passes on the replies.

Normally an entry is applied in the event-loop iteration that commits it, from the tail in memory. A
backlog (the whole log at a start, or a peak) is applied in slices with checkpoints between them,
and entries that have left the tail are read from the disk in a worker thread.

Invariants:

- Each command is applied exactly once by one incarnation, in the order of the log, and every effect
  is performed before the reply is given.
- Either `advance` or the task applies, never both: while `_catching_up`, `advance` only moves the
  target.
- An exception in the machine or in `perform` ends the process: the state may be half changed.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from dledger_py.actors import SupervisedTask
from dledger_py.ledger.log_tail import LogTail
from dledger_py.ledger.logged_progress import LoggedProgress
from dledger_py.ledger.machine import Applied, Committed, Machine, StatePlace
from dledger_py.runtime.host import Host
from dledger_py.storage import Log
from dledger_py.storage.formats import ENTRY_HEADER_BYTES, KIND_COMMAND

SLICE_S = 0.01
"""Longest time that applying blocks the loop: half of a tick. A command takes microseconds."""

READ_BYTES = 1 << 20
"""Log read from the disk at a time while catching up: some milliseconds of applying."""


class Applier(SupervisedTask):
    """Drives the machine: `advance` applies new entries at once, the task works off backlogs."""

    def __init__(
        self,
        machine: Machine,
        log: Log,
        tail: LogTail,
        *,
        perform: Callable[[Committed, Applied], None] | None,
        on_applied: Callable[[int, int, int, Applied | None], None],
        on_slice: Callable[[], None],
        target: int,
        start: StatePlace | None = None,
        host: Host,
    ) -> None:
        """`on_applied(index, term, kind, applied)` follows every entry, with None for those that
        are no command; `on_slice()` follows every slice of the task. `target` is the last entry
        known to be committed; `start` is the place of the snapshot that the machine was restored
        from."""
        self._machine = machine
        self._log = log
        self._tail = tail
        self._perform = perform
        self._on_applied = on_applied
        self._on_slice = on_slice
        self._monotonic = host.monotonic_s
        self._run_in_thread = host.run_in_thread
        self.target = target
        self._backlog = trio.Event()
        self.replayed = trio.Event()
        self._catching_up = True  # until what was committed before the start is applied
        start = start or StatePlace(index=log.first_index - 1, term=0, position=0)
        self.applied_index = start.index
        self.applied_term = start.term
        self.applied_position = start.position

    def advance(self, target: int) -> None:
        """Entries up to `target` are committed: apply them at once if they are few, else in the
        task."""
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
            if self._tail.get(self.applied_index + 1) is None:
                await self._apply_from_disk()
            else:
                self._apply_slice()
                self._on_slice()
                await trio.lowlevel.checkpoint()
        progress.finish()

    def _apply_slice(self) -> bool:
        """Apply from the tail. False if time or the tail ran out first."""
        deadline = 0.0
        while self.applied_index < self.target:
            entry = self._tail.get(self.applied_index + 1)
            if entry is None:
                return False
            start = entry.start + ENTRY_HEADER_BYTES
            payload = memoryview(entry.data)[start : entry.end]
            self._apply(entry.index, entry.term, entry.kind, entry.position, payload)
            if self.applied_index == self.target:
                return True
            # The clock is read only when there is more than one entry to apply.
            now = self._monotonic()
            if deadline == 0.0:
                deadline = now + SLICE_S
            elif now > deadline:
                return False
        return True

    async def _apply_from_disk(self) -> None:
        # What was read may end with uncommitted entries. While the thread reads, a leader may
        # replace them and have the others committed: only what was committed before the read is
        # certain.
        target = self.target
        entries = await self._run_in_thread(
            self._log.read, self.applied_index + 1, READ_BYTES, abandon_on_cancel=True
        )
        assert entries, f"committed entry {self.applied_index + 1} is not written"
        rest = [entry for entry in entries if entry.index <= target]
        deadline = self._monotonic() + SLICE_S
        for entry in rest:
            self._apply(entry.index, entry.term, entry.kind, entry.position, entry.payload)
            if self._monotonic() > deadline:
                self._on_slice()
                await trio.lowlevel.checkpoint()
                deadline = self._monotonic() + SLICE_S
        self._on_slice()

    def _apply(self, index: int, term: int, kind: int, position: int, payload: memoryview) -> None:
        assert index == self.applied_index + 1
        applied: Applied | None = None
        payload_position = position + ENTRY_HEADER_BYTES
        if kind == KIND_COMMAND:
            committed = Committed(
                index=index, term=term, position=payload_position, payload=payload
            )
            applied = self._machine.apply(committed)
            if self._perform is not None and applied.effects:
                self._perform(committed, applied)
        self.applied_index = index
        self.applied_term = term
        self.applied_position = payload_position + len(payload)
        self._on_applied(index, term, kind, applied)
