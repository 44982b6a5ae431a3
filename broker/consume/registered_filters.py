"""Finds the filter for a pull that does not carry its own subscription."""

from dledger_py.broker.clients.client_table import ClientTable
from dledger_py.broker.consume_checks import MessageFilter, filter_of, is_by_tag
from dledger_py.broker.errors import (
    ExpressionUnreadable,
    FilterMissing,
    NotPermitted,
    SubscriptionMissing,
    SubscriptionOutdated,
)
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.pull import PullMessage


def registered_filter(
    clients: ClientTable, request: PullMessage, settings: GroupConfig | None
) -> MessageFilter:
    """Return the filter that the consumer group registered in its heartbeats."""
    group = clients.subscriber(request.consumer_group)
    if group is None:
        raise SubscriptionMissing(request.consumer_group, request.topic)
    if (
        group.message_model is MessageModel.BROADCASTING
        and settings is not None
        and not settings.consume_broadcast_enable
    ):
        raise NotPermitted(
            f"broadcast consumption is disabled for consumer group {request.consumer_group}"
        )
    subscription = group.subscriptions.get(request.topic)
    if subscription is None:
        raise SubscriptionMissing(request.consumer_group, request.topic)
    if subscription.sub_version < request.sub_version:
        # Java consumers increase the subscription version at each rebalance, and sometimes do
        # not report the new version until the next heartbeat, 20 s later. RocketMQ rejects
        # their pulls in the meantime. Clients also filter by tag themselves, so it is safe to
        # send them all messages. Only the broker evaluates SQL92 expressions, so SQL92
        # subscriptions must be up to date.
        if not is_by_tag(subscription.expression_type):
            raise SubscriptionOutdated(request.consumer_group, request.topic)
        return None
    try:
        return filter_of(subscription.expression_type, subscription.sub_string)
    except ExpressionUnreadable as error:
        raise FilterMissing(request.consumer_group, request.topic, error.remark) from error
