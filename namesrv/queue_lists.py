"""Combines the queue lists that broker groups register. This module does no I/O.

Each group's log records the other groups' topics, and its leader registers them. The name server
therefore needs no memory of its own to keep an absent group in a topic's list.

Invariants: A group that has registered a topic decides its own entry. For any other group, the
topic's host with the newest version of that group decides.

See also: `remoting.commands.queue_lists` defines the list.
"""

from collections.abc import Mapping, Sequence

from attrs import define, evolve, field

from dledger_py.namesrv.records import Registration
from dledger_py.remoting.commands.attribute_names import CLEANUP_POLICY, MESSAGE_TYPE
from dledger_py.remoting.commands.queue_lists import format_queue_list, is_ordered
from dledger_py.remoting.commands.registrations import KnownGroup, TopicPlacement
from dledger_py.remoting.commands.retention_rules import COMPACTION
from dledger_py.remoting.commands.routes import COMPACTED, FIFO, PRIORITIES, QueueData, TopicRoute
from dledger_py.remoting.commands.topic_permissions import PERM_WRITE

_TRAITS = {
    (MESSAGE_TYPE, "PRIORITY"): PRIORITIES,
    (MESSAGE_TYPE, "FIFO"): FIFO,
    (CLEANUP_POLICY, COMPACTION): COMPACTED,
}


@define
class _Knowledge:
    """What one broker group has registered."""

    groups: Mapping[str, KnownGroup] = field(factory=dict)
    placements: dict[str, TopicPlacement] = field(factory=dict)
    ordered: set[str] = field(factory=set)
    traits: dict[str, list[str]] = field(factory=dict)


@define
class QueueLists:
    """The registered placements. Apache's brokers and earlier releases register none."""

    _by_group: dict[str, _Knowledge] = field(factory=dict)

    def store(self, registration: Registration) -> None:
        """Store the placements in a leader's registration."""
        body = registration.body
        if body.known_groups is None:
            self.drop_group(registration.broker_name)
            return
        knowledge = self._by_group.setdefault(registration.broker_name, _Knowledge())
        knowledge.groups = body.known_groups
        for config in registration.topics:
            topic = config.topic_name
            self.drop_topic(topic, registration.broker_name)
            if placement := (body.placements or {}).get(topic):
                knowledge.placements[topic] = placement
            if is_ordered(config):
                knowledge.ordered.add(topic)
            if traits := [_TRAITS[item] for item in config.attributes.items() if item in _TRAITS]:
                knowledge.traits[topic] = traits

    def drop_group(self, broker_name: str) -> None:
        self._by_group.pop(broker_name, None)

    def drop_topic(self, topic: str, broker_name: str) -> None:
        if knowledge := self._by_group.get(broker_name):
            knowledge.placements.pop(topic, None)
            knowledge.ordered.discard(topic)
            knowledge.traits.pop(topic, None)

    def traits(self, topic: str, route: TopicRoute) -> tuple[str, ...] | None:
        """Return the traits that any host of a topic has registered, or None if one is unknown."""
        names = {data.broker_name for data in route.queue_datas}
        if not names <= self._by_group.keys():
            return None
        found = {trait for name in names for trait in self._by_group[name].traits.get(topic, ())}
        return tuple(sorted(found))

    def known_groups(self) -> dict[str, KnownGroup]:
        """Return the newest record of each broker group that another group knows."""
        records = (item for known in self._by_group.values() for item in known.groups.items())
        return dict(sorted(records, key=lambda item: item[1].version))

    def added_to(self, topic: str, route: TopicRoute) -> TopicRoute:
        """Add the queue list to a route, unless the topic's hosts know no other broker group."""
        registered = {data.broker_name: data for data in route.queue_datas}
        hosts = [self._by_group[name] for name in registered if name in self._by_group]
        if not any(host.groups for host in hosts):
            return route
        placements = [host.placements[topic] for host in hosts if topic in host.placements]
        if topic.startswith("%RETRY%") or not all(entry.queues for entry in placements):
            return route  # Groups do not report retry and system topics, so any may have one.
        counts = {name: self._own_count(topic, data) for name, data in registered.items()}
        for name in {name for entry in placements for name in entry.queues} - counts.keys():
            if (count := self._count_of_absent(topic, name, hosts)) is not None:
                counts[name] = count
        with_keys = {name: count for name, count in counts.items() if count}
        needs_conf = len(with_keys) > 1 and any(topic in host.ordered for host in hosts)
        return evolve(
            route,
            queue_list=format_queue_list(counts),
            order_topic_conf=format_queue_list(with_keys) if needs_conf else None,
        )

    def _own_count(self, topic: str, data: QueueData) -> int:
        """Return a registered group's entry. A closed group is read-only, but keeps its keys."""
        knowledge = self._by_group.get(data.broker_name)
        if knowledge and (placement := knowledge.placements.get(topic)):
            return placement.queues.get(data.broker_name, 0)
        return data.write_queue_nums if data.perm & PERM_WRITE else 0

    def _count_of_absent(self, topic: str, name: str, hosts: Sequence[_Knowledge]) -> int | None:
        """Return an absent group's entry, or None if it has been removed or lacks the topic."""
        if name not in (known := self.known_groups()) or known[name].removed:
            return None
        for host in hosts:
            if (placement := host.placements.get(topic)) and name in placement.planned:
                return placement.queues.get(name)
        newest = max(
            hosts, key=lambda host: host.groups[name].version if name in host.groups else 0
        )
        return newest.placements.get(topic, TopicPlacement()).queues.get(name)
