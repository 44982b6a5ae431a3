"""The errors that the broker returns to clients.

Each class has one response code, and its message is sent as the remark of the response. Unless
stated otherwise, the request changed nothing. The code determines what unmodified clients do next
(docs/internals/protocol/frame.md). Every producer retries after SYSTEM_ERROR (1),
SERVICE_NOT_AVAILABLE (14), NO_PERMISSION (16) and TOPIC_NOT_EXIST (17). After MESSAGE_ILLEGAL (13)
and REQUEST_CODE_NOT_SUPPORTED (3), producers report the error to the application immediately.
"""

from collections.abc import Mapping
from typing import ClassVar

from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.codes import CLOSING, OUTCOME_UNKNOWN, PERMANENT_FIELD, ResponseCode


class NoLeader(Refused):
    """The broker group has no leader, so nothing can be written. Every client retries."""

    code = ResponseCode.SERVICE_NOT_AVAILABLE

    def __init__(self, reason: str = "the broker group has no leader at the moment") -> None:
        super().__init__(f"{reason}; nothing was stored, so try again")


class OutcomeUnknown(Refused):
    """Leadership was lost during replication, so the entry may or may not have been stored.

    The protocol has no response code for an unknown outcome. This error uses SYSTEM_ERROR, so every
    client retries. The remark explains what happened.
    """

    code = ResponseCode.SYSTEM_ERROR

    def __init__(self) -> None:
        super().__init__(OUTCOME_UNKNOWN)


class MessagesTrimmed(Refused):
    """Retention has just trimmed the requested messages from the start of the log."""

    code = ResponseCode.SYSTEM_ERROR

    def __init__(self) -> None:
        super().__init__("the oldest messages have just been deleted by retention; try again")


class ArchiveUnavailable(Refused):
    """Archived messages cannot be read at the moment. They are not skipped, and clients retry.

    The code is not SYSTEM_ERROR, because lookups use that code to report that nothing was found.
    """

    code = ResponseCode.SERVICE_NOT_AVAILABLE

    def __init__(self, reason: str) -> None:
        super().__init__(f"cannot read archived messages: {reason}; try again later")


class TooBusy(Refused):
    """Too many requests are waiting to be written to the log."""

    code = ResponseCode.SERVICE_NOT_AVAILABLE

    def __init__(self) -> None:
        super().__init__(
            "too many requests are waiting to be stored; nothing was stored, so try again after "
            "a pause"
        )


class UnavailableOnAnyLeader(Refused):
    """Clients may try again, but a member that has forwarded the request does not."""

    code = ResponseCode.SERVICE_NOT_AVAILABLE
    fields: ClassVar[Mapping[str, str]] = {PERMANENT_FIELD: "true"}


class DiskLow(UnavailableOnAnyLeader):
    """A disk is nearly full."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"{reason}; nothing was stored")


class NoRoomForPops(Refused):
    """Consumers have used up the disk space that was left for them. They keep trying."""

    code = ResponseCode.SERVICE_NOT_AVAILABLE

    def __init__(self) -> None:
        super().__init__(
            "the broker's disk is too full to record a pop; purge a backlog, add space, or lower "
            "diskFloorBytes"
        )


class ArchiveShareUsed(UnavailableOnAnyLeader):
    """A topic has filled the archive's table."""

    def __init__(self, topic: str) -> None:
        super().__init__(
            f"topic {topic!r} has used up its share of the archive's table; nothing was stored, so "
            "try again after consuming or purging its backlog, or shortening its retention rule"
        )


class TopicPaused(UnavailableOnAnyLeader):
    """The topic is being resized."""

    def __init__(self, topic: str) -> None:
        super().__init__(
            f"topic {topic!r} is paused while resizeTopic changes its queues; nothing was stored, "
            "so try again later"
        )


class TooManyHalfMessages(UnavailableOnAnyLeader):
    """Too many transactions are waiting for a commit or a rollback."""

    def __init__(self, topic: str, half_messages_max: int) -> None:
        super().__init__(
            f"too many open transactions: topic {topic!r} has used up its share of the limit of "
            f"{half_messages_max}; nothing was stored, so try again when some have been committed "
            "or rolled back"
        )


class TooManyIdempotencyKeys(UnavailableOnAnyLeader):
    """Too many sends with new idempotency keys have arrived in the current half hour."""

    def __init__(self, topic: str, keys_max: int) -> None:
        super().__init__(
            f"too many idempotency keys: topic {topic!r} has used up its share of the limit of "
            f"{keys_max} per half hour; nothing was stored, so try again later or omit the key"
        )


