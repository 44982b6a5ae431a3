"""Batches the pops and acknowledgements of an event-loop iteration into one log entry per kind.

Writing a log entry per request would cost more than writing the messages.

See also: `proposing.pipeline` explains how many entries can be in flight, and why.
"""

from collections.abc import Callable
from typing import Final

from attrs import define, field

from dledger_py.broker.proposing.pipeline import Pipeline
from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.pops import (
    Ack,
    AcknowledgeMessages,
    HandleChange,
    Pop,
    PopMessages,
    SuspendMessages,
)
from dledger_py.broker.state.replies import Completed, Popped, Reason

POPS_MAX: Final = 256  # Per entry. Applying this many blocks the event loop for 1 to 2 ms.
# The maximum number of claims per entry. A full entry has about 0.3 MB, and at most 1.2 MB.
CLAIMS_MAX: Final = 4_096
ACKS_MAX: Final = 1_024  # acknowledgements and invisible time changes per entry

Outcomes = tuple[Reason | tuple[int, ...], ...]

Taken = Callable[[int, Outcomes], None]
"""A callback that receives the timestamp of a pop and the outcome of each of its claims."""

Changed = Callable[[Reason | int], None]
"""A callback that receives the pop time for the new handle, or the reason why the change failed."""

Done = Callable[[], None]
Failed = Callable[[Exception], None]


@define(eq=False)
class PopBatch:
    """Collects pops, acknowledgements and invisible time changes, and proposes them in batches."""

    _proposer: Proposer
    _now_ms: Callable[[], int]
    is_due: bool = field(default=False, init=False)
    """Whether any requests have been added since `propose_if_due` last proposed a batch."""
    _pipeline: Pipeline = field(init=False)
    _pops: list[tuple[Pop, Taken, Failed]] = field(factory=list, init=False)
    _claims: int = field(default=0, init=False)
    """The total number of claims in the batched pops."""
    _acks: list[Ack] = field(factory=list, init=False)
    _acked: list[tuple[Done, Failed]] = field(factory=list, init=False)
    _changes: list[tuple[HandleChange, Changed, Failed]] = field(factory=list, init=False)
    _suspensions: list[tuple[HandleChange, Changed, Failed]] = field(factory=list, init=False)

    def __attrs_post_init__(self) -> None:
        self._pipeline = Pipeline(self._proposer)

    def pop(self, pop: Pop, taken: Taken, failed: Failed) -> None:
        """Add a pop to the batch. `failed` is called if it fails or its outcome is unknown."""
        self._pops.append((pop, taken, failed))
        self.is_due = True
        self._claims += len(pop.claims)
        if len(self._pops) >= POPS_MAX or self._claims >= CLAIMS_MAX:
            self._propose_pops()

    def ack(self, acks: list[Ack], done: Done, failed: Failed) -> None:
        """Add acknowledgements to the batch.

        `done` is called once they are applied, even if none of the messages was in flight.
        """
        self._acks += acks
        self._acked.append((done, failed))
        self.is_due = True
        self._propose_acks_if_many()

    def change(self, change: HandleChange, changed: Changed, failed: Failed) -> None:
        """Add a change of a message's invisible time to the batch."""
        self._changes.append((change, changed, failed))
        self.is_due = True
        self._propose_acks_if_many()

    def suspend(self, change: HandleChange, changed: Changed, failed: Failed) -> None:
        """Add a change like `change`, but do not count the delivery as an attempt.

        This requires feature level 3.
        """
        self._suspensions.append((change, changed, failed))
        self.is_due = True
        if len(self._suspensions) >= ACKS_MAX:
            self._propose_suspensions()

    def propose_if_due(self) -> None:
        """Propose the batched requests, unless the pipeline is full.

        This is called at the end of each event-loop iteration and after an entry is applied.
        """
        if self._pipeline.is_full:
            return
        self.is_due = False
        if self._acked or self._changes:
            self._propose_acks()
        if self._suspensions:
            self._propose_suspensions()
        if self._pops:
            self._propose_pops()

    def _propose_acks_if_many(self) -> None:
        if len(self._acks) + len(self._changes) >= ACKS_MAX:
            self._propose_acks()

    def _propose_pops(self) -> None:
        pops, self._pops, self._claims = self._pops, [], 0
        stamped_ms = self._now_ms()

        def applied(reply: Popped) -> None:
            for (_pop, taken, _failed), outcomes in zip(pops, reply.outcomes, strict=True):
                taken(stamped_ms, outcomes)

        def failed(error: Exception) -> None:
            for _pop, _taken, failed_pop in pops:
                failed_pop(error)

        command = PopMessages(stamped_ms=stamped_ms, pops=tuple(pop for pop, *_ in pops))
        self._pipeline.propose(encode_command(command), applied, failed)

    def _propose_acks(self) -> None:
        acks, self._acks = self._acks, []
        acked, self._acked = self._acked, []
        changes, self._changes = self._changes, []
        command = AcknowledgeMessages(
            stamped_ms=self._now_ms(),
            acks=tuple(acks),
            changes=tuple(change for change, *_ in changes),
        )
        self._propose_changes(command, acked, changes)

    def _propose_suspensions(self) -> None:
        changes, self._suspensions = self._suspensions, []
        command = SuspendMessages(
            stamped_ms=self._now_ms(), changes=tuple(change for change, *_ in changes)
        )
        self._propose_changes(command, [], changes)

    def _propose_changes(
        self,
        command: AcknowledgeMessages | SuspendMessages,
        acked: list[tuple[Done, Failed]],
        changes: list[tuple[HandleChange, Changed, Failed]],
    ) -> None:
        def applied(reply: Completed) -> None:
            for done, _failed in acked:
                done()
            for (_change, changed, _failed), outcome in zip(changes, reply.changed, strict=True):
                changed(outcome)

        def failed(error: Exception) -> None:
            for _done, failed_ack in acked:
                failed_ack(error)
            for _change, _changed, failed_change in changes:
                failed_change(error)

        self._pipeline.propose(encode_command(command), applied, failed)
