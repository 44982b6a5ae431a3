"""Batches each replication round's pops and acknowledgements, with one log entry for each type.

One log entry per request would cost more than storing the messages themselves.

See also: `proposing.pacing` decides when a round starts.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import ceil
from operator import itemgetter
from typing import Final

from attrs import define, field

from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.pops import (
    Ack,
    AcknowledgeMessages,
    DeferringPop,
    FailMessages,
    FairPop,
    HandleChange,
    Pop,
    PopDeferringMessages,
    PopFairMessages,
    PopKeyedMessages,
    PopMessages,
    ReleaseMessages,
    ReturnWithErrors,
)
from dledger_py.broker.state.commands.tags import PopSortedMessages, SortingPop
from dledger_py.broker.state.handles import PopHandle
from dledger_py.broker.state.lease_requests import offsets_to_runs
from dledger_py.broker.state.pops import MESSAGES_MAX
from dledger_py.broker.state.replies import Completed, Popped, Reason
from dledger_py.remoting.commands.pop import Outcome

POPS_MAX: Final = 256  # Per entry. A full entry blocks the event loop for 1 to 2 ms.
# The limit on lease requests per entry. A full entry is typically 0.3 MB, and at most 1.2 MB.
LEASE_REQUESTS_MAX: Final = 4_096
ACKS_MAX: Final = 1_024  # acknowledgements and invisible time changes per entry

LeaseResults = tuple[Reason | tuple[int, ...], ...]

PopCallback = Callable[[int, LeaseResults], None]
"""A callback that receives the timestamp of a pop and the result of each of its lease requests."""

ChangeCallback = Callable[[Reason | int], None]
"""A callback that receives the pop time for the new handle, or the reason why the change failed."""

AckCallback = Callable[[], None]
ErrorCallback = Callable[[Exception], None]

_BatchedChange = tuple[HandleChange, ChangeCallback, ErrorCallback, bytes]
"""The last item is the reason that the consumer gave, if any."""

_COMMANDS: Final[Mapping[Outcome, type[FailMessages | ReleaseMessages]]] = {
    Outcome.FAIL: FailMessages,
    Outcome.RELEASE: ReleaseMessages,
}

_FIRST: Final = itemgetter(0)


@define(eq=False)
class PopBatch:
    """Collects pops, acknowledgements and invisible time changes, and proposes them in batches."""

    _proposer: Proposer
    _now_ms: Callable[[], int]
    waiting: int = field(default=0, init=False)
    """The number of requests in the batch."""
    _pops: list[tuple[Pop, PopCallback, ErrorCallback]] = field(factory=list, init=False)
    _lease_requests: int = field(default=0, init=False)
    """The total number of lease requests and admitted messages in the batched pops."""
    _fair_groups: set[str] = field(factory=set, init=False)
    """The consumer groups that have a `FairPop` in the batch."""
    _acks: defaultdict[PopHandle, list[int]] = field(factory=lambda: defaultdict(list), init=False)
    """The acknowledged offsets. Most clients acknowledge each message separately, but a row of the
    command costs every member much more than an additional offset.
    """
    _ack_room: int = field(default=ACKS_MAX, init=False)
    _ack_callbacks: list[tuple[AckCallback, ErrorCallback]] = field(factory=list, init=False)
    _renewals: list[_BatchedChange] = field(factory=list, init=False)
    _changes: dict[Outcome, list[_BatchedChange]] = field(factory=dict, init=False)
    """The failures and the releases."""

    def pop(self, pop: Pop, on_popped: PopCallback, on_error: ErrorCallback) -> None:
        """Add a pop to the batch. `on_error` is called if it fails or its outcome is unknown."""
        if isinstance(pop, FairPop):
            self._fair_groups.add(pop.group)
        elif pop.group in self._fair_groups:  # It must not overtake a fair pop that it continues.
            self._propose_pops()
        self.waiting += 1
        self._pops.append((pop, on_popped, on_error))
        if not pop.ordered:
            self._proposer.pacer.has_unordered_pop = True
        self._lease_requests += len(pop.lease_requests)
        if isinstance(pop, DeferringPop):
            self._lease_requests += sum(
                len(lease_request.admitted)
                + sum(1 + len(refill.offsets) for refill in lease_request.refills)
                for lease_request in pop.lease_requests
            )
        elif isinstance(pop, SortingPop):
            self._lease_requests += sum(
                len(part.offsets) for request in pop.lease_requests for part in request.aside
            )
        if len(self._pops) >= POPS_MAX or self._lease_requests >= LEASE_REQUESTS_MAX:
            self._propose_pops()

    def ack(
        self, handle: PopHandle, offset: int, on_done: AckCallback, on_error: ErrorCallback
    ) -> None:
        """Add an acknowledgement to the batch.

        `on_done` is called once it is applied, even if the message was not in flight.
        """
        self.waiting += 1
        self._acks[handle].append(offset)
        self._ack_callbacks.append((on_done, on_error))
        self._ack_room -= 1
        if self._ack_room <= 0:
            self._propose_acks()

    def ack_all(
        self,
        rows: Iterable[tuple[PopHandle, Sequence[int]]],
        on_done: AckCallback,
        on_error: ErrorCallback,
    ) -> None:
        """Like `ack`, for several handles with several offsets each."""
        self.waiting += 1
        for handle, offsets in rows:
            self._acks[handle] += offsets
            self._ack_room -= ceil(len(offsets) / MESSAGES_MAX)
        self._ack_callbacks.append((on_done, on_error))
        if self._ack_room <= 0:
            self._propose_acks()

    def change(
        self,
        outcome: Outcome,
        change: HandleChange,
        on_changed: ChangeCallback,
        on_error: ErrorCallback,
        reason: bytes = b"",
    ) -> None:
        """Add an invisible time change. Renewals share the command of the acknowledgements."""
        self.waiting += 1
        if outcome is Outcome.RENEW:
            self._renewals.append((change, on_changed, on_error, b""))
            self._ack_room -= 1
            if self._ack_room <= 0:
                self._propose_acks()
        else:
            changes = self._changes.setdefault(outcome, [])
            changes.append((change, on_changed, on_error, reason))
            if len(changes) >= ACKS_MAX:
                self._propose_changes()

    def propose(self) -> None:
        """Propose the batched requests, if there are any."""
        if self._ack_callbacks or self._renewals:
            self._propose_acks()
        if self._changes:
            self._propose_changes()
        if self._pops:
            self._propose_pops()

    def _propose_pops(self) -> None:
        pops, self._pops, self._lease_requests = self._pops, [], 0
        self._fair_groups.clear()
        self.waiting -= len(pops)
        stamped_ms = self._now_ms()
        if plain := [item for item in pops if not isinstance(item[0], DeferringPop)]:
            command = PopMessages(stamped_ms=stamped_ms, pops=tuple(map(_FIRST, plain)))
            if SortingPop in map(type, command.pops):  # One entry keeps the pops in order.
                sorting = tuple(map(SortingPop.of, command.pops))
                command = PopSortedMessages(stamped_ms=stamped_ms, pops=sorting)
            self._propose_pop_command(command, plain)
        if fair := [item for item in pops if isinstance(item[0], FairPop)]:
            fair_pops = tuple(pop for pop, *_ in fair if isinstance(pop, FairPop))
            self._propose_pop_command(PopFairMessages(stamped_ms=stamped_ms, pops=fair_pops), fair)
        if keyed := [item for item in pops if type(item[0]) is DeferringPop]:
            keyed_pops = tuple(pop for pop, *_ in keyed if isinstance(pop, DeferringPop))
            defers = any(
                lease_request.passed or lease_request.refills
                for pop in keyed_pops
                for lease_request in pop.lease_requests
            )
            command_type = PopDeferringMessages if defers else PopKeyedMessages
            self._propose_pop_command(command_type(stamped_ms=stamped_ms, pops=keyed_pops), keyed)

    def _propose_pop_command(
        self, command: PopMessages, pops: list[tuple[Pop, PopCallback, ErrorCallback]]
    ) -> None:
        def on_applied(reply: Popped) -> None:
            for (_pop, on_popped, _on_error), outcomes in zip(pops, reply.outcomes, strict=True):
                on_popped(command.stamped_ms, outcomes)

        def on_error(error: Exception) -> None:
            for _pop, _on_popped, on_pop_error in pops:
                on_pop_error(error)

        self._proposer.submit(encode_command(command), on_applied, on_error)

    def _propose_acks(self) -> None:
        acks = [
            Ack(*handle, offsets_to_runs(sorted(offsets[start : start + MESSAGES_MAX])))
            for handle, offsets in self._acks.items()
            for start in range(0, len(offsets), MESSAGES_MAX)
        ]
        self._acks.clear()
        ack_callbacks, self._ack_callbacks = self._ack_callbacks, []
        renewals, self._renewals, self._ack_room = self._renewals, [], ACKS_MAX
        command = AcknowledgeMessages(
            stamped_ms=self._now_ms(), acks=tuple(acks), changes=tuple(map(_FIRST, renewals))
        )
        self._submit(command, ack_callbacks, renewals)

    def _propose_changes(self) -> None:
        by_outcome, self._changes = self._changes, {}
        for outcome, changes in by_outcome.items():
            rows, now_ms = tuple(map(_FIRST, changes)), self._now_ms()
            if any(reasons := [reason for *_, reason in changes]):
                command = ReturnWithErrors(
                    stamped_ms=now_ms,
                    errors=b"".join(reasons),
                    sizes=tuple(map(len, reasons)),
                    has_failed=outcome is Outcome.FAIL,
                    changes=rows,
                )
                self._submit(command, [], changes)
            else:
                self._submit(_COMMANDS[outcome](stamped_ms=now_ms, changes=rows), [], changes)

    def _submit(
        self,
        command: AcknowledgeMessages | ReleaseMessages | FailMessages | ReturnWithErrors,
        ack_callbacks: list[tuple[AckCallback, ErrorCallback]],
        changes: list[_BatchedChange],
    ) -> None:
        self.waiting -= len(ack_callbacks) + len(changes)

        def on_applied(reply: Completed) -> None:
            for on_done, _on_error in ack_callbacks:
                on_done()
            for (_change, on_changed, *_), result in zip(changes, reply.changed, strict=True):
                on_changed(result)

        def on_error(error: Exception) -> None:
            for _on_done, on_ack_error in ack_callbacks:
                on_ack_error(error)
            for _change, _on_changed, on_change_error, _reason in changes:
                on_change_error(error)

        self._proposer.submit(encode_command(command), on_applied, on_error)