class TooManyLiteTopics(Refused):
    """The message would create a lite topic beyond the limit."""

    code = ResponseCode.LMQ_QUOTA_EXCEEDED

    def __init__(self, name: str, count_max: int) -> None:
        super().__init__(
            f"cannot create lite topic {name!r}: the broker group already has {count_max} lite "
            "topics; set lite.topic.expiration on the parent topic, or raise lite_topics_max"
        )


class TooManySubscriptions(Refused):
    """A client or the broker group has too many subscriptions to lite topics."""

    code = ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED


class TopicNotFound(Refused):
    """The topic does not exist and cannot be created automatically."""

    code = ResponseCode.TOPIC_NOT_EXIST

    def __init__(self, topic: str) -> None:
        super().__init__(f"topic[{topic}] not exist, apply first please!")


class PlacedElsewhere(Refused):
    """The topic exists only in other broker groups, so it is not created in this one."""

    code = ResponseCode.TOPIC_NOT_EXIST

    def __init__(self, topic: str, broker_name: str, hosts: list[str]) -> None:
        super().__init__(
            f"topic {topic!r} is in {', '.join(hosts)}, but not in {broker_name}; it is "
            "unavailable while its broker groups are down, unless spreadTopics has added another"
        )


class GroupsAwaited(UnavailableOnAnyLeader):
    """A topic is not created yet, because a broker group that has not reported may have it."""

    def __init__(self, topic: str, broker_name: str, groups: list[str]) -> None:
        reason = "no name server has responded"
        if groups:
            reason = (
                f"it has no report from {', '.join(groups)}, which may have the topic; start each "
                "such group, or create the topic with updateTopic -b if you know that it is new; "
                "run removeBrokerGroup only for a group that will not return"
            )
        super().__init__(f"{broker_name} cannot create topic {topic!r} yet, because {reason}")


class QueueNotFound(Refused):
    """The topic has no queue with the requested id."""

    code = ResponseCode.INVALID_PARAMETER

    def __init__(self, topic: str, queue_id: int, queues: int) -> None:
        detail = f"expected 0 to {queues - 1}" if queues else "no queues for this operation"
        super().__init__(f"invalid queue id {queue_id} for topic '{topic}' ({detail})")


class GroupNotFound(Refused):
    """The consumer group does not exist and cannot be created automatically."""

    code = ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST

    def __init__(self, group: str, reason: str = "") -> None:
        detail = f": {reason}" if reason else "; create it first"
        super().__init__(f"subscription group '{group}' does not exist{detail}")


class NotPermitted(Refused):
    """The topic or consumer group does not permit the operation."""

    code = ResponseCode.NO_PERMISSION


class IllegalMessage(Refused):
    """The message is invalid or exceeds a limit, so sending it again will not help."""

    code = ResponseCode.MESSAGE_ILLEGAL


class InvalidParameter(Refused):
    """A field of the request has an invalid value."""

    code = ResponseCode.INVALID_PARAMETER


class IllegalOperation(Refused):
    """The operation does not apply to this message, or the request arrived too late."""

    code = ResponseCode.ILLEGAL_OPERATION


class NotSupported(Refused):
    """RocketMQ supports this request, but this broker does not."""

    code = ResponseCode.REQUEST_CODE_NOT_SUPPORTED

    def __init__(self, feature: str, advice: str = "") -> None:
        """Create the error. `advice` suggests an alternative, or explains why none is needed."""
        super().__init__(f"this broker does not support {feature}{advice and '; '}{advice}")


class UpgradeIncomplete(Refused):
    """The request needs a feature level that some member of the broker group does not support."""

    code = ResponseCode.VERSION_NOT_SUPPORTED

    def __init__(self, feature: str, level: int) -> None:
        super().__init__(
            f"{feature} requires feature level {level}; upgrade all members of the broker group, "
            "and make sure that they are running"
        )


class SubscriptionUnreadable(Refused):
    """The tag expression in the request cannot be parsed."""

    code = ResponseCode.SUBSCRIPTION_PARSE_FAILED

    def __init__(self, expression: str) -> None:
        super().__init__(
            f"parse the consumer's subscription failed: {expression!r} does not contain a tag"
        )


class ExpressionUnreadable(Refused):
    """The filter expression in the request is not valid SQL92, or has an unknown type."""

    code = ResponseCode.SUBSCRIPTION_PARSE_FAILED

    def __init__(self, reason: str) -> None:
        super().__init__(f"parse the consumer's subscription failed: {reason}")


