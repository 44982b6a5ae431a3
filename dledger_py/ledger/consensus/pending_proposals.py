"""Tracks pending proposals and read barriers, and calls their completion callbacks.

Use this module only from the event loop.

Invariants:
- Each request's callback is called exactly once, and never before the call that made the request
  has returned. An immediate result is deferred to the next event-loop iteration.
- A proposal receives the state machine's reply to its own entry. If a different entry is committed
  at the same index, the proposal fails with a definite error.
- The `on_iteration_end` callbacks run once after each iteration that completed requests or
  performed effects, so that a server can flush all responses together.

See also: `driver` for the outcomes that the core reports, and `machine` for replies.
"""

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

import trio
from msgspec import Struct

from dledger_py.ledger.errors import Busy, Indefinite, LedgerError, NotLeader

CompleteFn = Callable[[Any], None]
"""A completion callback, which receives either a LedgerError or the state machine's reply."""


class _Proposal(Struct):
    complete: CompleteFn
    size: int
    payload: bytes
    index: int = 0
    term: int = 0


class PendingProposals:
    """The pending proposals and read barriers of one member."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self.guard: Callable[[Callable[[], None]], None] = _unguarded
        """A wrapper for running completion callbacks outside a driver iteration.

        The driver sets it, so that an exception in a callback causes a FailStop instead of crashing
        the event loop.
        """
        self._ticket = 0
        self._proposals: dict[int, _Proposal] = {}
        self._by_index: dict[int, int] = {}
        self._barriers: dict[int, CompleteFn] = {}
        self._confirmed_barriers: list[tuple[int, int, CompleteFn]] = []
        self._deferred: deque[tuple[CompleteFn, Any]] = deque()
        self.deferring = False
        """Whether callbacks are deferred because `propose` or `read_barrier` is running."""
        self._scheduled = False
        self.changed = False
        """Whether the `on_iteration_end` callbacks must run at the end of this iteration."""
        self._iteration_callbacks: list[Callable[[], None]] = []
        self.waiting_bytes = 0

    @property
    def waiting(self) -> int:
        """The number of proposals that have no outcome yet."""
        return len(self._proposals)

    @property
    def payloads(self) -> list[bytes]:
        """The payloads of the proposals that have no outcome yet."""
        return [proposal.payload for proposal in self._proposals.values()]

    def on_iteration_end(self, callback: Callable[[], None]) -> None:
        self._iteration_callbacks.append(callback)

    # ---- new requests

    def admit(self, size: int, complete: CompleteFn, payload: bytes = b"") -> int | None:
        """Register a proposal and return its ticket.

        If too much data is already pending, fail the proposal with `Busy` and return None.
        """
        if self._proposals and self.waiting_bytes + size > self._max_bytes:
            self.refuse(
                complete,
                Busy(f"{self.waiting_bytes} bytes are waiting to be committed; try again later"),
            )
            return None
        self._ticket += 1
        self._proposals[self._ticket] = _Proposal(complete, size, payload)
        self.waiting_bytes += size
        return self._ticket

    def admit_barrier(self, complete: CompleteFn) -> int:
        self._ticket += 1
        self._barriers[self._ticket] = complete
        return self._ticket

    def refuse(self, complete: CompleteFn, error: LedgerError) -> None:
        """Schedule `complete` to be called with `error` after the current call has returned."""
        self._defer(complete, error)

    # ---- outcomes reported by the driver

    def proposed(self, ticket: int, index: int, term: int) -> None:
        proposal = self._proposals[ticket]
        proposal.index = index
        proposal.term = term
        self._by_index[index] = ticket

    def applied(self, index: int, term: int, reply: Any) -> None:
        """Complete the proposal and the read barriers that were waiting for entry `index`."""
        ticket = self._by_index.pop(index, None)
        if ticket is not None:
            proposal = self._proposals.pop(ticket)
            self.waiting_bytes -= proposal.size
            self._deliver(proposal.complete, reply if proposal.term == term else NotLeader(None))
        while self._confirmed_barriers and self._confirmed_barriers[0][0] <= index:
            self._deliver(heappop(self._confirmed_barriers)[2], None)

    def lost(self, ticket: int, error: LedgerError) -> None:
        """Deliver `error` to the proposal or read barrier identified by `ticket`."""
        complete = self._barriers.pop(ticket, None)
        if complete is None:
            proposal = self._proposals.pop(ticket)
            self._by_index.pop(proposal.index, None)
            self.waiting_bytes -= proposal.size
            complete = proposal.complete
        self._deliver(complete, error)

    def confirmed(self, ticket: int, index: int, applied_index: int) -> None:
        """Complete a confirmed read barrier as soon as the entries up to `index` are applied."""
        complete = self._barriers.pop(ticket)
        if index <= applied_index:
            self._deliver(complete, None)
        else:
            heappush(self._confirmed_barriers, (index, ticket, complete))

    def end_iteration(self) -> None:
        """Run the `on_iteration_end` callbacks if this iteration has produced any results."""
        if self.changed and not self.deferring:
            self.changed = False
            for callback in self._iteration_callbacks:
                callback()

    def abandon(self) -> None:
        """Fail all pending requests, because the ledger is stopping.

        Proposals fail with `Indefinite`, because their entries may still be committed. Read
        barriers fail with `NotLeader`.
        """
        error = Indefinite("the ledger stopped before the entry was known to be committed")
        proposal_callbacks = [proposal.complete for proposal in self._proposals.values()]
        barrier_callbacks = [
            *self._barriers.values(),
            *(barrier[2] for barrier in self._confirmed_barriers),
        ]
        self._proposals.clear()
        self._by_index.clear()
        self._barriers.clear()
        self._confirmed_barriers.clear()
        self.waiting_bytes = 0
        for complete in proposal_callbacks:
            self._defer(complete, error)
        for complete in barrier_callbacks:
            self._defer(complete, NotLeader(None))
        self._deliver_deferred()

    # ---- completion callbacks

    def _deliver(self, complete: CompleteFn, result: Any) -> None:
        if self.deferring:
            self._defer(complete, result)
        else:
            self.changed = True
            complete(result)

    def _defer(self, complete: CompleteFn, result: Any) -> None:
        self._deferred.append((complete, result))
        if not self._scheduled:
            self._scheduled = True
            trio.lowlevel.current_trio_token().run_sync_soon(self._run_scheduled)

    def _run_scheduled(self) -> None:
        self._scheduled = False
        self.guard(self._deliver_deferred)

    def _deliver_deferred(self) -> None:
        # If these callbacks defer further results, those results wait for the next iteration.
        for _ in range(len(self._deferred)):
            complete, result = self._deferred.popleft()
            self.changed = True
            complete(result)
        self.end_iteration()


def _unguarded(run_callbacks: Callable[[], None]) -> None:
    run_callbacks()


class Waiter:
    """Lets a task wait for the result of a completion callback."""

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
