"""The callers that wait for a proposal or a read barrier, and how each is completed, once.

Invariants:

- `complete` is called exactly once for every accepted call, and never before that call has
  returned: an immediate answer waits for the next event-loop iteration.
- A proposal's reply is the machine's reply to exactly its entry. If another entry is committed at
  its index, the proposal fails as definite.
- `on_iteration_end` runs once after each iteration that had answers or effects, so that a server
  flushes once.

Event loop only. See also: what the core refuses or loses (`driver`), replies (`machine`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

import trio
from msgspec import Struct

from dledger_py.ledger.errors import Busy, Indefinite, LedgerError, NotLeader

CompleteFn = Callable[[Any], None]
"""Takes the machine's reply, or a LedgerError. `Any`: only the machine knows its replies."""


class _Proposal(Struct):
    complete: CompleteFn
    size: int
    index: int = 0
    term: int = 0


class PendingProposals:
    """The waiting proposals and barriers of one member."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self.guard: Callable[[Callable[[], None]], None] = _unguarded
        """Runs what answers callers outside of an iteration. The driver sets it: a callback that
        raises must end the process, not the event loop."""
        self._ticket = 0
        self._proposals: dict[int, _Proposal] = {}
        self._by_index: dict[int, int] = {}
        self._barriers: dict[int, CompleteFn] = {}
        self._unapplied: list[tuple[int, int, CompleteFn]] = []
        self._deferred: deque[tuple[CompleteFn, Any]] = deque()
        self.deferring = False
        """True while a caller is inside `propose` or `read_barrier`: none is completed then."""
        self._scheduled = False
        self.changed = False
        """Whether `on_iteration_end` runs at the end of this iteration."""
        self._iteration_callbacks: list[Callable[[], None]] = []
        self.waiting_bytes = 0

    @property
    def waiting(self) -> int:
        """Proposals without an answer."""
        return len(self._proposals)

    def on_iteration_end(self, callback: Callable[[], None]) -> None:
        self._iteration_callbacks.append(callback)

    # ---- callers

    def admit(self, size: int, complete: CompleteFn) -> int | None:
        """The ticket of a new proposal; None if too much is waiting, and then it fails as Busy."""
        if self._proposals and self.waiting_bytes + size > self._max_bytes:
            self.refuse(complete, Busy(f"{self.waiting_bytes} bytes wait to be committed"))
            return None
        self._ticket += 1
        self._proposals[self._ticket] = _Proposal(complete, size)
        self.waiting_bytes += size
        return self._ticket

    def admit_barrier(self, complete: CompleteFn) -> int:
        self._ticket += 1
        self._barriers[self._ticket] = complete
        return self._ticket

    def refuse(self, complete: CompleteFn, error: LedgerError) -> None:
        """Complete with an error, after the caller's call has returned."""
        self._defer(complete, error)

    # ---- what the driver learns

    def proposed(self, ticket: int, index: int, term: int) -> None:
        proposal = self._proposals[ticket]
        proposal.index = index
        proposal.term = term
        self._by_index[index] = ticket

    def applied(self, index: int, term: int, reply: Any) -> None:
        """The entry at `index` was applied: complete its proposal, and the barriers that waited for
        it."""
        ticket = self._by_index.pop(index, None)
        if ticket is not None:
            proposal = self._proposals.pop(ticket)
            self.waiting_bytes -= proposal.size
            self._give(proposal.complete, reply if proposal.term == term else NotLeader(None))
        while self._unapplied and self._unapplied[0][0] <= index:
            self._give(heappop(self._unapplied)[2], None)

    def lost(self, ticket: int, error: LedgerError) -> None:
        """The core has dropped this ticket."""
        complete = self._barriers.pop(ticket, None)
        if complete is None:
            proposal = self._proposals.pop(ticket)
            self._by_index.pop(proposal.index, None)
            self.waiting_bytes -= proposal.size
            complete = proposal.complete
        self._give(complete, error)

    def confirmed(self, ticket: int, index: int, applied_index: int) -> None:
        """The barrier holds once everything up to `index` is applied."""
        complete = self._barriers.pop(ticket)
        if index <= applied_index:
            self._give(complete, None)
        else:
            heappush(self._unapplied, (index, ticket, complete))

    def end_iteration(self) -> None:
        """The iteration is over: run `on_iteration_end` if callers were answered."""
        if self.changed and not self.deferring:
            self.changed = False
            for callback in self._iteration_callbacks:
                callback()

    def abandon(self) -> None:
        """The ledger ends: complete all that still wait, with an indefinite error where the entry
        may be committed."""
        error = Indefinite("the ledger stopped before the entry was known to be committed")
        waiting = [proposal.complete for proposal in self._proposals.values()]
        refused = [*self._barriers.values(), *(each[2] for each in self._unapplied)]
        self._proposals.clear()
        self._by_index.clear()
        self._barriers.clear()
        self._unapplied.clear()
        self.waiting_bytes = 0
        for complete in waiting:
            self._defer(complete, error)
        for complete in refused:
            self._defer(complete, NotLeader(None))
        self._answer_deferred()

    # ---- answering

    def _give(self, complete: CompleteFn, result: Any) -> None:
        if self.deferring:
            self._defer(complete, result)
        else:
            self.changed = True
            complete(result)

    def _defer(self, complete: CompleteFn, result: Any) -> None:
        self._deferred.append((complete, result))
        if not self._scheduled:
            self._scheduled = True
            trio.lowlevel.current_trio_token().run_sync_soon(self._answer_soon)

    def _answer_soon(self) -> None:
        self._scheduled = False
        self.guard(self._answer_deferred)

    def _answer_deferred(self) -> None:
        # Callers that are refused again meanwhile wait for the next event-loop iteration.
        for _ in range(len(self._deferred)):
            complete, result = self._deferred.popleft()
            self.changed = True
            complete(result)
        self.end_iteration()


def _unguarded(answer: Callable[[], None]) -> None:
    answer()


class Waiter:
    """One task that waits for its completion."""

    def __init__(self) -> None:
        self._completed = trio.Event()
        self._result: Any = None

    def complete(self, result: Any) -> None:
        self._result = result
        self._completed.set()

    async def wait(self) -> Any:
        await self._completed.wait()
        if isinstance(self._result, LedgerError):
            raise self._result
        return self._result
