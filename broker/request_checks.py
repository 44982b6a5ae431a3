"""Checks that several handlers share: each returns what it looked up, or raises the refusal."""

from dledger_py.access.forwarding import BORN_HOST
from dledger_py.broker.errors import InvalidParameter, QueueNotFound, TopicNotFound
from dledger_py.broker.state import names
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.router import RequestContext
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, pack_host


def known_topic(machine: ReplicatedState, name: str) -> TopicConfig:
    """The topic's settings. Raises: TopicNotFound."""
    topic = machine.topics.get(name)
    if topic is None:
        raise TopicNotFound(name)
    return topic


def known_queue(machine: ReplicatedState, name: str, queue_id: int) -> TopicConfig:
    """The settings of the topic that has this queue. Raises: TopicNotFound, QueueNotFound."""
    topic = known_topic(machine, name)
    if not 0 <= queue_id < topic.queues:
        raise QueueNotFound(name, queue_id, topic.queues)
    return topic


def client_host(context: RequestContext) -> bytes:
    """The host that a message came from, as records hold it; a forwarded request names its client.

    Raises: InvalidParameter.
    """
    forwarded = context.frame.fields.get(BORN_HOST)
    if forwarded is not None:
        host, _, port = forwarded.rpartition(":")
        try:
            return pack_host(host, int(port))
        except ValueError as error:
            raise InvalidParameter(f"{BORN_HOST} {forwarded!r} is not host:port") from error
    return context.connection.packed_remote


def destination_of(record: Record) -> str:
    """The topic whose permissions count for a message, also while it waits in a broker's topic."""
    if names.producers_may_send(record.topic):
        return record.topic
    return props.find(record.properties, props.REAL_TOPIC) or record.topic
