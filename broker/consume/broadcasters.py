"""Recognises the pulls of broadcasting consumers, which do not use their group's offsets.

A pull does not state its message model, so a consumer is recognised only after its heartbeat.
"""

from dledger_py.broker.clients.client_table import ConsumerGroup
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.resets import Reset
from dledger_py.remoting.commands.pull import PullMessage
from dledger_py.remoting.router import Connection


def is_broadcaster(group: ConsumerGroup | None, connection: Connection, client: str | None) -> bool:
    """Check whether a pull comes from one of a group's broadcasting consumers.

    `client` is the consumer's address if the pull was forwarded. Members know the addresses of each
    other's clients only behind a stable address, and otherwise serve these pulls themselves.
    """
    if group is None or not group.broadcasting_ids:
        return False
    if client is None:
        return group.consumer_id_on(connection) in group.broadcasting_ids
    return any(
        consumer.address == client and consumer.client_id in group.broadcasting_ids
        for consumer in group.clients.values()
    )


def reset_for(
    broker: BrokerContext, request: PullMessage, connection: Connection, client: str | None = None
) -> Reset | None:
    """Return a pull's pending offset reset, unless it must be left to clustering consumers."""
    reset = broker.state.resets.get(request.consumer_group, request.topic, request.queue_id)
    group = broker.client_table.consumer_group(request.consumer_group) if reset else None
    if group is not None and group.is_mixed and is_broadcaster(group, connection, client):
        return None
    return reset
