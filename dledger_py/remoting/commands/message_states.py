"""The requests for the states of a consumer group's messages. They are extensions to RocketMQ.

See also: docs/guide/operations/message-states.md defines the states.
"""

from collections.abc import Iterable
from enum import IntEnum
from operator import attrgetter
from typing import Final

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request

RECORDS_MAX: Final = 64
"""The maximum number of records in one `GetRecordStates`. The broker reads each of them."""


class MessageState(IntEnum):
    """The state of a message for one consumer group."""

    UNKNOWN = 0
    """The broker cannot read the message, or the consumers keep their own offsets."""
    READY = 1
    IN_FLIGHT = 2
    RETRYING = 3
    BLOCKED = 4
    SCHEDULED = 5
    DEAD = 6
    FINISHED = 7
    """The message was acknowledged or skipped, or a copy has replaced it."""
    UNCOMMITTED = 8
    """The message belongs to a transaction that has not ended."""

    @property
    def key(self) -> str:
        """The name in metrics and JSON, such as `in_flight`."""
        return self.name.lower()

    @property
    def label(self) -> str:
        """The name for people, such as `In flight`."""
        return self.key.replace("_", " ").capitalize()


COUNTED_STATES: Final = tuple(
    MessageState(number) for number in range(MessageState.READY, MessageState.DEAD + 1)
)


@frozen(kw_only=True)
class GetMessageCounts(Request[None]):
    """Count a consumer group's messages in each state. Without a group, count only a topic's
    scheduled messages. The response body is a `MessageCounts`. Code 59011.
    """

    code = RequestCode.GET_MESSAGE_COUNTS
    consumer_group: str | None = None
    topic: str | None = None


@frozen(kw_only=True)
class StateCounts:
    """The number of a topic's messages in each state, including its retries and dead letters."""

    topic: str = ""
    ready: int = 0
    in_flight: int = 0
    retrying: int = 0
    blocked: int = 0
    scheduled: int = 0
    dead: int = 0
    oldest_ready_ms: int | None = None
    """The age of the oldest ready message, or None if there is none or its age is unknown."""

    def of(self, state: MessageState) -> int:
        """Return the count of one of the `COUNTED_STATES`."""
        count: int = getattr(self, state.key)
        return count

    @classmethod
    def sum_of(cls, parts: Iterable[StateCounts], topic: str = "") -> StateCounts:
        """Add up counts. The age is the greatest of the known ages."""
        parts = list(parts)
        ages = [part.oldest_ready_ms for part in parts if part.oldest_ready_ms is not None]
        counts = {state.key: sum(map(attrgetter(state.key), parts)) for state in COUNTED_STATES}
        return cls(topic=topic, oldest_ready_ms=max(ages, default=None), **counts)


@frozen(kw_only=True)
class MessageCounts:
    """The counts of each topic, sorted by name."""

    topics: tuple[StateCounts, ...] = ()
    is_complete: bool = True
    """False while the broker has yet to read some of the messages. The counts of scheduled,
    retrying and blocked messages may then be too low.
    """
    last_due_ms: int | None = None
    """Without a consumer group, the delivery time of the topic's last scheduled message."""

    @property
    def total(self) -> StateCounts:
        """The sum over all topics."""
        return StateCounts.sum_of(self.topics)


@frozen(kw_only=True)
class GetRecordStates(Request[None]):
    """Get a consumer group's states of the stored copies of one message. The request body is a
    `RecordPlaces`, and the response body is a `RecordStates`. Code 59012.
    """

    code = RequestCode.GET_RECORD_STATES
    consumer_group: str
    topic: str


@frozen(kw_only=True)
class RecordPlace:
    """Where a record is stored: in a message's own topic, or in one that holds a copy of it."""

    topic: str
    queue_id: int
    offset: int


@frozen(kw_only=True)
class RecordPlaces:
    """At most `RECORDS_MAX` records."""

    records: tuple[RecordPlace, ...] = ()


@frozen(kw_only=True)
class RecordState:
    """The state of one record for one consumer group."""

    state: MessageState = MessageState.UNKNOWN
    failed_attempts: int = 0
    next_delivery_ms: int | None = None
    """When the delay ends. For a popped message in flight, this is when its lease expires."""
    is_exhausted: bool = False
    """Whether the message becomes a dead letter at that time, instead of being delivered."""
    last_error: str = ""
    """The reason that a consumer last gave. That of a dead letter is in the record instead."""
    is_selected: bool | None = None
    """Whether the filters of the group's consumers select the record, or None if the broker does
    not know them. It learns them from connected consumers.
    """


@frozen(kw_only=True)
class RecordStates:
    """The state of each requested record, in the order of the request."""

    states: tuple[RecordState, ...] = ()
