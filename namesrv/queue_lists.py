"""Combines the queue lists that broker groups register. This module does no I/O.

Each group's log records the other groups' topics, and its leader registers them. The name server
therefore needs no memory of its own to keep an absent group in a topic's list.

Invariants: A group that has registered a topic decides its own entry. For any other group, the
topic's host with the newest version of that group decides.

See also: `remoting.commands.queue_lists` defines the list.
"""

from collections.abc import Mapping

from attrs import define, field

from dledger_py.namesrv.records import Registration
from dledger_py.remoting.commands.queue_lists import is_ordered
from dledger_py.remoting.commands.registrations import KnownGroup, TopicPlacement
from dledger_py.remoting.commands.routes import QueueData
from dledger_py.remoting.commands.topics import PERM_WRITE


@define
class _Knowledge:
    """What one broker group has registered."""

    groups: Mapping[str, KnownGroup] = field(factory=dict)
    placements: dict[str, TopicPlacement] = field(factory=dict)
    ordered: set[str] = field(factory=set)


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

    def drop_group(self, broker_name: str) -> None:
        self._by_group.pop(broker_name, None)

    def drop_topic(self, topic: str, broker_name: str) -> None:
        if knowledge := self._by_group.get(broker_name):
            knowledge.placements.pop(topic, None)
            knowledge.ordered.discard(topic)

    def known_groups(self) -> dict[str, KnownGroup]:
        """Return the newest record of each broker group that another group knows."""
        records = (item for known in self._by_group.values() for item in known.groups.items())
        return dict(sorted(records, key=lambda item: item[1].version))

    def is_ordered(self, topic: str) -> bool:
        return any(topic in knowledge.ordered for knowledge in self._by_group.values())

    def counts(self, topic: str, registered: Mapping[str, QueueData]) -> dict[str, int]:
        """Return a topic's queue list, or an empty one if no other broker group has the topic."""
        hosts = {name: self._by_group[name] for name in registered if name in self._by_group}
        placements = [host.placements[topic] for host in hosts.values() if topic in host.placements]
        if not placements:
            return {}
        absent = {name for placement in placements for name in placement.queues} - registered.keys()
        counts = {name: self._count_of_absent(topic, name, hosts) for name in absent}
        for name, data in registered.items():
            # A closed group's route is read-only, but its keys stay.
            own = hosts[name].placements.get(topic) if name in hosts else None
            in_route = data.write_queue_nums if data.perm & PERM_WRITE else 0
            counts[name] = own.queues.get(name, 0) if own else in_route
        return {name: count for name, count in counts.items() if count}

    def _count_of_absent(self, topic: str, name: str, hosts: Mapping[str, _Knowledge]) -> int:
        if name not in (known := self.known_groups()) or known[name].removed:
            return 0
        newest = (-1, 0)
        for host in hosts.values():
            placement = host.placements.get(topic, TopicPlacement())
            count = placement.queues.get(name, 0)
            if name in placement.planned:
                return count
            if name in host.groups:
                newest = max(newest, (host.groups[name].version, count))
        return newest[1]
