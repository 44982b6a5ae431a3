"""The route table, which contains the registered broker groups, their leaders and their topics.

This module does no I/O and reads no clock; callers pass the time as `now_ms`. No method awaits, so
every change is atomic with respect to other tasks.

Invariants:
- Within a broker group, each address has one id and each id has one address.
- A member can take over an id from a live member only if its `DataVersion.state_version` is at
  least as high. Brokers register with their term as the state version, so a deposed leader cannot
  reclaim id 0.
- A rejected registration changes nothing, with one exception: a registered member is removed if it
  turns out to belong to another group. (RocketMQ adds the cluster and an empty group even if it
  rejects the registration.)
- While a broker group has a live member, no other group can register with the same broker name.
  This applies only to members that identify their group (`RegistrationOrigin`). RocketMQ's brokers
  do not. An empty group gives way to one with messages (see `name_owners`).
- A topic exists as long as a registered group hosts it. By default, a topic is not removed when it
  is missing from a later registration.
- The topics that exceed a broker group's share of `TOPICS_MAX` get no route. The registration is
  still accepted, so that the group's other topics follow a change of leader.
- A partial registration results in the same routes as a full one would (`can_update`).
- A member is removed when the connection over which it registered is closed.
- Routes show a group as a single broker at its stable address only if every member has registered a
  stable address. Members without a stable address do not share their client registrations with each
  other.

See also: `remoting.commands` for the wire format, `kv` for configuration entries, and `handlers`
for requests.

Source: RocketMQ `namesrv/routeinfo/RouteInfoManager.java`.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

from attrs import define, evolve, field

from dledger_py.limits import ReachedLimits, has_room
from dledger_py.namesrv.name_owners import NameOwners, check_rivals
from dledger_py.namesrv.queue_lists import QueueLists
from dledger_py.namesrv.records import (
    MASTER_ID,
    ConnectionId,
    NameTaken,
    Registration,
    RegistrationOrigin,
    RegistrationRefused,
    RegistrationResult,
    RemovedMember,
    RoutePolicy,
)
from dledger_py.namesrv.sites import SiteTable
from dledger_py.namesrv.views import with_acting_master
from dledger_py.namesrv.write_only_names import SUFFIX
from dledger_py.remoting.commands.routes import BrokerData, QueueData, TopicRoute
from dledger_py.remoting.commands.topic_permissions import PERM_READ, PERM_WRITE
from dledger_py.remoting.commands.topics import DataVersion, TopicConfig
from dledger_py.terms import epoch_of

DEFAULT_EXPIRY_MS = 120_000
"""How long a member stays registered without contact.

Members register every 30 s, as in RocketMQ.
"""

EXPIRY_MS_MAX = 3_600_000
"""The longest expiry time that a broker may request.

The limit prevents a misconfigured broker from staying registered indefinitely after it has died.
"""

GROUPS_MAX = 4096
"""The maximum number of broker groups per name server. Real installations have a few dozen."""

TOPICS_MAX = 200_000
"""The limit on topics per name server, which the broker groups share.

For comparison, RocketMQ's name server remains usable up to about 50,000 topics.
"""

LEADERLESS_SCANS: Final = 2
"""The number of consecutive leaderless expiry scans after which routes stop showing a master.

Until then, routes still show the stable address as the master's address, because clients cache a
route for 30 s and an election is much shorter. Afterwards, routes show the stable address as a
slave's address.
"""

SYNC_MEMBER_GROUP_PREFIX = "rmq_sys_SYNC_BROKER_MEMBER_"
"""The prefix of the topics through which the members of a group find each other.

Their routes never show an acting master.
"""


@define
class _Group:
    cluster: str
    broker_name: str
    addresses: dict[int, str] = field(factory=dict)
    enable_acting_master: bool = False
    zone_name: str | None = None
    leaderless_scans: int = 0
    closed: bool | None = None
    term: int = 0

    def id_of(self, address: str) -> int | None:
        return next((id_ for id_, assigned in self.addresses.items() if assigned == address), None)

    def broker_data(self) -> BrokerData:
        return BrokerData(
            cluster=self.cluster,
            broker_name=self.broker_name,
            broker_addrs=dict(sorted(self.addresses.items())),
            enable_acting_master=self.enable_acting_master,
            zone_name=self.zone_name,
            closed=self.closed or None,
            term=self.term or None,
        )


@define
class _Member:
    """A live member. It has no broker id if another member has taken over its id."""

    broker_name: str
    last_contact_ms: int
    expiry_ms: int
    version: DataVersion
    connection: ConnectionId
    ha_server_address: str
    filter_servers: tuple[str, ...]
    origin: RegistrationOrigin | None
    stable_address: str | None
    perms_overridden: bool = False
    """Whether an operator has changed the group's permissions since this member last registered."""


