"""Administrative requests that reset a consumer group's offsets or copy them from another group.

Normally the broker stores the new offsets, and they take effect on each consumer's next pull.
Client-side resets are an older mechanism, in which the broker sends the new offsets to each client.
"""

from collections.abc import Mapping

from attrs import Factory, frozen

from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Request


@frozen(kw_only=True)
class ResetOffsets(Request[None]):
    """Reset a consumer group to a point in time, or to an offset in one queue. The response body is
    an `OffsetsByQueue`. Code 222.

    A negative `timestamp` means the end of the queue. If `queue_id` is omitted or -1, every queue
    is reset and `offset` is ignored. A client-side reset moves an offset forward only if `is_force`
    is set. Other resets ignore `is_force`.
    """

    code = RequestCode.INVOKE_BROKER_TO_RESET_OFFSET
    group: str
    topic: str
    timestamp: int  # ms
    is_force: bool = False
    queue_id: Int32 = -1
    offset: int | None = None
    lite_topic: str | None = None  # Extension: reset a lite group in only this lite topic.


@frozen(kw_only=True)
class PreviewReset(Request[None]):
    """Count what a reset or a copy of offsets would repeat, skip and drop. The response body is a
    `ResetEffects`. Code 59239 (an extension).

    The fields are those of `ResetOffsets` or, with `src_group`, those of `CloneOffsets`. This is a
    separate request because a broker that ignored a flag would make the change.
    """

    code = RequestCode.PREVIEW_RESET
    group: str
    topic: str
    timestamp: int = -1  # ms
    queue_id: Int32 = -1
    offset: int | None = None
    lite_topic: str | None = None
    src_group: str | None = None
    offline: bool = False


@frozen(kw_only=True)
class QueueMove:
    """What a reset does in one queue. Only messages that the group's filters select count."""

    queue_id: int
    """For a lite group, this is `ALL_LITE_TOPICS`, and the numbers are sums over lite topics."""
    before: int
    after: int | None = None
    """The new offset, or None if it is not known."""
    repeated: int = 0
    """The messages that the group has already received, and will receive again."""
    skipped: int = 0
    """The messages that the group has not finished, and will not receive."""
    priority: int | None = None


@frozen(kw_only=True)
class ResetEffects:
    """What a reset does in one broker group."""

    queues: tuple[QueueMove, ...] = ()
    skipped_copies: int = 0
    """The skipped retries that have left the topic's queues."""
    dropped_retries: int = 0
    """How many of all the skipped messages wait for a retry."""
    replaced_retries: int = 0
    """How many of the repeated messages no longer wait for their retry."""
    kept_retries: int = 0
    """The retries that the reset does not affect."""
    doubled_retries: int = 0
    """How many of the kept retries belong to a repeated message."""
    is_exact: bool = True
    """False if the broker did not have enough time, so that the queues have upper bounds."""
    are_retries_complete: bool = True
    """False if the broker has not examined every retry, so that there may be more of each kind."""
    is_filter_known: bool = True
    """False if the group's filter is unknown, so that every message has been counted."""
    is_broadcast: bool = False
    """Whether the numbers are those of the broadcasting consumer that has pulled last."""


@frozen(kw_only=True)
class ResetClientOffsets(Request[None]):
    """Notify a consumer that it must continue from new offsets. The broker sends this as a one-way
    request, with a body encoded by `encode_reset_offsets`. Code 220.
    """

    code = RequestCode.RESET_CONSUMER_CLIENT_OFFSET
    group: str
    topic: str
    timestamp: int  # ms
    is_force: bool = False


@frozen(kw_only=True)
class OffsetsByQueue:
    """The offset of each queue."""

    offset_table: Mapping[MessageQueue, int] = Factory(dict)


@frozen(kw_only=True)
class QueueOffset:
    """The offset of one queue, in the format that the C++ client expects."""

    topic: str
    broker_name: str
    queue_id: int
    offset: int


@frozen(kw_only=True)
class OffsetList:
    """The equivalent of `OffsetsByQueue` in the format that the C++ client expects."""

    offset_table: tuple[QueueOffset, ...] = ()


def encode_reset_offsets(language: str, offsets: Mapping[MessageQueue, int]) -> bytes:
    """Encode the offsets in the format that clients written in `language` expect."""
    if language == "CPP":
        rows = tuple(
            QueueOffset(
                topic=queue.topic,
                broker_name=queue.broker_name,
                queue_id=queue.queue_id,
                offset=offset,
            )
            for queue, offset in offsets.items()
        )
        return encode_body(OffsetList(offset_table=rows))
    return encode_body(OffsetsByQueue(offset_table=offsets))


@frozen(kw_only=True)
class CloneOffsets(Request[None]):
    """Copy offsets from one consumer group to another. The request applies to one topic, or to all
    topics that the source group has consumed. Code 314.

    Unless `offline` is set, the broker skips topics that have no connected subscriber in the source
    group.
    """

    code = RequestCode.CLONE_GROUP_OFFSET
    src_group: str
    dest_group: str
    topic: str = ""
    offline: bool = False
