"""Parses the topic routes that `routes` fetches from name servers. This module does no I/O.

A route lists broker *groups*. Unlike the Java producer, this client writes to a group even if the
route lists no leader (broker id 0). This works because followers forward writes, and an election
usually finishes long before the next route refresh. Apache's groups differ (see `masters`).
"""

from collections.abc import Mapping

from attrs import evolve, frozen

from dledger_py.client.queues import Queue
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.queue_lists import queue_counts
from dledger_py.remoting.commands.routes import COMPACTED, FIFO, PRIORITIES
from dledger_py.remoting.commands.routes import TopicRoute as RouteBody
from dledger_py.remoting.commands.topic_permissions import PERM_READ, PERM_WRITE

LEADER_ID = 0

DEFAULT_TOPIC = "TBW102"
"""The template topic. Its route lists the brokers that create topics on first use."""

DEFAULT_TOPIC_QUEUES = 4
"""The maximum queue count of an auto-created topic, as in the Java, Go and Node clients."""


@frozen
class BrokerGroup:
    """A broker group, with member addresses keyed by broker id. The leader has id 0."""

    name: str
    members: Mapping[int, str]
    cluster: str = ""

    @property
    def leader(self) -> str | None:
        """The leader's address, if one is registered."""
        return self.members.get(LEADER_ID)

    @property
    def addresses(self) -> tuple[str, ...]:
        """The distinct member addresses in order of broker id, so the leader comes first."""
        return tuple(dict.fromkeys(address for _, address in sorted(self.members.items())))


@frozen
class TopicRoute:
    """A snapshot of a topic's brokers and queues."""

    topic: str
    groups: Mapping[str, BrokerGroup]
    write_queues: tuple[Queue, ...]
    read_queues: tuple[Queue, ...]
    key_queues: tuple[Queue, ...] = ()
    """The topic's queue list, over which message groups are distributed."""
    unwritable_brokers: frozenset[str] = frozenset()
    """The broker groups in `key_queues` that are down or closed."""
    inherited: bool = False
    """Whether the topic does not exist yet, in which case the route comes from the template."""
    has_priorities: bool | None = None
    """Whether the topic has the type PRIORITY, or None if the name server does not say."""
    is_compacted: bool = False
    is_fifo: bool = False

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of all members of all broker groups."""
        return tuple(
            dict.fromkeys(address for group in self.groups.values() for address in group.addresses)
        )


def parse_route(topic: str, body: bytes) -> TopicRoute:
    """Parse the route in a name server's response.

    **Raises** ValueError if the body is not a valid JSON route.
    """
    try:
        route_body = decode_body(RouteBody, body)
    except MalformedBody as error:
        raise ValueError(f"malformed route for topic {topic!r}: {error}") from error
    groups = {
        broker.broker_name: BrokerGroup(broker.broker_name, broker.broker_addrs, broker.cluster)
        for broker in route_body.broker_datas
        if broker.broker_addrs
    }
    queue_entries = [queues for queues in route_body.queue_datas if queues.broker_name in groups]
    queue_entries.sort(key=lambda queues: queues.broker_name)
    writable = {q.broker_name: q.write_queue_nums for q in queue_entries if q.perm & PERM_WRITE}
    readable = {q.broker_name: q.read_queue_nums for q in queue_entries if q.perm & PERM_READ}
    listed, traits = queue_counts(route_body), route_body.traits
    return TopicRoute(
        topic=topic,
        groups=groups,
        write_queues=_queues(topic, writable),
        read_queues=_queues(topic, readable),
        key_queues=_queues(topic, listed),
        unwritable_brokers=frozenset(listed.keys() - writable.keys()),
        has_priorities=None if traits is None else PRIORITIES in traits,
        is_compacted=COMPACTED in (traits or ()),
        is_fifo=FIFO in (traits or ()),
    )


def inherit(topic: str, template: TopicRoute) -> TopicRoute:
    """Derive the route that *topic* will have once it has been created from *template*."""

    def first_queues(queues: tuple[Queue, ...]) -> tuple[Queue, ...]:
        return tuple(
            Queue(topic, queue.broker, queue.queue_id)
            for queue in queues
            if queue.queue_id < DEFAULT_TOPIC_QUEUES
        )

    return evolve(
        template,
        topic=topic,
        write_queues=first_queues(template.write_queues),
        read_queues=(),
        key_queues=first_queues(template.key_queues),
        inherited=True,
    )


def _queues(topic: str, counts: Mapping[str, int]) -> tuple[Queue, ...]:
    return tuple(
        Queue(topic, broker, number) for broker, count in counts.items() for number in range(count)
    )
