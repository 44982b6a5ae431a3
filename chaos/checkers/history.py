"""The events that clients observed, in the order in which they occurred.

A *value* uniquely identifies a message: no two sends in a run use the same value. The `broker`
field names the broker group of a queue, and may be omitted if there is only one broker group. Times
are in nanoseconds from a single monotonic clock, so they are comparable between the clients of one
process.

The events in the second half of the module cover delayed messages, transactions, ordered
consumption and retries. Their times are wall-clock milliseconds, because brokers use the wall clock
for timestamps and everything runs on one machine.
"""

from collections.abc import Collection, Iterator, Sequence
from enum import Enum

from attrs import frozen

from chaos.checkers.delivery_events import DeliveryEvent


@frozen(kw_only=True)
class Sent:
    """A send started. A producer has only one send in flight, so its sends are ordered."""

    at_ns: int
    producer: str
    value: str


@frozen(kw_only=True)
class Acknowledged:
    """The send of `value` was acknowledged. The message must stay at this queue and offset."""

    at_ns: int
    producer: str
    value: str
    broker: str = ""
    queue_id: int
    offset: int


@frozen(kw_only=True)
class Unknown:
    """The send of `value` received no response. The message may have been stored."""

    at_ns: int
    producer: str
    value: str


@frozen(kw_only=True)
class Refused:
    """The send of `value` was rejected. The message must not have been stored."""

    at_ns: int
    producer: str
    value: str


@frozen(kw_only=True)
class Received:
    """A consumer received `value` from this queue and offset."""

    at_ns: int
    consumer: str
    value: str
    broker: str = ""
    queue_id: int
    offset: int


@frozen(kw_only=True)
class OffsetCommitted:
    """The commit of a consumer offset was acknowledged at `at_ns`."""

    at_ns: int
    group: str
    broker: str = ""
    queue_id: int
    offset: int


@frozen(kw_only=True)
class OffsetRead:
    """An offset query started at `began_ns` and returned `offset` (None if nothing was stored)."""

    began_ns: int
    at_ns: int
    group: str
    broker: str = ""
    queue_id: int
    offset: int | None


@frozen(kw_only=True)
class Stored:
    """A message that was found at this queue and offset at the end of the run."""

    value: str
    broker: str = ""
    queue_id: int
    offset: int


@frozen(kw_only=True)
class GapLeft:
    """After a report of a loss, all queues of a broker group continued at this offset."""

    broker: str = ""
    next_offset: int


@frozen(kw_only=True)
class Fault:
    """The start or end of a fault on the given nodes.

    Everything that happens between this fault and the next is attributed to this fault.
    """

    at_ns: int
    what: str  # A participle, such as "killed", "cut off" or "healed".
    nodes: tuple[str, ...]


class Outcome(Enum):
    """The result of one attempt, as the client saw it."""

    DONE = "done"
    REFUSED = "refused"  # The operation must not have taken effect.
    UNKNOWN = "unknown"  # The operation may have taken effect, or may still do so.


@frozen(kw_only=True)
class Tried:
    """One attempt to send `value` to this topic. The client does not retry it automatically."""

    at_ms: int
    topic: str
    value: str
    outcome: Outcome


@frozen(kw_only=True)
class Timed:
    """`value` is a delayed message. This event is recorded before the first attempt to send it."""

    value: str
    broker: str = ""
    queue_id: int
    """The queue to which the message must be delivered."""
    earliest_ms: int
    """The earliest allowed delivery time."""
    level: int = 0
    """The delay level, or 0 if the message has an individual delivery time."""
    exact: bool = False
    """Whether the producer specified an absolute delivery time instead of a delay."""


@frozen(kw_only=True)
class Recalled:
    """One attempt to recall a delayed message."""

    value: str
    outcome: Outcome


@frozen(kw_only=True)
class Ended:
    """One attempt to commit or roll back the transaction of `value`."""

    value: str
    commit: bool
    by_check: bool
    """Whether the attempt is a response to a transaction check."""
    outcome: Outcome


@frozen(kw_only=True)
class Checked:
    """The producer received a transaction check for `value`."""

    value: str
    number: int
    """The sequence number of the check."""
    age_ms: int
    """The time since the half message was stored."""


