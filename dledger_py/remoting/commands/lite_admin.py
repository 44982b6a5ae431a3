"""Administrative requests about lite topics, and their response bodies.

Source: docs/internals/protocol/lite-and-priority.md; LiteManagerProcessor.java.
"""

from collections.abc import Mapping
from typing import Final

from attrs import Factory, frozen

from dledger_py.remoting.commands.statistics import QueueOffsets, QueueProgress
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Request

ALL_LITE_TOPICS: Final = -1
"""The queue id under which responses report a lite group. Its offsets are sums over all lite topics
of the parent.
"""

LIST_MAX: Final = 10_000
"""The maximum number of names in one list of a response, as in RocketMQ."""

TOP_MAX: Final = 1_000
"""The maximum length of a ranking. The broker reads one record for each entry."""


@frozen(kw_only=True)
class GetBrokerLiteInfo(Request[None]):
    """Get a broker's totals for lite topics. The response body is a `BrokerLiteInfo`. Code
    200074.
    """

    code = RequestCode.GET_BROKER_LITE_INFO


@frozen(kw_only=True)
class BrokerLiteInfo:
    """The totals of a broker group. RocketMQ's abbreviation for a lite topic is LMQ."""

    store_type: str = "default"
    max_lmq_num: int = 0
    current_lmq_num: int = 0
    lite_subscription_count: int = 0
    order_info_count: int = 0  # the (group, lite topic) pairs with unacknowledged messages
    # The next three fields are sizes of RocketMQ's internal tables. They are always 0 here.
    cq_table_size: int = 0
    offset_table_size: int = 0
    event_map_size: int = 0
    topic_meta: Mapping[str, int] = Factory(dict)  # each parent's expiration in minutes, or -1
    group_meta: Mapping[str, tuple[str, ...]] = Factory(dict)  # each parent's consumer groups


@frozen(kw_only=True)
class GetParentTopicInfo(Request[None]):
    """Get the totals of a parent topic. The response body is a `ParentTopicInfo`. Code 200075."""

    code = RequestCode.GET_PARENT_TOPIC_INFO
    topic: str


@frozen(kw_only=True)
class ParentTopicInfo:
    """The totals of one parent topic in a broker group."""

    topic: str
    ttl: int = -1  # the expiration in minutes, or -1
    groups: tuple[str, ...] = ()
    lmq_num: int = 0  # the lite topics of all parents
    lite_topic_count: int = 0
    subscription_count: int = 0  # an extension to RocketMQ


@frozen(kw_only=True)
class GetLiteTopicInfo(Request[None]):
    """Get a lite topic's offsets and subscribers. The response body is a `LiteTopicInfo`. Code
    200076.
    """

    code = RequestCode.GET_LITE_TOPIC_INFO
    parent_topic: str
    lite_topic: str


@frozen(kw_only=True)
class Subscriber:
    """A client that subscribes to a lite topic. For a wildcard group, the client id is `*`."""

    client_id: str
    group: str


@frozen(kw_only=True)
class LiteTopicInfo:
    """One lite topic in a broker group. Its offsets are 0 if the broker group does not have it."""

    parent_topic: str
    lite_topic: str
    subscriber: tuple[Subscriber, ...] = ()
    topic_offset: QueueOffsets = QueueOffsets(min_offset=0, max_offset=0)
    sharding_to_broker: bool = False  # whether this broker group stores the lite topic


@frozen(kw_only=True)
class GetLiteClientInfo(Request[None]):
    """Get the lite topics that a client subscribes to. The response body is a `LiteClientInfo`.
    Code 200077.
    """

    code = RequestCode.GET_LITE_CLIENT_INFO
    parent_topic: str
    group: str
    client_id: str
    max_count: Int32 = 1_000


@frozen(kw_only=True)
class LiteClientInfo:
    """One client's subscription in a broker group."""

    parent_topic: str
    group: str
    client_id: str
    last_access_time: int = -1  # when the subscription was last changed or renewed, in ms
    lite_topic_count: int = -1  # -1 if the client has no subscription
    lite_topic_set: tuple[str, ...] = ()  # the first `max_count` names


@frozen(kw_only=True)
class GetLiteGroupInfo(Request[None]):
    """Get a lite group's lag in one lite topic, or in the `topK` lite topics that are furthest
    behind. The response body is a `LiteGroupInfo`. Code 200078.
    """

    code = RequestCode.GET_LITE_GROUP_INFO
    group: str
    lite_topic: str | None = None
    top_k: Int32 = 0


@frozen(kw_only=True)
class LiteLag:
    """A consumer group's lag in one lite topic."""

    lite_topic: str
    lag_count: int
    earliest_unconsumed_timestamp: int = -1  # ms


@frozen(kw_only=True)
class LiteGroupInfo:
    """A lite group's lag in a broker group."""

    group: str
    parent_topic: str
    lite_topic: str | None = None
    earliest_unconsumed_timestamp: int = -1  # ms
    total_lag_count: int = 0  # -1 if the requested lite topic does not exist
    lite_topic_offset_wrapper: QueueProgress | None = None
    lag_count_top_k: tuple[LiteLag, ...] = ()  # largest lag first
    lag_timestamp_top_k: tuple[LiteLag, ...] = ()  # oldest unconsumed message first


@frozen(kw_only=True)
class TriggerLiteDispatch(Request[None]):
    """Make the waiting pops of a lite group, or of one client, search again. Code 200079."""

    code = RequestCode.TRIGGER_LITE_DISPATCH
    group: str
    client_id: str | None = None
