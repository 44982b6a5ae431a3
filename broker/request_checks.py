"""Request checks that are shared by several handlers.

Each check returns the value that it looked up, or raises an error.
"""

import msgspec

from dledger_py.access.forwarding import BORN_HOST
from dledger_py.broker.errors import GroupNotFound, InvalidParameter, QueueNotFound, TopicNotFound
from dledger_py.broker.state import names
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.positions import was_unsubscribed
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.router import RequestContext
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, pack_host


def known_topic(state: ReplicatedState, name: str) -> TopicConfig:
    """Return a topic's settings. **Raises** TopicNotFound if it does not exist."""
    topic = state.topics.get(name)
    if topic is None:
        raise TopicNotFound(name)
    return topic


def known_queue(state: ReplicatedState, name: str, queue_id: int) -> TopicConfig:
    """Check that a topic has the given queue, and return the topic's settings.

    **Raises** TopicNotFound or QueueNotFound if the topic or the queue does not exist.
    """
    topic = known_topic(state, name)
    if not 0 <= queue_id < topic.queues:
        raise QueueNotFound(name, queue_id, topic.queues)
    return topic


def known_group(state: ReplicatedState, name: str) -> GroupConfig:
    """Return a consumer group's settings. **Raises** GroupNotFound if it does not exist."""
    group = state.groups.get(name)
    if group is None:
        raise GroupNotFound(name)
    return group


def check_group_name(state: ReplicatedState, name: str) -> None:
    """Check that a consumer group exists or has a valid name. **Raises** GroupNotFound if not."""
    if name not in state.groups.by_name and (error := names.group_name_error(name)) is not None:
        raise GroupNotFound(name[: names.GROUP_LENGTH_MAX], error)


def client_host(context: RequestContext) -> bytes:
    """Return the address of the client that sent a message, encoded as in a record.

    A forwarded request carries the original client's address in a header field.

    **Raises** InvalidParameter if that field is malformed.
    """
    forwarded_address = context.frame.fields.get(BORN_HOST)
    if forwarded_address is not None:
        host, _, port = forwarded_address.rpartition(":")
        try:
            return pack_host(host, int(port))
        except ValueError as error:
            raise InvalidParameter(
                f"invalid {BORN_HOST} {forwarded_address!r}: expected host:port"
            ) from error
    return context.connection.packed_remote


def destination_of(record: Record) -> str:
    """Return the topic whose permissions apply to a message.

    For a message stored in a system topic, this is the destination topic.
    """
    if names.producers_may_send(record.topic):
        return record.topic
    return props.find(record.properties, props.REAL_TOPIC) or record.topic


def check_not_unsubscribed(state: ReplicatedState, group: str, topic: str) -> None:
    """Check that a commit would not be ignored. **Raises** InvalidParameter otherwise."""
    if was_unsubscribed(state, group, topic):
        raise InvalidParameter(
            f"consumer group {group!r} was unsubscribed from topic {topic!r}; to subscribe it "
            "again, start a consumer or reset its offsets"
        )


def check_has_queue_offsets(state: Tables, group: str, topic: str) -> None:
    """**Raises** `InvalidParameter` if the group consumes the topic through its lite topics.

    An empty `topic` stands for all of the group's topics.
    """
    parent = state.groups.options(group).lite_parent
    if parent and topic in (parent, ""):
        raise InvalidParameter(
            f"lite group {group!r} has offsets in lite topics, not in the queues of {parent!r}; "
            "use getLiteGroupInfo to see them, and resetOffsetByTime to move them"
        )


def msgpack_body[T](context: RequestContext, kind: type[T]) -> T:
    """Decode a MessagePack body. **Raises** InvalidParameter if it is not a `kind`."""
    try:
        return msgspec.msgpack.decode(context.frame.body, type=kind)
    except msgspec.MsgspecError as error:
        raise InvalidParameter(f"invalid request body: {error}") from error
