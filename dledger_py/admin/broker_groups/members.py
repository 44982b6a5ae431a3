"""The methods of `Admin` that show and change the members of broker groups.

These methods connect directly to individual members. If a broker group responds only at its stable
address, the methods raise an `Unreachable` error that explains the problem. The exception is
`health`, which reports the problem as a finding.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from operator import attrgetter

from attrs import evolve, frozen

from dledger_py.admin.access.users import AccessAdmin
from dledger_py.admin.broker_groups.replacement import replacement_address
from dledger_py.admin.health import stable_addresses
from dledger_py.admin.health.blocked_keys import blocked_key_findings
from dledger_py.admin.health.definition_health import definition_findings
from dledger_py.admin.health.health import Health, evaluate_health, with_findings
from dledger_py.admin.health.site_health import read_sites
from dledger_py.admin.records import (
    NOT_REGISTERED_ID,
    BrokerState,
    MemberState,
    NameServerState,
    RaftState,
    StableAddressState,
    UnknownName,
    raft_states,
)
from dledger_py.admin.requests.addresses import expand_names
from dledger_py.admin.requests.membership import (
    at_active_site,
    by_group,
    identify_members,
    leader_among,
    merge_cluster_info,
    unregistered_members,
)
from dledger_py.admin.requests.missing_groups import (
    NO_LEADER,
    NOT_RESPONDING,
    awaits_users,
    report_missing,
    unrouted_groups,
)
from dledger_py.admin.requests.requester import (
    MASTER_ID,
    absent_groups,
    ask,
    ask_for,
    groups_of,
    leader_of,
    map_concurrently,
    preferred_address,
    reaching_members,
    stable_addresses_in,
    with_members,
)
from dledger_py.client.errors import (
    AUTH_ERRORS,
    AccessDenied,
    ClientError,
    ResponseError,
)
from dledger_py.remoting.commands.events import Event, EventList, GetEvents
from dledger_py.remoting.commands.json_bodies import MalformedBody
from dledger_py.remoting.commands.operations import (
    ChangeMembers,
    GetBrokerRuntime,
    TransferLeadership,
)
from dledger_py.remoting.commands.route_requests import GetClusterInfo
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo
from dledger_py.remoting.commands.routing import GetNamesrvConfig
from dledger_py.remoting.commands.settings_text import decode_settings
from dledger_py.remoting.commands.statistics import (
    KeyValueTable,
)


@frozen
class MemberAdmin(AccessAdmin):
    """Shows and changes the members of broker groups."""

    async def cluster_list(self, *, cluster: str | None = None) -> tuple[MemberState, ...]:
        """Return the state and statistics of all members, including those that do not respond.

        If *cluster* is given, only its broker groups are listed. A member that is not registered
        with any name server is listed if another member of its group responds.

        **Raises** MembersOutOfReach if a broker group is reachable only at its stable address.
        """
        name_servers = await self.name_server_states()
        members = await self._members(name_servers, cluster)
        for group in by_group(members).values():
            await self._check_members_reachable(group, name_servers)
        return members

    async def raft_status(self, *, cluster: str | None = None) -> tuple[RaftState, ...]:
        """Return the Raft state of all members, including those that do not respond.

        **Raises** MembersOutOfReach if a broker group is reachable only at its stable address.
        """
        return raft_states(await self.cluster_list(cluster=cluster))

    async def name_server_states(self) -> tuple[NameServerState, ...]:
        """Return each name server's registrations, or the reason it did not respond."""
        return await map_concurrently(
            await expand_names(self.name_servers), self._name_server_state
        )

    async def health(
        self, *, groups: Sequence[str] = (), try_stable_addresses: bool = True
    ) -> Health:
        """Check the leader, voters and route of every broker group, and every server's protection.

        *groups* names broker groups that must exist. This is useful because a restarted name server
        does not know about groups that are completely down. An unresponsive server is reported in
        the result instead of causing an exception. If *try_stable_addresses* is false, the method
        does not connect to stable addresses and only checks that all servers agree on them.

        **Raises** AccessDenied if the credentials are rejected, or TlsFailed if no name server can
        be reached because of a TLS error.
        """
        name_servers = await self.name_server_states()
        members: tuple[MemberState, ...] = ()
        if any(server.info is not None for server in name_servers):
            members = await self._members(name_servers, None)
        else:
            for state in name_servers:
                if isinstance(state.error, AUTH_ERRORS):
                    raise state.error
        members_to_check = [m for m in members if try_stable_addresses and m.rejection is None]
        stable = await self._stable_address_states(name_servers, members_to_check)
        sites = await read_sites(self, name_servers, members, stable)
        report = evaluate_health(name_servers, members, expected=groups, stable=stable, sites=sites)
        findings = await definition_findings(self, members)
        findings += await blocked_key_findings(self, members)
        return with_findings(report, findings)

    async def _stable_address_states(
        self, name_servers: Sequence[NameServerState], members: Sequence[MemberState]
    ) -> tuple[StableAddressState, ...]:
        """Check the stable address of each broker group in *members*, and return the results.

        A broker group is skipped if its members respond but none of them is the leader. In that
        case, a load balancer has no member to route to, and waiting for a timeout would only delay
        the report. The same applies to a standby site that has no contact with a leader.

        **Raises** AccessDenied if the credentials are rejected.
        """
        targets = [
            (address, group)
            for group in by_group(members).values()
            if leader_among(group) or all(member.failure for member in at_active_site(group))
            for address in stable_addresses.addresses_of(at_active_site(group), name_servers)
        ]
        targets += [
            (address, [member for member in group if member.site == standby.site])
            for group in by_group(members).values()
            if leader_among(group)
            and any((lag := member.standby_lag) and lag.in_contact for member in group)
            for address, standby in stable_addresses.standby_addresses(group, name_servers).items()
        ]
        return await map_concurrently(targets, lambda target: self._stable_address_state(*target))

    async def events(self, broker_name: str | None = None) -> tuple[Event, ...]:
        """Return the recent events of all broker groups, or of one group, oldest first.

        A member that does not respond is skipped, unless its whole group is missing.

        **Raises** UnknownName if *broker_name* is not registered, AccessDenied or TlsFailed if
        authentication fails, or MembersOutOfReach if a broker group is reachable only at its stable
        address.
        """
        info = await self.cluster_routes()
        registered = (*groups_of(info, None), *(info.standby_groups or {}).values())
        groups = [group for group in registered if broker_name in (None, group.broker_name)]
        if broker_name is not None and not groups:
            raise UnknownName(f"broker group {broker_name!r} is not registered")
        addresses = [address for group in groups for address in group.members.values()]
        events_by_address = await self._events_by_address(addresses)
        for group in groups:
            members = group.member_addrs or {}
            if members and all(events_by_address[address] is None for address in members.values()):
                stable = preferred_address(group)
                if (await self._events_by_address([stable]))[stable] is not None:
                    raise stable_addresses.members_unreachable_error(
                        group.broker_name, stable, members.values()
                    )
        missing = absent_groups(info, None) | {g.broker_name: NOT_RESPONDING for g in groups}
        for group in groups:
            if any(events_by_address[address] is not None for address in group.members.values()):
                missing.pop(group.broker_name, None)
        report_missing({name: why for name, why in missing.items() if broker_name in (None, name)})
        return merged_events(
            event for events in events_by_address.values() for event in events or ()
        )

    async def transfer_leader(self, node: str, *, broker_name: str | None = None) -> str:
        """Make the member *node* the leader of its broker group, and return the group's name.

        *broker_name* is required if there are several broker groups.

        **Raises** UnknownName if the group is unknown or has no leader, or ResponseError if
        leadership was not transferred.
        """
        async with self._group(broker_name) as group:
            await ask(self, leader_of(group), TransferLeadership(transferee_id=node))
        return group.broker_name

    async def add_member(
        self,
        node: str,
        address: str,
        *,
        broker_name: str | None = None,
        stays_learner: bool = False,
        site: str | None = None,
    ) -> str:
        """Add the member *node* to a broker group, and return the group's name.

        *address* is the address on which the member accepts peer connections. The member receives
        the log as a learner. Unless *stays_learner* is true, it becomes a voter once it has caught
        up. If *site* is not the site of the voters, it becomes a standby member instead.
        *broker_name* is required if there are several broker groups.

        **Raises** UnknownName if the group is unknown or has no leader, or ResponseError if the
        member was not added.
        """
        async with self._group(broker_name) as group:
            await ask(
                self,
                leader_of(group),
                ChangeMembers(
                    change="add", node=node, address=address, stays_learner=stays_learner, site=site
                ),
            )
        return group.broker_name

    async def remove_member(self, node: str, *, broker_name: str | None = None) -> str:
        """Remove the member *node* from its broker group, and return the group's name.

        *broker_name* is required if there are several broker groups.

        **Raises** UnknownName if the group is unknown or has no leader, or ResponseError if the
        member was not removed.
        """
        async with self._group(broker_name) as group:
            await ask(self, leader_of(group), ChangeMembers(change="remove", node=node))
        return group.broker_name

    async def replace_member(
        self,
        node: str,
        *,
        address: str | None = None,
        broker_name: str | None = None,
        force: bool = False,
    ) -> str:
        """Let a member that lost its data rejoin, and return the broker group's name.

        *address* is the member's new peer address. By default, the previous address is used. Set
        *force* to replace a member that still has its data directory. Such a member can vote again
        only after it has received the complete log. The member keeps its site, and a permanent
        learner remains one.

        **Raises** UnknownName if the group or the peer address is unknown, Refused if the address
        is invalid or the member is part of a move, and ResponseError if the member could not be
        replaced.
        """
        async with self._group(broker_name) as group:
            leader = leader_of(group)
            address = replacement_address(node, address, (await self._broker_state(leader)).table)
            await ask(
                self,
                leader,
                ChangeMembers(change="replace", node=node, address=address, only_silent=not force),
            )
        return group.broker_name

    @asynccontextmanager
    async def _group(self, broker_name: str | None) -> AsyncIterator[BrokerData]:
        """Yield the members of the named broker group, or of the only group.

        **Raises** UnknownName unless exactly one group matches.
        """
        async with reaching_members(self) as info:
            known = sorted({*info.broker_addr_table, *unrouted_groups(info)})
            if broker_name is None and len(known) > 1:
                names = ", ".join(known)
                raise UnknownName(f"there are several broker groups; specify one of {names}")
            name = broker_name or next(iter(known), None)
            if name is None or name not in info.broker_addr_table:
                raise UnknownName(f"broker group {name!r} is not registered")
            yield info.broker_addr_table[name]

    async def broker_status(
        self, *, broker_address: str | None = None, cluster: str | None = None
    ) -> tuple[BrokerState, ...]:
        """Return the runtime statistics of one broker, or of all leaders in a cluster.

        **Raises** the error of the first broker that did not respond.
        """
        if broker_address is not None:
            return (await self._broker_state(broker_address),)
        async with reaching_members(self) as info:
            members = info.broker_addr_table
            groups = [members.get(g.broker_name, g) for g in await self.broker_groups(cluster)]
            led = [group for group in groups if MASTER_ID in group.broker_addrs]
            report_missing({group.broker_name: NO_LEADER for group in groups if group not in led})
            return await map_concurrently(map(leader_of, led), self._broker_state)

    async def _name_server_state(self, address: str) -> NameServerState:
        try:
            info = await ask_for(self, address, GetClusterInfo(), ClusterInfo)
        except ClientError as error:
            return NameServerState(address=address, error=error)
        try:
            settings = decode_settings((await ask(self, address, GetNamesrvConfig())).body)
        except ClientError, MalformedBody:
            # Other name server implementations may not report their settings.
            settings = {}
        return NameServerState(
            address=address,
            info=with_members(info),
            version=settings.get("dledgerVersion", ""),
            stable_addresses=stable_addresses_in(info),
            settings=settings,
        )

    async def _members(
        self, name_servers: Sequence[NameServerState], cluster: str | None
    ) -> tuple[MemberState, ...]:
        """Return all members of the registered broker groups, including unregistered members.

        **Raises** the first name server's error if no name server responded, or UnknownName if
        *cluster* is not registered.
        """
        responses = [server.info for server in name_servers if server.info is not None]
        if not responses:
            raise next(server.error for server in name_servers if server.error is not None)
        info = merge_cluster_info(responses)
        unrouted = [
            group
            for table in (info.lost_groups, info.standby_groups)
            for group in (table or {}).values()
            if cluster in (None, group.cluster)
        ]
        only_unrouted = unrouted and cluster is not None and cluster not in info.cluster_addr_table
        routed = () if only_unrouted else groups_of(info, cluster)
        members_to_query: dict[tuple[str, str], MemberState] = {}
        for group in (*routed, *unrouted):
            # A lost group must be listed even if none of its addresses is known.
            for broker_id, address in sorted(group.broker_addrs.items()) or [(0, "")]:
                member = MemberState(
                    cluster=group.cluster,
                    broker_name=group.broker_name,
                    broker_id=NOT_REGISTERED_ID if group in unrouted else broker_id,
                    address=address,
                    runtime={},
                )
                members_to_query.setdefault((group.broker_name, address), member)
        registered_members = identify_members(
            await map_concurrently(members_to_query.values(), self._query_member)
        )
        others = await map_concurrently(
            unregistered_members(registered_members), self._query_member
        )
        # One of the others may have a newer log, such as that of a promoted site.
        members = identify_members((*registered_members, *others))
        for member in members:
            # A new broker group or an old site may lack the user, which must not hide the others.
            if isinstance(member.rejection, AccessDenied) and not any(
                other.cluster == member.cluster and other.failure is None for other in members
            ):
                raise member.rejection
        closed = {group.broker_name for group in routed if group.closed}
        # The name servers know nothing about a group that has not registered since it started.
        leaders = (member for member in members if member.role == "leader")
        closed |= {leader.broker_name for leader in leaders if leader.index("closedToProducers")}
        return tuple(
            evolve(member, closed=member.broker_name in closed)
            for member in sorted(members, key=lambda member: member.broker_name)
        )

    async def _query_member(self, member: MemberState) -> MemberState:
        """Return the member with its statistics, or with the reason why they are unavailable."""
        if not member.address:
            return evolve(member, failure="its address is not known")
        try:
            return evolve(member, runtime=(await self._broker_state(member.address)).table)
        except ClientError as error:
            is_rejection = isinstance(error, AccessDenied) or awaits_users(error)
            return evolve(member, failure=str(error), rejection=error if is_rejection else None)

    async def _stable_address_state(
        self, address: str, members: Sequence[MemberState]
    ) -> StableAddressState:
        """Check a stable address.

        The load balancer may use round-robin, so this method opens as many connections as there are
        members.
        """
        state = StableAddressState(broker_name=members[0].broker_name, address=address)
        for _ in members:
            try:
                runtime = (await self._broker_state(address)).table
            except ClientError as error:
                # If a member has accepted these credentials, the denial must come from some other
                # broker.
                if isinstance(error, AccessDenied) and all(member.failure for member in members):
                    raise
                return evolve(state, failure=stable_addresses.describe_failure(address, error))
            if (failure := stable_addresses.describe_wrong_broker(runtime, members)) is not None:
                return evolve(state, failure=failure)
        return evolve(state, runtime=runtime)

    async def _check_members_reachable(
        self, members: Sequence[MemberState], name_servers: Sequence[NameServerState]
    ) -> None:
        """Raise MembersOutOfReach if this broker group responds only at its stable address."""
        if all(member.failure for member in members):
            for state in await self._stable_address_states(name_servers, members):
                if state.failure is None:
                    addresses = (member.address for member in members)
                    raise stable_addresses.members_unreachable_error(
                        state.broker_name, state.address, addresses
                    )

    async def _events_by_address(
        self, addresses: Sequence[str]
    ) -> dict[str, tuple[Event, ...] | None]:
        """Return None for a member that fails. **Raises** a rejection if no member responds."""
        rejections: list[ClientError] = []

        async def events(address: str) -> tuple[Event, ...] | None:
            try:
                return (await ask_for(self, address, GetEvents(), EventList)).events
            except AUTH_ERRORS as error:
                rejections.append(error)
            except ResponseError as error:  # Apache's brokers do not record events.
                return None if awaits_users(error) else ()
            except ClientError:
                pass
            return None

        results = await map_concurrently(addresses, events)
        if rejections and all(result is None for result in results):
            raise rejections[0]
        return dict(zip(addresses, results, strict=True))

    async def _broker_state(self, address: str) -> BrokerState:
        table = (await ask_for(self, address, GetBrokerRuntime(), KeyValueTable)).table
        return BrokerState(address=address, table=table)


def merged_events(events: Iterable[Event]) -> tuple[Event, ...]:
    """Merge the events of several members into one history, oldest first.

    If several members reported the same leader change, only the earliest report is kept.
    """
    earliest_reports: dict[object, Event] = {}
    for event in sorted(events, key=attrgetter("at_ms")):
        is_leader_event = event.key.startswith("leader.")
        earliest_reports.setdefault(
            (event.broker_name, event.key, event.term) if is_leader_event else event, event
        )
    return tuple(earliest_reports.values())
