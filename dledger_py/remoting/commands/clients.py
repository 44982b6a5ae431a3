"""Client heartbeats, and requests about the consumers in a consumer group."""

from attrs import frozen

from dledger_py.remoting.commands.heartbeats import SubscriptionData
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Reply, Request, wire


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
    `heartbeats.HeartbeatData`. Code 34.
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


@frozen(kw_only=True)
class CheckClientConfig(Request[None]):
    """Check that the broker can serve a subscription. The request body is a
    `CheckClientRequestBody`. Code 46.

    A Java consumer sends this request at startup unless it filters by tag. If the check fails, the
    consumer does not start.
    """

    code = RequestCode.CHECK_CLIENT_CONFIG


@frozen(kw_only=True)
class CheckClientRequestBody:
    client_id: str = ""
    group: str = ""
    subscription_data: SubscriptionData | None = None


@frozen(kw_only=True)
class GetConsumerIds(Request[None]):
    """List the consumers in a consumer group. The response body is a `ConsumerIds`. Code 38.

    For an unknown group the broker returns SYSTEM_ERROR, and clients keep their current queues.
    """

    code = RequestCode.GET_CONSUMER_LIST_BY_GROUP
    consumer_group: str


WAITING_CONSUMERS_KEY = "waitingConsumers"
"""The key in a leader's statistics that says why consumers may wait, with one reason per line."""

POPS_ARE_ACTIVE_ID = "waiting-for-pop-consumers"
"""The only id in the list of a push consumer that must leave its queues to pop consumers."""


@frozen(kw_only=True)
class ConsumerIds:
    consumer_id_list: tuple[str, ...] = ()


@frozen(kw_only=True)
class NotifyConsumersChanged(Request[None]):
    """Notify a consumer that it should rebalance. The broker sends this as a one-way request. Code
    40.
    """

    code = RequestCode.NOTIFY_CONSUMER_IDS_CHANGED
    consumer_group: str
