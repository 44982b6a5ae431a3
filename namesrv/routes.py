"""The route table: the registered broker groups, their leaders, and their topics.

Pure: no clock, no I/O; callers pass the time as `now_ms`. One task changes it, between two awaits.

Invariants:
- Within a group an address has one id and an id has one address.
- A member takes an id from a live member only with a `DataVersion.state_version` at least as high.
  Brokers register with state_version = term, so a deposed leader cannot take id 0 back.
- A refused registration changes nothing, except that a member that turns out to be of another group
  is removed. (RocketMQ adds the cluster and an empty group first.)
- A name belongs to the group that has a live member of that name, if members say which group they
  are of (`RegistrationOrigin`); RocketMQ's brokers do not.
- A topic exists as long as a registered group has it; a topic that is missing from a later
  registration stays.
- A partial registration leaves the same routes as a complete one would (`can_update`).
- A member is removed when the connection closes that registered it.
- Clients see a group as one broker at its stable address only if all its members have registered
  one, because only those members share their clients with each other.

See also: bytes (`remoting.commands`), configuration entries (`kv`), requests (`handlers`).

Source: RocketMQ `namesrv/routeinfo/RouteInfoManager.java`.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from attrs import define, evolve, field

from dledger_py.namesrv.records import (
    MASTER_ID,
    ConnectionId,
    Registered,
    Registration,
    RegistrationOrigin,
    RegistrationRefused,
    RemovedMember,
    RoutePolicy,
    RouteStatistics,
)
from dledger_py.namesrv.views import with_acting_master
from dledger_py.namesrv.write_only_names import SUFFIX
from dledger_py.remoting.commands.routes import BrokerData, QueueData, TopicRoute
from dledger_py.remoting.commands.topics import PERM_READ, PERM_WRITE, DataVersion, TopicConfig

DEFAULT_EXPIRY_MS = 120_000
"""A member that is silent for so long is removed; brokers register every 30 s (as in RocketMQ)."""

MAX_EXPIRY_MS = 3_600_000
"""The longest time that a registration may ask for; a mistake must not keep a dead member."""

GROUPS_MAX = 4096
"""Broker groups of one name server; real installations have tens."""

TOPICS_MAX = 200_000
"""Topics of one name server; RocketMQ's stays usable to some 50,000."""

LEADERLESS_SCANS: Final = 2
"""A stable address stays the master's address during an election, because clients keep a route for
30 s. It becomes a slave's once this many calls of `expire` in a row have found no leader."""

SYNC_MEMBER_GROUP_PREFIX = "rmq_sys_SYNC_BROKER_MEMBER_"
"""Topics by which the members of a group find each other: shown without acting masters."""


@define
class _Group:
    cluster: str
    broker_name: str
    addresses: dict[int, str] = field(factory=dict)
    enable_acting_master: bool = False
    zone_name: str | None = None
    leaderless_scans: int = 0

    def id_of(self, address: str) -> int | None:
        return next((id_ for id_, held in self.addresses.items() if held == address), None)

    def shown(self) -> BrokerData:
        return BrokerData(
            cluster=self.cluster,
            broker_name=self.broker_name,
            broker_addrs=dict(sorted(self.addresses.items())),
            enable_acting_master=self.enable_acting_master,
            zone_name=self.zone_name,
        )


@define
class _Member:
    """A live address. It has no id if another member has taken that."""

    broker_name: str
    heard_ms: int
    expiry_ms: int
    version: DataVersion
    connection: ConnectionId
    ha_server_address: str
    filter_servers: tuple[str, ...]
    origin: RegistrationOrigin | None
    stable_address: str | None
    perms_overridden: bool = False
    """Whether an operator has changed the permissions of its group since it last registered."""


_MemberKey = tuple[str, str]  # (cluster, address)


LOST_GROUPS_MAX: Final = 1_000
"""Kept to show operators that a whole group is down; the oldest are removed first."""