@frozen(kw_only=True)
class QueueAcquired:
    """A consumer acquired a queue for ordered consumption."""

    at_ns: int
    owner: str
    broker: str = ""
    queue_id: int


@frozen(kw_only=True)
class QueueReleased:
    """A consumer has stopped consuming the queue and is about to unlock it."""

    at_ns: int
    owner: str
    broker: str = ""
    queue_id: int


@frozen(kw_only=True)
class Consumed:
    """A queue's owner handled the message at this offset.

    `number` is the message's sequence number within its key.
    """

    owner: str
    broker: str = ""
    queue_id: int
    offset: int
    key: str
    number: int


@frozen(kw_only=True)
class SentBack:
    """One attempt to send back a message. `times` is the message's redelivery count so far."""

    value: str
    times: int
    dead: bool
    """Whether the message was rejected or had exceeded its retry limit."""
    earliest_ms: int
    """The earliest allowed redelivery time."""
    outcome: Outcome


@frozen(kw_only=True)
class Popped:
    """A pop that started at `began_ms` returned the message and hid it until `until_ms`."""

    value: str
    began_ms: int
    popped_ms: int
    """The broker's timestamp of the pop."""
    until_ms: int
    times: int
    """The number of times that the message had been redelivered."""


@frozen(kw_only=True)
class PopAcknowledged:
    """One attempt to acknowledge a message popped at `popped_ms`. It completed at `at_ms`."""

    value: str
    popped_ms: int
    until_ms: int
    at_ms: int
    outcome: Outcome


@frozen(kw_only=True)
class Enqueued:
    """The send of a message was acknowledged. `key` names its message group or lite topic."""

    topic: str
    key: str
    number: int


@frozen(kw_only=True)
class Leased:
    """A consumer received these messages of a key, and holds them until `until_ms`."""

    group: str
    consumer: str
    key: str
    numbers: tuple[int, ...]
    sent_keys: tuple[str, ...]
    """The key of each message according to its body."""
    began_ms: int
    """When the pop started, on the same clock as `AckConfirmed.at_ms`."""
    popped_ms: int
    until_ms: int


@frozen(kw_only=True)
class Returned:
    """A consumer is about to acknowledge a message, or to return it for another delivery."""

    group: str
    consumer: str
    key: str
    number: int
    acknowledged: bool


@frozen(kw_only=True)
class AckConfirmed:
    """The broker confirmed an acknowledgement before the message's invisible time expired."""

    group: str
    key: str
    number: int
    at_ms: int


@frozen(kw_only=True)
class Discarded:
    """The messages with numbers below `below` expired or were trimmed. None stands for all keys."""

    key: str | None
    below: int


@frozen(kw_only=True)
class Found:
    """A message that was read at this queue and offset, either during the run or after it."""

    topic: str
    broker: str = ""
    queue_id: int
    offset: int
    value: str
    stored_ms: int
    reconsume_times: int = 0
    at_end: bool = False


Event = (
    Sent
    | Acknowledged
    | Unknown
    | Refused
    | Received
    | OffsetCommitted
    | OffsetRead
    | Stored
    | GapLeft
    | Fault
    | Tried
    | Timed
    | Recalled
    | Ended
    | Checked
    | QueueAcquired
    | QueueReleased
    | Consumed
    | SentBack
    | Popped
    | PopAcknowledged
    | Enqueued
    | Leased
    | Returned
    | AckConfirmed
    | Discarded
    | Found
    | DeliveryEvent
)


@frozen
class History:
    """The events of a finished run."""

    events: Sequence[Event]

    def of[Kind](self, kind: type[Kind]) -> Iterator[Kind]:
        return (event for event in self.events if isinstance(event, kind))

    def starts(self, broker: str) -> set[int]:
        """Return the offsets that need no predecessor in the queues of a broker group."""
        return {0, *(gap.next_offset for gap in self.of(GapLeft) if gap.broker == broker)}

    def has_hole(self, broker: str, offsets: Collection[int]) -> bool:
        """Check whether a queue with these offsets lacks one that no gap accounts for."""
        starts = self.starts(broker)
        return any(offset not in starts and offset - 1 not in offsets for offset in offsets)