class FilterMissing(Refused):
    """The expression in the consumer group's heartbeats cannot be parsed. Clients back off."""

    code = ResponseCode.FILTER_DATA_NOT_EXIST

    def __init__(self, group: str, topic: str, reason: str) -> None:
        super().__init__(f"consumer group {group!r} has no filter for topic {topic!r}: {reason}")


class SubscriptionMissing(Refused):
    """The consumer group's heartbeats contain no subscription to the topic.

    Clients back off and retry.
    """

    code = ResponseCode.SUBSCRIPTION_NOT_EXIST

    def __init__(self, group: str, topic: str) -> None:
        super().__init__(
            f"consumer group {group} has not subscribed to topic {topic} on this broker"
        )


class SubscriptionOutdated(Refused):
    """The pull refers to a newer subscription than the one in the latest heartbeat."""

    code = ResponseCode.SUBSCRIPTION_NOT_LATEST

    def __init__(self, group: str, topic: str) -> None:
        super().__init__(
            f"the broker's copy of group {group}'s subscription to topic {topic} is out of date; "
            "waiting for the consumer's next heartbeat"
        )


class NotOnline(Refused):
    """No consumer in the group is connected to this member."""

    code = ResponseCode.CONSUMER_NOT_ONLINE

    def __init__(self, group: str) -> None:
        super().__init__(f"consumer group {group!r} has no online consumers")


class ConnectionClosing(Refused):
    """The member is about to close the connection.

    It is either shutting down or cut off from its broker group.
    """

    code = ResponseCode.SERVICE_NOT_AVAILABLE
    fields: ClassVar[Mapping[str, str]] = {CLOSING: "true"}


CLIENT_UNKNOWN = "__clientUnknown"
"""A response field that tells another member that the client is not connected here."""


class ClientUnknown(Refused):
    """The client is not connected to any member. RocketMQ uses the same response code."""

    code = ResponseCode.SYSTEM_ERROR
    fields: ClassVar[Mapping[str, str]] = {CLIENT_UNKNOWN: "true"}


class ClientTimedOut(Refused):
    """The client did not respond in time. It may still have executed the request."""

    code = ResponseCode.CONSUME_MSG_TIMEOUT

    def __init__(self, client_id: str) -> None:
        super().__init__(f"client {client_id!r} did not respond in time")


class ClientUnreachable(Refused):
    """The client was unreachable, or disconnected before it responded.

    It may still have executed the request.
    """

    code = ResponseCode.SYSTEM_ERROR

    def __init__(self, client_id: str) -> None:
        super().__init__(
            f"client {client_id!r} did not respond: it has disconnected, is not reading from its "
            "connection, or has too many outstanding requests"
        )


class TooManyCalls(Refused):
    """Too many requests to clients are in progress."""

    code = ResponseCode.SERVICE_NOT_AVAILABLE

    def __init__(self) -> None:
        super().__init__(
            "too many requests to clients are in progress; nothing was done, so try again"
        )


class OffsetNotFound(Refused):
    """The consumer group has no committed offset for the queue."""

    code = ResponseCode.QUERY_NOT_FOUND

    def __init__(self) -> None:
        super().__init__("Not found, maybe this group consumer boot first")


class NothingFound(Refused):
    """There is no message at the offset that a pop consumer specified."""

    code = ResponseCode.NO_MESSAGE


class HandleOutdated(NothingFound):
    """The message was acknowledged or moved, or has a different receipt handle."""

    def __init__(self, topic: str, queue_id: int, offset: int) -> None:
        super().__init__(
            f"message is not in flight with this receipt handle (topic '{topic}', queue "
            f"{queue_id}, offset {offset}); nothing was changed"
        )


class MessageNotFound(Refused):
    """The whole log was searched, and no message matches."""

    code = ResponseCode.QUERY_NOT_FOUND

    def __init__(self, topic: str) -> None:
        subject = f"topic '{topic}'" if topic else "the broker"
        super().__init__(f"{subject} has no message with this key in the given time range")


class SearchAborted(Refused):
    """No message was found, but part of the log was not searched."""

    def __init__(self) -> None:
        super().__init__(
            "no message found, but only part of the log was searched (the key index is "
            "incomplete, or too many messages share the key); narrow the time range or try "
            "again later"
        )


class TooManyQueries(Refused):
    """Too many queries are waiting. Only one search runs at a time."""

    code = ResponseCode.SYSTEM_BUSY

    def __init__(self) -> None:
        super().__init__("too many queries are waiting to search the log; try again later")


class LogUnreadable(Refused):
    """The part of the log to be searched is corrupt. Other members may have an intact copy."""

    def __init__(self) -> None:
        super().__init__(
            "cannot read the requested part of the log; another member may have an intact copy"
        )
