"""Requests that subscribe to lite topics and pop their messages.

A lite topic is a small ordered queue within a *parent* topic. Each client subscribes to lite topics
individually, and a pop returns messages from any of the client's lite topics. To acknowledge a
message, the client sends `AckMessage` with `lite_topic`, queue 0, and the message's offset in its
lite topic.

Source: docs/internals/protocol/lite-and-priority.md; PopLiteMessageProcessor.java,
LiteSubscriptionCtlProcessor.java.
"""

from collections.abc import Iterable
from enum import IntEnum
from typing import Final

from attrs import frozen

from dledger_py.remoting.commands.pop import PopReply
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Malformed, Request

QUEUE_NAME_PREFIX: Final = "%LMQ%$"


def lite_queue_name(parent: str, name: str) -> str:
    """Return RocketMQ's full name for a lite topic, which no ordinary topic can have."""
    return f"{QUEUE_NAME_PREFIX}{parent}${name}"


def split_lite_queue_name(topic: str) -> tuple[str, str] | None:
    """Return the parent and the name of a lite topic, or None for an ordinary topic."""
    if not topic.startswith(QUEUE_NAME_PREFIX):
        return None
    parent, _, name = topic.removeprefix(QUEUE_NAME_PREFIX).partition("$")
    return parent, name


@frozen(kw_only=True)
class PopLiteMessage(Request[PopReply]):
    """Pop messages in order from the lite topics that a client subscribes to. Code 200070.

    The response has no offset lists. Each message has the properties `INNER_MULTI_DISPATCH`, the
    full name of its lite topic, and `INNER_MULTI_QUEUE_OFFSET`, its offset in that lite topic. The
    client builds the handle from that offset, with queue id 0 and first offset 0.
    """

    code = RequestCode.POP_LITE_MESSAGE
    client_id: str
    consumer_group: str
    topic: str  # the parent
    max_msg_num: Int32  # at most 32
    invisible_time: int  # ms
    poll_time: int  # ms
    born_time: int = 0  # ms, on the client's clock (used only by RocketMQ's brokers)
    attempt_id: str | None = None  # A pop reuses this id if the response was lost.
    one_queue: bool | None = None  # Extension: pop all messages from a single lite topic.
    hold_time: int | None = None  # These four extensions are the same as in `PopMessage`.
    sequence_id: int | None = None
    sequence_number: int | None = None
    unanswered: int | None = None


def lite_order_counts(counts: Iterable[int]) -> str:
    """Format `order_count_info` for a lite pop: the failed attempts of each message."""
    return ";".join(map(str, counts))


def parse_lite_order_counts(text: str | None, messages: int) -> list[int]:
    """Return the number of failed attempts for each message of a lite pop.

    RocketMQ's brokers may prefix a count with the message's offset. If the number of counts does
    not match the number of messages, all counts are 0, as in the Java client.

    **Raises** Malformed if a count is not a number.
    """
    items = text.split(";") if text else []
    try:
        counts = [int(item.rpartition(" ")[2]) for item in items]
    except ValueError as error:
        raise Malformed(f"cannot parse the attempt counts in a pop response: {error}") from error
    return counts if len(counts) == messages else [0] * messages


class SubscriptionAction(IntEnum):
    """How a request changes a client's set of lite topics."""

    PARTIAL_ADD = 0
    PARTIAL_REMOVE = 1
    COMPLETE_ADD = 2
    """Replace the whole set. Clients repeat this every 30 s to keep their subscriptions alive."""
    COMPLETE_REMOVE = 3


class OffsetType(IntEnum):
    """The meaning of `OffsetOption.value`."""

    POLICY = 0
    OFFSET = 1
    TAIL_N = 2
    """The number of messages by which to move the consumer group back."""
    TIMESTAMP = 3
    """RocketMQ ignores this type."""


POLICY_LAST, POLICY_MIN, POLICY_MAX = 0, 1, 2
"""The values of `OffsetType.POLICY`: keep the consumer group's offset, move it to the first
message, or move it past the last message.
"""


@frozen(kw_only=True)
class OffsetOption:
    """Where the consumer group continues in the lite topics that `PARTIAL_ADD` subscribes to."""

    type: OffsetType = OffsetType.POLICY
    value: int = POLICY_LAST


@frozen(kw_only=True)
class SubscriptionChange:
    """A change to one client's set of lite topics."""

    action: SubscriptionAction
    client_id: str
    group: str
    topic: str  # the parent
    lite_topic_set: tuple[str, ...] = ()
    offset_option: OffsetOption | None = None
    version: int = 0  # RocketMQ's brokers ignore this field too.


@frozen(kw_only=True)
class SubscriptionChanges:
    """The request body of `ChangeLiteSubscriptions`."""

    subscription_set: tuple[SubscriptionChange, ...] = ()


@frozen(kw_only=True)
class ChangeLiteSubscriptions(Request[None]):
    """Subscribe to or unsubscribe from lite topics. The body is a `SubscriptionChanges`. Code
    200071.

    A lite topic need not exist yet. Clients send the request to every broker group of the parent.
    """

    code = RequestCode.LITE_SUBSCRIPTION_CTL
    sequence_id: int | None = None
    """A random id for a series of requests, each of which starts after the previous one has ended.
    This field and the next are extensions, with which the broker ignores attempts that arrive late.
    """
    sequence_number: int | None = None  # It counts from 1. A retry has the same number.


@frozen(kw_only=True)
class NotifyUnsubscribeLite(Request[None]):
    """Notify a client that another client has taken over its exclusive subscription. Code 200073.

    The broker sends this one-way request on the connection that the client last used to subscribe,
    pop or wait for a notification.
    """

    code = RequestCode.NOTIFY_UNSUBSCRIBE_LITE
    lite_topic: str
    consumer_group: str
    client_id: str
