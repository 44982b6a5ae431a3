"""A heartbeat, its body and the subscriptions that it contains, and the request that ends them.

Clients encode the body in different ways, and `json_bodies` accepts all of them. Enum members
arrive as names (Java, Go, ali-ons) or ordinals (C++). Versions and tag codes arrive as numbers or
strings, and arrays may be null or missing. Tag codes are always recomputed from the tags, because
the Go and Java clients hash non-ASCII tags differently.
"""

from enum import IntEnum

from attrs import evolve, frozen

from dledger_py.remoting.commands.job_owners import JobOwner
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.message import tags_code
from dledger_py.remoting.wire.schema import Reply, Request, wire


class ConsumeType(IntEnum):
    CONSUME_ACTIVELY = 0  # pull
    CONSUME_PASSIVELY = 1  # push
    CONSUME_POP = 2


class MessageModel(IntEnum):
    BROADCASTING = 0
    CLUSTERING = 1
    LITE_SELECTIVE = 2  # Each client subscribes to lite topics of its own.


class ConsumeFromWhere(IntEnum):
    CONSUME_FROM_LAST_OFFSET = 0
    CONSUME_FROM_LAST_OFFSET_AND_FROM_MIN_WHEN_BOOT_FIRST = 1
    CONSUME_FROM_MIN_OFFSET = 2
    CONSUME_FROM_MAX_OFFSET = 3
    CONSUME_FROM_FIRST_OFFSET = 4
    CONSUME_FROM_TIMESTAMP = 5


TAG_EXPRESSION = "TAG"
SQL_EXPRESSION = "SQL92"


@frozen(kw_only=True)
class SubscriptionData:
    """A consumer group's subscription to one topic.

    Values of `sub_version` are comparable only if they come from the same client.
    """

    topic: str
    sub_string: str = "*"
    sub_version: int = 0
    tags_set: tuple[str, ...] = ()  # An empty set matches all tags.
    code_set: tuple[int, ...] = ()
    expression_type: str = TAG_EXPRESSION
    class_filter_mode: bool = False
    own_retries: str | None = None
    """Extension: the attempts and delays that the consumer has chosen, as a text for operators."""
    job_owner: JobOwner | None = None


@frozen(kw_only=True)
class ConsumerData:
    """A client's membership in one consumer group."""

    group_name: str
    consume_type: ConsumeType = ConsumeType.CONSUME_PASSIVELY
    message_model: MessageModel = MessageModel.CLUSTERING
    consume_from_where: ConsumeFromWhere = ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET
    subscription_data_set: tuple[SubscriptionData, ...] = ()
    unit_mode: bool = False
    returns_other_tags: bool | None = None
    """Extension: whether the consumer skips no message that has another consumer's tag."""
    skips_history: bool | None = None
    """Extension: whether the consumer sends `SkipHistory`."""


@frozen(kw_only=True)
class ProducerData:
    """A client's membership in one producer group."""

    group_name: str
    ignores_checks: bool | None = None
    """Extension: whether the client cannot know the outcome of any transaction."""


@frozen(kw_only=True)
class HeartbeatData:
    """The producer groups and consumer groups that a client belongs to."""

    client_id: str = wire("clientID")
    producer_data_set: tuple[ProducerData, ...] = ()
    consumer_data_set: tuple[ConsumerData, ...] = ()
    heartbeat_fingerprint: int = 0
    without_sub: bool = False


def decode_heartbeat(body: bytes) -> HeartbeatData:
    """Decode a heartbeat body and normalise its subscriptions.

    **Raises** MalformedBody if the body is invalid.
    """
    data = decode_body(HeartbeatData, body)
    consumers = tuple(
        evolve(
            consumer,
            subscription_data_set=tuple(
                map(normalise_subscription, consumer.subscription_data_set)
            ),
        )
        for consumer in data.consumer_data_set
    )
    return evolve(data, consumer_data_set=consumers)


def encode_heartbeat(data: HeartbeatData) -> bytes:
    """Encode a heartbeat body, as the Python client sends it."""
    return encode_body(data)


def normalise_subscription(subscription: SubscriptionData) -> SubscriptionData:
    """Return the subscription with an explicit expression type and recomputed tag codes."""
    return evolve(
        subscription,
        expression_type=subscription.expression_type or TAG_EXPRESSION,
        code_set=tuple(map(tags_code, subscription.tags_set)),
    )


def tag_subscription(topic: str, expression: str | None, version: int = 0) -> SubscriptionData:
    """Build a subscription from a tag expression: `*`, empty, or tags separated by `||`.

    Source: FilterAPI.buildSubscriptionData.
    """
    text = expression or "*"
    tags = () if text == "*" else tuple(tag.strip() for tag in text.split("||") if tag.strip())
    return SubscriptionData(
        topic=topic,
        sub_string=text,
        sub_version=version,
        tags_set=tags,
        code_set=tuple(map(tags_code, tags)),
    )


@frozen(kw_only=True)
class HeartbeatReply(Reply):
    """The response to a heartbeat. `supports_v2` may be omitted.

    Clients also read the broker's version from the frame of this response.
    """

    supports_v2: bool | None = wire("IS_SUPPORT_HEART_BEAT_V2", default=None)
    subscription_changed: bool | None = wire("IS_SUB_CHANGE", default=None)


@frozen(kw_only=True)
class Heartbeat(Request[HeartbeatReply]):
    """Report that a client is alive, and list the groups that it belongs to. The request body is a
    `HeartbeatData`. Code 34.
    """

    code = RequestCode.HEART_BEAT


@frozen(kw_only=True)
class UnregisterClient(Request[None]):
    """Remove a client from the given groups. Go clients do not send this request and simply
    disconnect. Code 35.
    """

    code = RequestCode.UNREGISTER_CLIENT
    client_id: str = wire("clientID")
    producer_group: str | None = None
    consumer_group: str | None = None
    only_ends_polls: bool | None = None  # Extension: the consumer keeps its leases for now.
