"""Recovers the messages of a pop whose response never reached its consumer.

A connection can die without the broker noticing, and a pop that waits on it still takes the next
message. Our client therefore numbers the pops that it makes one after another, and says how many
of the preceding ones went unanswered. Their messages are released immediately, without counting an
attempt, and an earlier pop that is still waiting receives nothing.

Only the leader keeps this table. If an entry is missing, the messages return when their leases
expire. An ordered pop also repeats its attempt id, which can recover them from a new leader.
"""

from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from attrs import define, field

from dledger_py.broker.state.handles import PopHandle
from dledger_py.remoting.commands.pop import PopMessage

SEQUENCES_MAX: Final = 20_000
"""How many sequences are remembered. The one that has been inactive for longest is dropped."""


def attempt_id_of(request: PopMessage) -> str | None:
    """Return an attempt id that the pops of a sequence share until one of them is answered."""
    if request.sequence_id is None:
        return None
    first_number = (request.sequence_number or 0) - (request.unanswered or 0)
    return f"{request.sequence_id:x}-{first_number}"


@define(eq=False)
class _Sequence:
    latest_number: int = 0
    delivered_number: int = 0
    delivered: Sequence[PopHandle] = ()


@define(eq=False)
class PopSequences:
    """The latest pop and the latest delivery of each sequence, by consumer group and id."""

    _sequences: OrderedDict[tuple[str, int], _Sequence] = field(factory=OrderedDict)

    def begin(self, request: PopMessage) -> Sequence[PopHandle]:
        """Record a pop that has passed its checks, and return the delivery it reports as lost."""
        if request.sequence_id is None:
            return ()
        key, number = (request.consumer_group, request.sequence_id), request.sequence_number or 0
        sequence = self._sequences.setdefault(key, _Sequence())
        self._sequences.move_to_end(key)
        if len(self._sequences) > SEQUENCES_MAX:
            self._sequences.popitem(last=False)
        if number <= sequence.latest_number:
            return ()
        delivered, sequence.delivered, sequence.latest_number = sequence.delivered, (), number
        return delivered if sequence.delivered_number >= number - (request.unanswered or 0) else ()

    def is_abandoned(self, request: PopMessage) -> bool:
        """Check whether the consumer has already sent a later pop."""
        sequence = self._find(request)
        return sequence is not None and (request.sequence_number or 0) < sequence.latest_number

    def record_delivery(self, request: PopMessage, pops: Sequence[PopHandle]) -> None:
        """Record the messages that the response to `request` contains."""
        if (sequence := self._find(request)) is not None:
            sequence.delivered_number, sequence.delivered = request.sequence_number or 0, pops

    def _find(self, request: PopMessage) -> _Sequence | None:
        if request.sequence_id is None:
            return None
        return self._sequences.get((request.consumer_group, request.sequence_id))
