"""Batches each replication round's pops and acknowledgements, with one log entry for each type.

One log entry per request would cost more than storing the messages themselves.

See also: `proposing.pacing` decides when a round starts.
"""

from collections.abc import Callable
from typing import Final

from attrs import define, field

from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.pops import (
    Ack,
    AcknowledgeMessages,
    DeferringPop,
    FailMessages,
    HandleChange,
    Pop,
    PopDeferringMessages,
    PopKeyedMessages,
    PopMessages,
    SuspendMessages,
    merge_acks,
)
from dledger_py.broker.state.replies import Completed, Popped, Reason

POPS_MAX: Final = 256  # Per entry. A full entry blocks the event loop for 1 to 2 ms.
# The maximum number of claims per entry. A full entry is typically 0.3 MB, and at most 1.2 MB.
CLAIMS_MAX: Final = 4_096
ACKS_MAX: Final = 1_024  # acknowledgements and invisible time changes per entry

Outcomes = tuple[Reason | tuple[int, ...], ...]

PopCallback = Callable[[int, Outcomes], None]
"""A callback that receives the timestamp of a pop and the outcome of each of its claims."""

ChangeCallback = Callable[[Reason | int], None]
"""A callback that receives the pop time for the new handle, or the reason why the change failed."""

ReturnCommand = type[SuspendMessages] | type[FailMessages]

AckCallback = Callable[[], None]
ErrorCallback = Callable[[Exception], None]


@define(eq=False)
class PopBatch:
    """Collects pops, acknowledgements and invisible time changes, and proposes them in batches."""

    _proposer: Proposer
    _now_ms: Callable[[], int]
    _pops: list[tuple[Pop, PopCallback, ErrorCallback]] = field(factory=list, init=False)
    _claims: int = field(default=0, init=False)
    """The total number of claims and admitted messages in the batched pops."""
    _acks: list[Ack] = field(factory=list, init=False)
    _ack_callbacks: list[tuple[AckCallback, ErrorCallback]] = field(factory=list, init=False)
    _changes: list[tuple[HandleChange, ChangeCallback, ErrorCallback]] = field(
        factory=list, init=False
    )
    _returns: dict[ReturnCommand, list[tuple[HandleChange, ChangeCallback, ErrorCallback]]] = field(
        factory=dict, init=False
    )

    @property
    def waiting(self) -> int:
        """The number of requests in the batch."""
        changes = len(self._changes)
        if self._returns:
            changes += sum(map(len, self._returns.values()))
        return len(self._pops) + len(self._ack_callbacks) + changes

    def pop(self, pop: Pop, on_popped: PopCallback, on_error: ErrorCallback) -> None:
        """Add a pop to the batch. `on_error` is called if it fails or its outcome is unknown."""
        self._pops.append((pop, on_popped, on_error))
        self._claims += len(pop.claims)
        if isinstance(pop, DeferringPop):
            self._claims += sum(
                len(claim.admitted) + sum(1 + len(refill.offsets) for refill in claim.refills)
                for claim in pop.claims
            )
        if len(self._pops) >= POPS_MAX or self._claims >= CLAIMS_MAX:
            self._propose_pops()

    def ack(self, acks: list[Ack], on_done: AckCallback, on_error: ErrorCallback) -> None:
        """Add acknowledgements to the batch.

        `on_done` is called once they are applied, even if none of the messages was in flight.
        """
        self._acks += acks
        self._ack_callbacks.append((on_done, on_error))
        self._propose_acks_if_full()

    def change(
        self, change: HandleChange, on_changed: ChangeCallback, on_error: ErrorCallback
    ) -> None:
        """Add an invisible time change to the batch."""
        self._changes.append((change, on_changed, on_error))
        self._propose_acks_if_full()

    def give_back(
        self,
        command: ReturnCommand,
        change: HandleChange,
        on_changed: ChangeCallback,
        on_error: ErrorCallback,
    ) -> None:
        """Like `change`, but for a message that the consumer has suspended or that has failed."""
        changes = self._returns.setdefault(command, [])
        changes.append((change, on_changed, on_error))
        if len(changes) >= ACKS_MAX:
            self._propose_returns()

    def propose(self) -> None:
        """Propose the batched requests, if there are any."""
        if self._ack_callbacks or self._changes:
            self._propose_acks()
        if self._returns:
            self._propose_returns()
        if self._pops:
            self._propose_pops()

    def _propose_acks_if_full(self) -> None:
        if len(self._acks) + len(self._changes) >= ACKS_MAX:
            self._propose_acks()

    def _propose_pops(self) -> None:
        pops, self._pops, self._claims = self._pops, [], 0
        stamped_ms = self._now_ms()
        if plain := [item for item in pops if not isinstance(item[0], DeferringPop)]:
            command = PopMessages(stamped_ms=stamped_ms, pops=tuple(pop for pop, *_ in plain))
            self._propose_pop_command(command, plain)
        if keyed := [item for item in pops if isinstance(item[0], DeferringPop)]:
            keyed_pops = tuple(pop for pop, *_ in keyed if isinstance(pop, DeferringPop))
            defers = any(
                claim.passed or claim.refills for pop in keyed_pops for claim in pop.claims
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
        acks, self._acks = self._acks, []
        ack_callbacks, self._ack_callbacks = self._ack_callbacks, []
        changes, self._changes = self._changes, []
        command = AcknowledgeMessages(
            stamped_ms=self._now_ms(),
            acks=merge_acks(acks),
            changes=tuple(change for change, *_ in changes),
        )
        self._propose_changes(command, ack_callbacks, changes)

    def _propose_returns(self) -> None:
        returns, self._returns = self._returns, {}
        for command, changes in returns.items():
            rows = tuple(change for change, *_ in changes)
            self._propose_changes(command(stamped_ms=self._now_ms(), changes=rows), [], changes)

    def _propose_changes(
        self,
        command: AcknowledgeMessages | SuspendMessages | FailMessages,
        ack_callbacks: list[tuple[AckCallback, ErrorCallback]],
        changes: list[tuple[HandleChange, ChangeCallback, ErrorCallback]],
    ) -> None:
        def on_applied(reply: Completed) -> None:
            for on_done, _on_error in ack_callbacks:
                on_done()
            for (_change, on_changed, _on_error), outcome in zip(
                changes, reply.changed, strict=True
            ):
                on_changed(outcome)

        def on_error(error: Exception) -> None:
            for _on_done, on_ack_error in ack_callbacks:
                on_ack_error(error)
            for _change, _on_changed, on_change_error in changes:
                on_change_error(error)

        self._proposer.submit(encode_command(command), on_applied, on_error)
