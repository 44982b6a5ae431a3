"""Requests that commit consumer offsets and query the offsets of a queue."""

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Reply, Request


@frozen(kw_only=True)
class OffsetReply(Reply):
    offset: int


@frozen(kw_only=True)
class QueryConsumerOffset(Request[OffsetReply]):
    """Get a consumer group's committed offset in a queue. Code 14."""

    code = RequestCode.QUERY_CONSUMER_OFFSET
    consumer_group: str
    topic: str
    queue_id: Int32
    set_zero_if_not_found: bool | None = None  # Only an explicit false disables the fallback to 0.


@frozen(kw_only=True)
class UpdateConsumerOffset(Request[None]):
    """Commit the offset of the next message that a consumer group should consume. Code 15."""

    code = RequestCode.UPDATE_CONSUMER_OFFSET
    consumer_group: str
    topic: str
    queue_id: Int32
    commit_offset: int
    by_consumer: bool | None = None
    """Our extension. It distinguishes a running consumer's commit from a tool's. An explicit false,
    which our client sends for an application's own commits, also lets it create the consumer group.
    """


@frozen(kw_only=True)
class SubscriptionAge(Reply):
    age_ms: int = 0  # How long ago the group subscribed, or 0 if that is unknown.


@frozen(kw_only=True)
class SkipHistory(Request[SubscriptionAge]):
    """Subscribe a consumer group to a topic, and start it after the older messages. Code 59245."""

    code = RequestCode.SKIP_HISTORY
    consumer_group: str
    topic: str
    timestamp: int | None = None
    """Messages that were stored at or after this time are not skipped."""
    age_ms: int = 0
    """How long ago the group subscribed, as far as the consumer knows."""


@frozen(kw_only=True)
class SearchOffset(Request[OffsetReply]):
    """Find a queue offset by time. The result is either the first message stored at or after that
    time, or the last message stored before it. Code 29.
    """

    code = RequestCode.SEARCH_OFFSET_BY_TIMESTAMP
    topic: str
    queue_id: Int32
    timestamp: int
    boundary_type: str = "LOWER"  # LOWER or UPPER, case-insensitive


@frozen(kw_only=True)
class GetMaxOffset(Request[OffsetReply]):
    """Get the offset that will be assigned to the next message in a queue. Code 30."""

    code = RequestCode.GET_MAX_OFFSET
    topic: str
    queue_id: Int32
    committed: bool = True


@frozen(kw_only=True)
class GetMinOffset(Request[OffsetReply]):
    """Get the offset of the oldest message in a queue. Code 31."""

    code = RequestCode.GET_MIN_OFFSET
    topic: str
    queue_id: Int32


@frozen(kw_only=True)
class TimestampReply(Reply):
    timestamp: int  # milliseconds, or -1 if the queue is empty


@frozen(kw_only=True)
class GetEarliestTime(Request[TimestampReply]):
    """Get the store time of the oldest message in a queue. Code 32."""

    code = RequestCode.GET_EARLIEST_MSG_STORETIME
    topic: str
    queue_id: Int32