@define
class RouteTable:
    """The table. Not thread-safe."""

    policy: RoutePolicy = RoutePolicy()
    """May be replaced at any time; later calls use it."""
    _groups: dict[str, _Group] = field(factory=dict, init=False)
    _topics: dict[str, dict[str, QueueData]] = field(factory=dict, init=False)
    _members: dict[_MemberKey, _Member] = field(factory=dict, init=False)
    _lost: dict[str, dict[str, str]] = field(factory=dict, init=False, eq=False)
    """Group → address → cluster, of members that did not unregister; they are in no route."""

    # -- for brokers -----------------------------------------------------------------------------

    def register(
        self, registration: Registration, *, connection: ConnectionId, now_ms: int
    ) -> Registered:
        """Add or update a member, or ignore it because a newer registration holds the id.

        **Raises** RegistrationRefused if the name belongs to another group, if a table is full, or
        if an id that is not registered sends exactly one topic: an update that overtook its first
        full registration.
        """
        key = (registration.cluster, registration.address)
        if registration.origin is not None:
            self._check_origin(registration, registration.origin, connection)
        group = self._groups.get(registration.broker_name)
        holder = group.addresses.get(registration.broker_id) if group else None
        if group and self._is_fenced(holder, registration):
            self._release_other_ids(group, registration)
            self._members.pop(key, None)
            return Registered(accepted=False)
        self._check_admission(registration, group)
        self._leave_other_group(key, registration.broker_name)
        if group is None:
            self._lost.pop(registration.broker_name, None)
        group = self._groups.setdefault(
            registration.broker_name, _Group(registration.cluster, registration.broker_name)
        )
        self._release_other_ids(group, registration)
        group.enable_acting_master = bool(registration.enable_acting_master)
        group.zone_name = registration.zone_name
        group.addresses[registration.broker_id] = registration.address
        if registration.broker_id == MASTER_ID:
            group.leaderless_scans = 0
        if self._brings_topics(group, registration):
            known = self._members.get(key)
            unchanged = (
                holder == registration.address
                and known is not None
                and known.version == registration.version
            )
            self._take_topics(group, registration, keep_known=unchanged)
        self._members[key] = _Member(
            broker_name=registration.broker_name,
            heard_ms=now_ms,
            expiry_ms=_expiry_ms(registration.heartbeat_timeout_ms),
            version=registration.version,
            connection=connection,
            ha_server_address=registration.ha_server_address,
            filter_servers=registration.body.filter_server_list,
            origin=registration.origin,
            stable_address=registration.stable_address,
        )
        return self._answer(group, registration, is_new=holder != registration.address)

    def can_update(self, registration: Registration, *, connection: ConnectionId) -> bool:
        """Whether a partial registration may be passed to `register`: the member's last one came
        over this connection and had the same id, and the table still has what it brought."""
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
        """Remove a member; None if it was not registered."""
        member = self._members.pop((cluster, address), None)
        group = self._groups.get(broker_name)
        if group is not None:
            id_ = group.id_of(address)
            if id_ is not None:
                del group.addresses[id_]
            self._tidy_group(group)
        if member is None:
            return None
        return RemovedMember(
            cluster=cluster, broker_name=broker_name, address=address, connection=member.connection
        )

    def remove_connection(self, connection: ConnectionId) -> tuple[RemovedMember, ...]:
        """Remove the members that registered through a closed connection."""
        return self._remove(lambda member: member.connection == connection)

    def expire(self, *, now_ms: int) -> tuple[RemovedMember, ...]:
        """Remove members that were silent for too long."""
        for group in self._groups.values():
            group.leaderless_scans += MASTER_ID not in group.addresses
        return self._remove(lambda member: now_ms - member.heard_ms > member.expiry_ms)

    def refresh(self, *, cluster: str, address: str, now_ms: int) -> bool:
        """Note that a member is alive; False if it is not registered."""
        member = self._members.get((cluster, address))
        if member is None:
            return False
        member.heard_ms = now_ms
        return True

    def data_version(self, *, cluster: str, address: str) -> DataVersion | None:
        """The data version of the member's last registration."""
        member = self._members.get((cluster, address))
        return None if member is None else member.version

    # -- for clients -----------------------------------------------------------------------------

    def topic_route(self, topic: str) -> TopicRoute | None:
        """Queues and brokers of a topic; None if no registered group has it."""
        queues = self._topics.get(topic)
        if not queues:
            return None
        brokers = [
            self._routed(self._groups[name]) for name in sorted(queues) if name in self._groups
        ]
        if not brokers:
            return None
        if self.policy.support_acting_master and not topic.startswith(SYNC_MEMBER_GROUP_PREFIX):
            brokers = [with_acting_master(broker, queues[broker.broker_name]) for broker in brokers]
        return TopicRoute(
            broker_datas=tuple(brokers),
            queue_datas=tuple(queues[name] for name in sorted(queues)),
            filter_server_table=self._filter_servers(brokers),
        )

    def can_have_write_only_name(self, broker_name: str) -> bool:
        """Whether the name is free, and the group's followers can forward sends to a leader."""
        group = self._groups[broker_name]
        members = (self._members.get((group.cluster, a)) for a in group.addresses.values())
        return (
            broker_name + SUFFIX not in self._groups
            and self._stable_address(group) is None
            and group.leaderless_scans < LEADERLESS_SCANS
            and all(member and member.origin for member in members)  # RocketMQ's slaves cannot
        )

    def broker_groups(self) -> tuple[BrokerData, ...]:
        """All groups, with the addresses of their members."""
        return tuple(self._groups[name].shown() for name in sorted(self._groups))

    def groups_for_clients(self) -> tuple[BrokerData, ...]:
        """All groups as routes show them, with the members that a stable address stands for."""
        return tuple(
            evolve(self._routed(group), member_addrs=group.shown().broker_addrs)
            if self._stable_address(group)
            else group.shown()
            for _, group in sorted(self._groups.items())
        )

    def broker_group(self, broker_name: str) -> BrokerData | None:
        group = self._groups.get(broker_name)
        return None if group is None else group.shown()

    def lost_groups(self) -> tuple[BrokerData, ...]:
        """Groups whose members have all disappeared without unregistering."""
        return tuple(
            BrokerData(
                broker_name=name,
                cluster=next(iter(clusters.values())),
                broker_addrs=dict(enumerate(sorted(clusters), 1)),
            )
            for name, clusters in sorted(self._lost.items())
            if name not in self._groups
        )

    def topics(self) -> tuple[str, ...]:
        return tuple(self._topics)

    def topics_of_cluster(self, cluster: str) -> tuple[str, ...]:
        names = {group.broker_name for group in self._groups.values() if group.cluster == cluster}
        return tuple(
            topic for topic, queues in self._topics.items() if not names.isdisjoint(queues)
        )

    def marked_topics(self, wanted: Callable[[int], bool]) -> tuple[str, ...]:
        """Topics with a wanted `topicSysFlag`; the first group that registered a topic decides."""
        return tuple(
            topic
            for topic, queues in self._topics.items()
            if wanted(next(iter(queues.values())).topic_sys_flag)
        )

    def system_topics(self) -> tuple[tuple[str, ...], str | None]:
        """Cluster and broker names, which are topics; and a broker that knows the others."""
        names = dict.fromkeys(group.cluster for group in self._groups.values())
        names.update(dict.fromkeys(sorted(self._groups)))
        addresses = (
            self._stable_address(group) or address
            for group in self._groups.values()
            for address in group.addresses.values()
        )
        return tuple(names), next(addresses, None)

    def statistics(self) -> RouteStatistics:
        return RouteStatistics(
            clusters=len({group.cluster for group in self._groups.values()}),
            groups=len(self._groups),
            members=len(self._members),
            topics=len(self._topics),
        )

    # -- for operators ---------------------------------------------------------------------------

    def wipe_write_perm(self, broker_name: str) -> int:
        """Make every topic of a group read-only. Returns the number of topics.

        It lasts until the group registers with another data version.
        """
        return self._set_perms(broker_name, lambda perm: perm & ~PERM_WRITE)

    def add_write_perm(self, broker_name: str) -> int:
        """Make every topic of a group readable and writable. Returns the number of topics."""
        return self._set_perms(broker_name, lambda perm: PERM_READ | PERM_WRITE)

    def delete_topic(self, topic: str, *, cluster: str | None = None) -> None:
        """Remove a topic from all groups, or from those of one cluster."""
        if cluster is None:
            self._topics.pop(topic, None)
            return
        names = [group.broker_name for group in self._groups.values() if group.cluster == cluster]
        for name in names:
            self._drop_queues(topic, name)

    def register_topic(self, topic: str, queues: Iterable[QueueData]) -> None:
        """Add queues of a topic; queues of unknown groups are ignored."""
        known = {queue.broker_name: queue for queue in queues if queue.broker_name in self._groups}
        if known:
            self._check_topics_max([topic])
            self._topics.setdefault(topic, {}).update(known)

    # -- registration, step by step --------------------------------------------------------------

    def _check_origin(
        self, registration: Registration, origin: RegistrationOrigin, connection: ConnectionId
    ) -> None:
        """Refuse a broker whose name belongs to another group.

        A member that was registered at this broker's address is ignored: it is gone.
        """
        name, me = registration.broker_name, registration.address
        others = {
            address: member.origin
            for (_, address), member in self._members.items()
            if member.broker_name == name and address != me and member.origin is not None
        }
        if any(origin.is_same_group(other) for other in others.values()):
            return
        for address, other in others.items():
            if origin.is_other_group(other):
                known = self._members.get((registration.cluster, me))
                if known is not None and known.connection == connection:
                    # It registered before it knew its data directories.
                    self.unregister(cluster=registration.cluster, broker_name=name, address=me)
                raise RegistrationRefused(_name_taken(name, address, origin, other))
        if not origin.directory_ids:
            self._check_takes_nothing(registration, others)

    def _check_takes_nothing(
        self, registration: Registration, others: Mapping[str, RegistrationOrigin]
    ) -> None:
        """Refuse a broker that does not know its group yet, if it would replace a member."""
        group = self._groups.get(registration.broker_name)
        held = group.addresses.get(registration.broker_id) if group else None
        for address, other in others.items():
            if other.directory_ids and (registration.broker_id == MASTER_ID or address == held):
                raise RegistrationRefused(
                    f"broker name {registration.broker_name!r} is that of {address}, and this"
                    " broker cannot tell yet whether it is of the same group"
                )

    def _is_fenced(self, holder: str | None, registration: Registration) -> bool:
        """Whether the id belongs to another live member with a higher state version."""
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
        claimed = registration.version.state_version
        return incumbent is not None and incumbent.version.state_version > claimed

    def _check_admission(self, registration: Registration, group: _Group | None) -> None:
        known = group is not None and registration.broker_id in group.addresses
        if not known and len(registration.topics) == 1:
            raise RegistrationRefused("register broker failed")  # RocketMQ's message
        if group is None and len(self._groups) >= GROUPS_MAX:
            raise RegistrationRefused(
                f"too many broker groups: {GROUPS_MAX} are registered already"
            )
        self._check_topics_max([topic.topic_name for topic in registration.topics])

    def _check_topics_max(self, topics: list[str]) -> None:
        if len(self._topics) + len(topics) <= TOPICS_MAX:
            return
        new = sum(1 for topic in set(topics) if topic not in self._topics)
        if len(self._topics) + new > TOPICS_MAX:
            raise RegistrationRefused(
                f"{new} more topics are too many: at most {TOPICS_MAX} can be registered"
            )

    def _leave_other_group(self, key: _MemberKey, broker_name: str) -> None:
        """Remove a renamed broker from its old group."""
        member = self._members.get(key)
        if member is not None and member.broker_name != broker_name:
            cluster, address = key
            self.unregister(cluster=cluster, broker_name=member.broker_name, address=address)

    @staticmethod
    def _release_other_ids(group: _Group, registration: Registration) -> None:
        """Release the old id of a member that changed its role: it keeps its address."""
        for id_, address in list(group.addresses.items()):
            if address == registration.address and id_ != registration.broker_id:
                del group.addresses[id_]

    @staticmethod
    def _brings_topics(group: _Group, registration: Registration) -> bool:
        """True for the master, and for the smallest slave if it supports acting masters."""
        if registration.broker_id == MASTER_ID:
            return True
        return registration.enable_acting_master is not None and registration.broker_id == min(
            group.addresses
        )

    def _take_topics(self, group: _Group, registration: Registration, *, keep_known: bool) -> None:
        name = group.broker_name
        acting = registration.broker_id != MASTER_ID and group.enable_acting_master
        if self.policy.delete_topic_with_broker_registration:
            kept = {topic.topic_name for topic in registration.topics}
            changed = registration.body.changed_topics
            for topic in [
                t for t in (self._topics if changed is None else changed) if t not in kept
            ]:
                self._drop_queues(topic, name)
        for config in registration.topics:
            queues = self._topics.setdefault(config.topic_name, {})
            if keep_known and name in queues:
                continue
            data = _queue_data(name, config)
            queues[name] = evolve(data, perm=data.perm & ~PERM_WRITE) if acting else data

    def _answer(self, group: _Group, registration: Registration, *, is_new: bool) -> Registered:
        master = group.addresses.get(MASTER_ID)
        if registration.broker_id == MASTER_ID or master is None:
            return Registered(is_new=is_new)
        member = self._members.get((registration.cluster, master))
        if member is None:
            return Registered(is_new=is_new)
        return Registered(
            is_new=is_new,
            master_address=master,
            ha_server_address=member.ha_server_address,
        )

    # -- removal ---------------------------------------------------------------------------------

    def _remove(self, is_gone: Callable[[_Member], bool]) -> tuple[RemovedMember, ...]:
        keys = [
            (cluster, member.broker_name, address)
            for (cluster, address), member in self._members.items()
            if is_gone(member)
        ]
        gone = [self.unregister(cluster=c, broker_name=b, address=a) for c, b, a in keys]
        for cluster, broker_name, address in keys:
            self._lost.setdefault(broker_name, {})[address] = cluster
        while len(self._lost) > LOST_GROUPS_MAX:
            del self._lost[next(iter(self._lost))]
        return tuple(one for one in gone if one is not None)

    def _tidy_group(self, group: _Group) -> None:
        if not group.addresses:
            del self._groups[group.broker_name]
            for topic in [t for t, queues in self._topics.items() if group.broker_name in queues]:
                self._drop_queues(topic, group.broker_name)
        elif group.enable_acting_master and MASTER_ID not in group.addresses:
            self.wipe_write_perm(group.broker_name)

    def _drop_queues(self, topic: str, broker_name: str) -> None:
        queues = self._topics.get(topic)
        if queues is None:
            return
        queues.pop(broker_name, None)
        if not queues:
            del self._topics[topic]

    # -- small parts -----------------------------------------------------------------------------

    def _routed(self, group: _Group) -> BrokerData:
        """The group as routes show it."""
        stable_address = self._stable_address(group)
        if stable_address is None:
            return group.shown()
        shown_id = MASTER_ID if group.leaderless_scans < LEADERLESS_SCANS else MASTER_ID + 1
        return evolve(group.shown(), broker_addrs={shown_id: stable_address})

    def _stable_address(self, group: _Group) -> str | None:
        """The group's stable address. If the members disagree, the smallest id decides."""
        members = (
            self._members.get((group.cluster, a)) for _, a in sorted(group.addresses.items())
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
        found = {}
        for broker in brokers:
            for address in broker.broker_addrs.values():
                member = self._members.get((broker.cluster, address))
                if member is not None and member.filter_servers:
                    found[address] = member.filter_servers
        return found


def _name_taken(
    name: str, address: str, origin: RegistrationOrigin, other: RegistrationOrigin
) -> str:
    if origin.cluster != other.cluster:
        what = f"of cluster_id {other.cluster!r}, not {origin.cluster!r}"
    elif origin.is_copy(other):
        what = (
            "which has the same data folders elsewhere: one of the two groups is a copy (if this"
            " one was moved, stop what is left at the old addresses)"
        )
    else:
        what = (
            "which was founded apart from this one's (if the two are to be one group, all need the"
            " same list of members, and this one an empty data folder)"
        )
    return (
        f"broker name {name!r} is taken by {address}, a member of another group, {what}: give one"
        " of the two another broker_name or other name servers; or stop the other, if this one is"
        " to take its place"
    )


def _queue_data(broker_name: str, config: TopicConfig) -> QueueData:
    return QueueData(
        broker_name=broker_name,
        read_queue_nums=config.read_queue_nums,
        write_queue_nums=config.write_queue_nums,
        perm=config.perm,
        topic_sys_flag=config.topic_sys_flag,
    )


def _expiry_ms(asked_ms: int | None) -> int:
    if asked_ms is None or asked_ms <= 0:
        return DEFAULT_EXPIRY_MS
    return min(asked_ms, MAX_EXPIRY_MS)
