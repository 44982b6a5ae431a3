"""Notifies consumers that their group has changed, so that they rebalance."""

from collections.abc import Iterable

from dledger_py.broker.clients.client_table import ConsumerGroup
from dledger_py.broker.clients.group_use import record_use
from dledger_py.broker.context import BrokerContext
from dledger_py.remoting.commands.clients import NotifyConsumersChanged
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.pop import ANY_QUEUE


def notify_consumers(broker: BrokerContext, groups: Iterable[ConsumerGroup]) -> None:
    """Notify the groups' consumers that are connected to this member, and record the change.

    The other members notify the remaining consumers.
    """
    for group in groups:
        record_use(broker, group)
        broker.tags_in_force.update((group.name,))
        for topic in group.subscriptions:
            if group.consumer_subscriptions.differ_in(topic):
                broker.held_pops.wake_unblocked(group.name, topic, ANY_QUEUE)  # To report new tags.
        settings = broker.state.groups.get(group.name)
        if group.message_model is MessageModel.BROADCASTING or (
            settings is not None and not settings.notify_consumer_ids_changed_enable
        ):
            continue
        for client in group.local_clients():
            if not client.behind_proxy:  # Proxied consumers pop from all queues.
                client.connection.request(NotifyConsumersChanged(consumer_group=group.name))