_MemberKey = tuple[str, str]  # (cluster, address)


LOST_GROUPS_MAX: Final = 1_000
"""The maximum number of lost groups that are remembered. The oldest are removed first.

A group is lost if all its members have disappeared without unregistering. Lost groups are
remembered so that operators can see that they are down.
"""


@define
class RouteTable:
    """The registered broker groups and their topics. This class is not thread-safe."""

    policy: RoutePolicy = RoutePolicy()
    """The optional behaviours. The policy can be replaced at any time."""
    reached: ReachedLimits = field(factory=ReachedLimits, eq=False)
    sites: SiteTable = field(factory=SiteTable, init=False)
    owners: NameOwners = field(factory=NameOwners, init=False, eq=False)
    _groups: dict[str, _Group] = field(factory=dict, init=False)
    _topics: dict[str, dict[str, QueueData]] = field(factory=dict, init=False)
    _queue_lists: QueueLists = field(factory=QueueLists, init=False)
    _members: dict[_MemberKey, _Member] = field(factory=dict, init=False)
    _lost: dict[str, dict[str, str]] = field(factory=dict, init=False, eq=False)
    """The members that disappeared without unregistering, as group → address → cluster.

    They do not appear in any route.
    """

    # -- for brokers -----------------------------------------------------------------------------

    def register(
        self, registration: Registration, *, connection: ConnectionId, now_ms: int
    ) -> RegistrationResult:
        """Add or update a member, unless its id is held by a member with a newer data version.

        **Raises** RegistrationRefused if the broker name belongs to another group, if there are too
        many groups, or if a member whose id is not registered yet sends exactly one topic. In the
        last case, the request is an incremental update that arrived before the member's first full
        registration.
        """
        key = (registration.cluster, registration.address)
        if registration.origin is not None:
            self._check_origin(registration, registration.origin, connection)
        group = self._groups.get(registration.broker_name)
        holder = group.addresses.get(registration.broker_id) if group else None
        if group and self._is_fenced(holder, registration):
            self._release_other_ids(group, registration)
            self._members.pop(key, None)
            return RegistrationResult(accepted=False)
        self._check_admission(registration, group)
        self.sites.unregister(connection)
        self._leave_other_group(key, registration.broker_name)
        if group is None:
            self._lost.pop(registration.broker_name, None)
        group = self._groups.setdefault(
            registration.broker_name, _Group(registration.cluster, registration.broker_name)
        )
        self._release_other_ids(group, registration)
        group.enable_acting_master = bool(registration.enable_acting_master)
        group.zone_name = registration.zone_name
        if registration.origin is not None:
            group.term = max(group.term, registration.version.state_version)
        group.addresses[registration.broker_id] = registration.address
        if registration.broker_id == MASTER_ID:
            group.leaderless_scans = 0
        if registration.broker_id == MASTER_ID or group.closed is None:
            group.closed = registration.closed
        if self._provides_topics(group, registration):
            previous = self._members.get(key)
            unchanged = (
                holder == registration.address
                and previous is not None
                and previous.version == registration.version
            )
            self._store_topics(group, registration, keep_existing=unchanged)
            self._queue_lists.store(registration)
        self._members[key] = _Member(
            broker_name=registration.broker_name,
            last_contact_ms=now_ms,
            expiry_ms=_expiry_ms(registration.heartbeat_timeout_ms),
            version=registration.version,
            connection=connection,
            ha_server_address=registration.ha_server_address,
            filter_servers=registration.body.filter_server_list,
            origin=registration.origin,
            stable_address=registration.stable_address,
        )
        return self._result(group, registration, is_new=holder != registration.address)

    def can_update(self, registration: Registration, *, connection: ConnectionId) -> bool:
        """Check whether a partial registration may be passed to `register`.

        The member's previous registration must have used the same connection and id, and must still
        be in effect.
        """
        member = self._members.get((registration.cluster, registration.address))
        group = self._groups.get(registration.broker_name)
        return (
            member is not None
            and member.connection == connection
            and not member.perms_overridden
            and group is not None
            and group.addresses.get(registration.broker_id) == registration.address
        )

    def unregister(self, *, cluster: str, broker_name: str, address: str) -> RemovedMember | None:
        """Remove a member and return it, or return None if it was not registered."""
        member = self._members.pop((cluster, address), None)
        group = self._groups.get(broker_name)
        if group is not None:
            id_ = group.id_of(address)
            if id_ is not None:
                del group.addresses[id_]
            self._clean_up_group(group)
        if member is None:
            return None
        return RemovedMember(
            cluster=cluster, broker_name=broker_name, address=address, connection=member.connection
        )

    def remove_connection(self, connection: ConnectionId) -> tuple[RemovedMember, ...]:
        """Remove the members that registered over a connection that has closed."""
        self.sites.unregister(connection)
        self.owners.conflicts.pop(connection, None)
        return self._remove(lambda member: member.connection == connection)

    def remove_superseded(
        self, broker_name: str, origin: RegistrationOrigin, term: int
    ) -> tuple[RemovedMember, ...]:
        """Remove the members of a group that registered in an epoch before that of `term`."""
        if not epoch_of(term):
            return ()
        return self._remove(
            lambda member: (
                member.broker_name == broker_name
                and epoch_of(member.version.state_version) < epoch_of(term)
                and member.origin is not None
                and origin.is_same_group(member.origin)
            )
        )

    def remove_empty_rivals(
        self, broker_name: str, origin: RegistrationOrigin
    ) -> tuple[RemovedMember, ...]:
        """Remove the members without messages that belong to another group with this name."""
        return self._remove(
            lambda member: (
                member.broker_name == broker_name
                and member.origin is not None
                and member.origin.has_messages is False
                and origin.is_other_group(member.origin)
            )
        )

    def expire(self, *, now_ms: int) -> tuple[RemovedMember, ...]:
        """Remove the members whose registrations have expired."""
        for group in self._groups.values():
            group.leaderless_scans += MASTER_ID not in group.addresses
        return self._remove(lambda member: now_ms - member.last_contact_ms > member.expiry_ms)

    def refresh(self, *, cluster: str, address: str, now_ms: int) -> None:
        """Record that a member is alive, if it is registered."""
        if member := self._members.get((cluster, address)):
            member.last_contact_ms = now_ms

    def data_version(self, *, cluster: str, address: str) -> DataVersion | None:
        """Return the data version of the member's latest registration."""
        member = self._members.get((cluster, address))
        return None if member is None else member.version

    # -- for clients -----------------------------------------------------------------------------

    def topic_route(self, topic: str) -> TopicRoute | None:
        """Return a topic's queues and brokers, or None if no registered group has the topic."""
        queues = self._topics.get(topic)
        if not queues:
            return None
        brokers = [self._route_entry(self._groups[name]) for name in sorted(queues)]
        if self.policy.support_acting_master and not topic.startswith(SYNC_MEMBER_GROUP_PREFIX):
            brokers = [with_acting_master(broker, queues[broker.broker_name]) for broker in brokers]
        route = TopicRoute(
            broker_datas=tuple(brokers),
            queue_datas=tuple(queues[name] for name in sorted(queues)),
            filter_server_table=self._filter_servers(brokers),
        )
        return self._queue_lists.added_to(topic, route)

    def with_traits(self, topic: str, route: TopicRoute) -> TopicRoute:
        """Add the settings that a client must know to the route of a topic."""
        return evolve(route, traits=self._queue_lists.traits(topic, route))

    def can_have_write_only_name(self, broker_name: str) -> bool:
        """Check whether the write-only alias is unused and the followers can forward sends."""
        group = self._groups[broker_name]
        members = (
            self._members.get((group.cluster, address)) for address in group.addresses.values()
        )
        return (
            broker_name + SUFFIX not in self._groups
            and self._stable_address(group) is None
            and group.leaderless_scans < LEADERLESS_SCANS
            # RocketMQ's slaves cannot forward sends.
            and all(member and member.origin for member in members)
        )

    def broker_groups(self) -> tuple[BrokerData, ...]:
        """Return all broker groups, with the addresses of their members."""
        return tuple(self._groups[name].broker_data() for name in sorted(self._groups))

    def groups_for_clients(self) -> tuple[BrokerData, ...]:
        """Return all broker groups as they appear in routes.

        Groups with a stable address also list the addresses of their members.
        """
        return tuple(
            evolve(self._route_entry(group), member_addrs=group.broker_data().broker_addrs)
            if self._stable_address(group)
            else group.broker_data()
            for _, group in sorted(self._groups.items())
        )

    def broker_group(self, broker_name: str) -> BrokerData | None:
        group = self._groups.get(broker_name)
        return None if group is None else group.broker_data()

    def lost_groups(self) -> tuple[BrokerData, ...]:
        """Return the absent groups that others know, or that vanished without unregistering."""
        known = self._queue_lists.known_groups()
        clusters = {name: next(iter(members.values())) for name, members in self._lost.items()}
        clusters.update((name, group.cluster) for name, group in known.items())
        return tuple(
            BrokerData(
                broker_name=name,
                cluster=cluster,
                broker_addrs=dict(enumerate(sorted(self._lost.get(name, ())), 1)),
            )
            for name, cluster in sorted(clusters.items())
            if name not in self._groups and not (name in known and known[name].removed)
        )

    @property
    def has_groups(self) -> bool:
        return bool(self._groups)

    def leaderless_groups(self) -> set[str]:
        """Return the groups that have been without a leader for longer than an election takes."""
        return {name for name, g in self._groups.items() if g.leaderless_scans >= LEADERLESS_SCANS}

    def removed_groups(self) -> set[str]:
        """Return the removed groups without a leader. A member that was down may have returned."""
        removed = (name for name, g in self._queue_lists.known_groups().items() if g.removed)
        return {name for name in removed if self.leader_connection(name) is None}

    def can_be_closed(self, broker_name: str) -> bool:
        """Check whether a registered group records in its log that it is closed."""
        return broker_name in self._groups and self._groups[broker_name].closed is not None

    def leader_connection(self, broker_name: str) -> ConnectionId | None:
        """Return the connection over which a group's leader has registered."""
        group = self._groups.get(broker_name)
        member = group and self._members.get((group.cluster, group.addresses.get(MASTER_ID, "")))
        return member.connection if member else None

    def topics(self) -> tuple[str, ...]:
        return tuple(self._topics)

    def topics_of_cluster(self, cluster: str) -> tuple[str, ...]:
        names = {group.broker_name for group in self._groups.values() if group.cluster == cluster}
        return tuple(
            topic for topic, queues in self._topics.items() if not names.isdisjoint(queues)
        )

    def topics_with_flags(self, matches: Callable[[int], bool]) -> tuple[str, ...]:
        """Return the topics whose `topicSysFlag` satisfies `matches`.

        The flag is taken from the first broker group that registered the topic.
        """
        return tuple(
            topic
            for topic, queues in self._topics.items()
            if matches(next(iter(queues.values())).topic_sys_flag)
        )

    def system_topics(self) -> tuple[tuple[str, ...], str | None]:
        """Return the system topics, and the address of a broker that can list additional ones.

        The name server knows only the system topics that are named after clusters and broker
        groups.
        """
        names = dict.fromkeys(group.cluster for group in self._groups.values())
        names.update(dict.fromkeys(sorted(self._groups)))
        addresses = (
            self._stable_address(group) or address
            for group in self._groups.values()
            for address in group.addresses.values()
        )
        return tuple(names), next(addresses, None)

    @property
    def member_count(self) -> int:
        return len(self._members)

    @property
    def topic_count(self) -> int:
        return len(self._topics)

    # -- for operators ---------------------------------------------------------------------------

    def wipe_write_perm(self, broker_name: str) -> int:
        """Make every topic of a broker group read-only, and return the number of topics.

        The change lasts until the group registers with a different data version.
        """
        return self._set_perms(broker_name, lambda perm: perm & ~PERM_WRITE)

    def add_write_perm(self, broker_name: str) -> int:
        """Make every topic of a broker group readable and writable, and return the topic count."""
        return self._set_perms(broker_name, lambda perm: PERM_READ | PERM_WRITE)

    def delete_topic(self, topic: str, *, cluster: str | None = None) -> None:
        """Remove a topic from all broker groups, or only from those in `cluster`."""
        for group in self._groups.values():
            if cluster in (None, group.cluster):
                self._drop_queues(topic, group.broker_name)

    def register_topic(self, topic: str, queues: Iterable[QueueData]) -> None:
        """Add queues to a topic, ignoring the queues of unknown broker groups."""
        queues_by_group = {
            queue.broker_name: queue for queue in queues if queue.broker_name in self._groups
        }
        if queues_by_group:
            if topic not in self._topics and len(self._topics) >= TOPICS_MAX:
                raise RegistrationRefused(f"too many topics (the limit is {TOPICS_MAX})")
            self._topics.setdefault(topic, {}).update(queues_by_group)

    # -- registration, step by step --------------------------------------------------------------

    def _check_origin(
        self, registration: Registration, origin: RegistrationOrigin, connection: ConnectionId
    ) -> None:
        """Reject a broker whose name belongs to another broker group.

        An earlier registration from the same address is ignored, because the process that sent it
        cannot still be running.
        """
        name, own_address = registration.broker_name, registration.address
        others = {
            address: member.origin
            for (_, address), member in self._members.items()
            if member.broker_name == name and address != own_address and member.origin is not None
        }
        group = self._groups.get(name)
        holder = group.addresses.get(registration.broker_id) if group else None
        try:
            check_rivals(registration, origin, others, holder)
        except NameTaken:
            previous = self._members.get((registration.cluster, own_address))
            if previous is not None and previous.connection == connection:
                # The broker had registered before it learned its data directory ids.
                self.unregister(cluster=registration.cluster, broker_name=name, address=own_address)
            raise

    def _is_fenced(self, holder: str | None, registration: Registration) -> bool:
        """Check whether the id belongs to another live member with a higher state version."""
        if holder is None or holder == registration.address:
            return False
        incumbent = next(
            (
                member
                for (_, address), member in self._members.items()
                if address == holder and member.broker_name == registration.broker_name
            ),
            None,
        )
        offered_version = registration.version.state_version
        return incumbent is not None and incumbent.version.state_version > offered_version

    def _check_admission(self, registration: Registration, group: _Group | None) -> None:
        id_is_registered = group is not None and registration.broker_id in group.addresses
        if not id_is_registered and len(registration.topics) == 1:
            raise RegistrationRefused("register broker failed")  # The remark is RocketMQ's.
        if group is None and len(self._groups) >= GROUPS_MAX:
            raise RegistrationRefused(f"too many broker groups (the limit is {GROUPS_MAX})")

    def _within_share(self, name: str, configs: Collection[TopicConfig]) -> Iterable[TopicConfig]:
        """Return the topics that have a route, and the new ones that fit into the group's share."""
        total = len(self._topics)
        if total + len(configs) <= TOPICS_MAX:
            return configs
        used = sum(name in queues for queues in self._topics.values())
        admitted = []
        for config in configs:
            if config.topic_name in self._topics:
                admitted.append(config)
            elif has_room(TOPICS_MAX, total=total, used=used):
                admitted.append(config)
                total, used = total + 1, used + 1
        if len(admitted) < len(configs):
            self.reached.record("route_topics", f"broker group {name}")
        return admitted

    def _leave_other_group(self, key: _MemberKey, broker_name: str) -> None:
        """Remove a renamed broker from its old group."""
        member = self._members.get(key)
        if member is not None and member.broker_name != broker_name:
            cluster, address = key
            self.unregister(cluster=cluster, broker_name=member.broker_name, address=address)

    @staticmethod
    def _release_other_ids(group: _Group, registration: Registration) -> None:
        """Release the previous id of a member that has changed its role but kept its address."""
        for id_, address in list(group.addresses.items()):
            if address == registration.address and id_ != registration.broker_id:
                del group.addresses[id_]

    @staticmethod
    def _provides_topics(group: _Group, registration: Registration) -> bool:
        """Check whether this registration determines the group's topics.

        This is true for the master. It is also true for the slave with the lowest id, if that slave
        supports acting masters.
        """
        if registration.broker_id == MASTER_ID:
            return True
        return registration.enable_acting_master is not None and registration.broker_id == min(
            group.addresses
        )

    def _store_topics(
        self, group: _Group, registration: Registration, *, keep_existing: bool
    ) -> None:
        name = group.broker_name
        is_acting_master = registration.broker_id != MASTER_ID and group.enable_acting_master
        if self.policy.delete_topic_with_broker_registration:
            registered_topics = {topic.topic_name for topic in registration.topics}
            changed = registration.body.changed_topics
            for topic in [
                candidate
                for candidate in (self._topics if changed is None else changed)
                if candidate not in registered_topics
            ]:
                self._drop_queues(topic, name)
        for config in self._within_share(name, registration.topics):
            queues = self._topics.setdefault(config.topic_name, {})
            if keep_existing and name in queues:
                continue
            data = _queue_data(name, config)
            queues[name] = evolve(data, perm=data.perm & ~PERM_WRITE) if is_acting_master else data

    def _result(
        self, group: _Group, registration: Registration, *, is_new: bool
    ) -> RegistrationResult:
        master = group.addresses.get(MASTER_ID)
        member = None if master is None else self._members.get((registration.cluster, master))
        if registration.broker_id == MASTER_ID or member is None:
            return RegistrationResult(is_new=is_new)
        return RegistrationResult(
            is_new=is_new,
            master_address=master,
            ha_server_address=member.ha_server_address,
        )

    # -- removal ---------------------------------------------------------------------------------

    def _remove(self, should_remove: Callable[[_Member], bool]) -> tuple[RemovedMember, ...]:
        keys = [
            (cluster, member.broker_name, address)
            for (cluster, address), member in self._members.items()
            if should_remove(member)
        ]
        removed = [self.unregister(cluster=c, broker_name=b, address=a) for c, b, a in keys]
        for cluster, broker_name, address in keys:
            self._lost.setdefault(broker_name, {})[address] = cluster
        while len(self._lost) > LOST_GROUPS_MAX:
            del self._lost[next(iter(self._lost))]
        return tuple(entry for entry in removed if entry is not None)

    def _clean_up_group(self, group: _Group) -> None:
        if not group.addresses:
            del self._groups[group.broker_name]
            self._queue_lists.drop_group(group.broker_name)
            for topic in [t for t, queues in self._topics.items() if group.broker_name in queues]:
                self._drop_queues(topic, group.broker_name)
        elif group.enable_acting_master and MASTER_ID not in group.addresses:
            self.wipe_write_perm(group.broker_name)

    def _drop_queues(self, topic: str, broker_name: str) -> None:
        queues = self._topics.get(topic)
        if queues is None:
            return
        queues.pop(broker_name, None)
        self._queue_lists.drop_topic(topic, broker_name)
        if not queues:
            del self._topics[topic]

    # -- helpers ---------------------------------------------------------------------------------

    def _route_entry(self, group: _Group) -> BrokerData:
        """Return the broker group as it appears in routes."""
        stable_address = self._stable_address(group)
        if stable_address is None:
            return group.broker_data()
        shown_id = MASTER_ID if group.leaderless_scans < LEADERLESS_SCANS else MASTER_ID + 1
        return evolve(group.broker_data(), broker_addrs={shown_id: stable_address})

    def _stable_address(self, group: _Group) -> str | None:
        """Return the group's stable address. If members disagree, the lowest broker id wins."""
        members = (
            self._members.get((group.cluster, address))
            for _, address in sorted(group.addresses.items())
        )
        addresses = [member.stable_address if member else None for member in members]
        return addresses[0] if addresses and all(addresses) else None

    def _set_perms(self, broker_name: str, change: Callable[[int], int]) -> int:
        for member in self._members.values():
            member.perms_overridden |= member.broker_name == broker_name
        changed = 0
        for queues in self._topics.values():
            if broker_name in queues:
                queues[broker_name] = evolve(
                    queues[broker_name], perm=change(queues[broker_name].perm)
                )
                changed += 1
        return changed

    def _filter_servers(self, brokers: Iterable[BrokerData]) -> dict[str, tuple[str, ...]]:
        servers = {}
        for broker in brokers:
            for address in broker.broker_addrs.values():
                member = self._members.get((broker.cluster, address))
                if member is not None and member.filter_servers:
                    servers[address] = member.filter_servers
        return servers


def _queue_data(broker_name: str, config: TopicConfig) -> QueueData:
    return QueueData(
        broker_name=broker_name,
        read_queue_nums=config.read_queue_nums,
        write_queue_nums=config.write_queue_nums,
        perm=config.perm,
        topic_sys_flag=config.topic_sys_flag,
    )


def _expiry_ms(requested_ms: int | None) -> int:
    if requested_ms is None or requested_ms <= 0:
        return DEFAULT_EXPIRY_MS
    return min(requested_ms, EXPIRY_MS_MAX)
