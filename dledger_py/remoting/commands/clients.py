"""Requests about the consumers in a consumer group."""

from attrs import frozen

from dledger_py.remoting.commands.heartbeats import (
    SubscriptionData,
)
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request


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
