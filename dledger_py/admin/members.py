"""The part of `Admin` that is about the members of broker groups: their state and their roles.

These calls connect to the members' own addresses. If a group responds only at its stable address,
they raise an `Unreachable` that says so, and `health` reports it.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from attrs import evolve, frozen

from dledger_py.admin import stable_addresses
from dledger_py.admin.access import AccessAdmin
from dledger_py.admin.addresses import expand_names
from dledger_py.admin.events import merged_events
from dledger_py.admin.health import Health, judge
from dledger_py.admin.membership import by_group, identified, leader_among, merged, unregistered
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
from dledger_py.admin.requester import (
    decoded,
    groups_of,
    leader_of,
    masters_of,
    side_by_side,
    speaker_of,
    stable_addresses_in,
    with_members,
)
from dledger_py.client.errors import (
    NOT_ADMITTED,
    AccessDenied,
    ClientError,
)
from dledger_py.remoting.commands.events import Event, EventList, GetEvents
from dledger_py.remoting.commands.json_bodies import MalformedBody
from dledger_py.remoting.commands.operations import (
    ChangeMembers,
    GetBrokerRuntime,
    TransferLeadership,
)
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo
from dledger_py.remoting.commands.routing import (
    GetClusterInfo,
    GetNamesrvConfig,
)
from dledger_py.remoting.commands.settings_text import decode_settings
from dledger_py.remoting.commands.statistics import (
    KeyValueTable,
)


@frozen
class MemberAdmin(AccessAdmin):
    """Shows and changes the members of broker groups."""

    async def cluster_list(self, *, cluster: str | None = None) -> tuple[MemberState, ...]:
        """Every member of every broker group with its own figures, including those that do not
        answer.

        A member that no name server knows is listed as long as another member of its group answers.
        **Raises** MembersOutOfReach.
        """
        name_servers = await self.name_server_states()
        members = await self._members(name_servers, cluster)
        for group in by_group(members).values():
            await self._require_in_reach(group, name_servers)
        return members

    async def raft_status(self, *, cluster: str | None = None) -> tuple[RaftState, ...]:
        """The position of every member in the log of its group, including members that do not
        answer."""
        return raft_states(await self.cluster_list(cluster=cluster))

    async def name_server_states(self) -> tuple[NameServerState, ...]:
        """What each name server knows, or why it did not answer."""
        return await side_by_side(await expand_names(self.name_servers), self._name_server_state)

    async def health(
        self, *, groups: Sequence[str] = (), try_stable_addresses: bool = True
    ) -> Health:
        """Whether every broker group has a leader, all its voters and a route; and what is missing.

        *groups* are broker groups that have to be there: a restarted name server does not know a
        group of which no member runs. A server that does not answer is part of the result, not an
        error. Without *try_stable_addresses*, it does not connect to stable addresses, and only
        checks that all servers agree on them.

        **Raises** AccessDenied; TlsFailed if that keeps it from every name server.
        """
        name_servers = await self.name_server_states()
        members: tuple[MemberState, ...] = ()
        if any(each.info is not None for each in name_servers):
            members = await self._members(name_servers, None)
        else:
            for each in name_servers:
                if isinstance(each.error, NOT_ADMITTED):
                    raise each.error
        tried = members if try_stable_addresses else ()
        stable = await self.stable_address_states(name_servers, tried)
        return judge(name_servers, members, expected=groups, stable=stable)

    async def stable_address_states(
        self, name_servers: Sequence[NameServerState], members: Sequence[MemberState]
    ) -> tuple[StableAddressState, ...]:
        """Where the stable addresses of these members' groups lead. **Raises** AccessDenied.

        A group whose members respond and have no leader is left out: a load balancer has no member
        to choose then, and waiting for it would only delay the report.
        """
        targets = [
            (address, group)
            for group in by_group(members).values()
            if leader_among(group) or all(member.failure for member in group)
            for address in stable_addresses.addresses_of(group, name_servers)
        ]
        return await side_by_side(targets, lambda target: self._stable_address_state(*target))

    async def events(self, broker_name: str | None = None) -> tuple[Event, ...]:
        """What the members of all groups, or of one, remember to have happened; the oldest first.

        Members that do not answer are left out. **Raises** UnknownName, AccessDenied, TlsFailed,
        MembersOutOfReach.
        """
        info = await self.cluster_routes()
        groups = groups_of(info, None) if broker_name is None else [_only_group(info, broker_name)]
        addresses = [address for group in groups for address in group.members.values()]
        found = dict(zip(addresses, await side_by_side(addresses, self._events), strict=True))
        for group in groups:
            members = group.member_addrs or {}
            if members and all(found[address] is None for address in members.values()):
                stable = speaker_of(group)
                if await self._events(stable) is not None:
                    raise stable_addresses.out_of_reach(group.broker_name, stable, members.values())
        return merged_events(event for events in found.values() for event in events or ())

    async def transfer_leader(self, node: str, *, broker_name: str | None = None) -> str:
        """Make the member *node* the leader of its group; returns the group's name.

        *broker_name* is needed if there are several groups.

        **Raises** UnknownName, or ResponseError if leadership was not transferred.
        """
        async with self._group(broker_name) as group:
            await self.ask(leader_of(group), TransferLeadership(transferee_id=node))
        return group.broker_name

    async def add_member(
        self,
        node: str,
        address: str,
        *,
        broker_name: str | None = None,
        stays_learner: bool = False,
    ) -> str:
        """Add the member *node*, which listens for its peers at *address*, to a group; returns the
        group's name.

        It receives the log as a learner, and gets a vote once it has caught up, unless
        *stays_learner*.

        **Raises** UnknownName, or ResponseError if it was not added.
        """
        async with self._group(broker_name) as group:
            await self.ask(
                leader_of(group),
                ChangeMembers(
                    change="add", node=node, address=address, stays_learner=stays_learner
                ),
            )
        return group.broker_name

    async def remove_member(self, node: str, *, broker_name: str | None = None) -> str:
        """Remove the member *node* from its group; returns the group's name.

        **Raises** UnknownName, or ResponseError if it was not removed.
        """
        async with self._group(broker_name) as group:
            await self.ask(leader_of(group), ChangeMembers(change="remove", node=node))
        return group.broker_name

    async def replace_member(
        self,
        node: str,
        *,
        address: str | None = None,
        broker_name: str | None = None,
        force: bool = False,
    ) -> str:
        """Remove a member whose data folder was lost, and add it again; returns the group's name.

        It is added at *address*, or where it was. With *force* this also works for a member that
        has its folder: it loses its vote, and receives the whole log again.

        **Raises** UnknownName, or ResponseError if it was not removed or not added again.
        """
        async with self._group(broker_name) as group:
            leader = leader_of(group)
            if address is None:
                table = (await self.broker_status(broker_address=leader))[0].table
                address = dict(
                    each.split("=", 1) for each in table.get("raftAddresses", "").split(",") if each
                ).get(node)
            if address is None:
                raise UnknownName(
                    f"where does {node!r} listen for its peers? The group does not know"
                )
            removal = ChangeMembers(change="remove", node=node, only_silent=not force)
            await self.ask(leader, removal)
            await self.ask(leader, ChangeMembers(change="add", node=node, address=address))
        return group.broker_name

    @asynccontextmanager
    async def _group(self, broker_name: str | None) -> AsyncIterator[BrokerData]:
        """The members of the group with this name, or of the only one. **Raises** UnknownName."""
        async with self.reaching_members() as info:
            yield _only_group(info, broker_name)

    async def broker_status(
        self, *, broker_address: str | None = None, cluster: str | None = None
    ) -> tuple[BrokerState, ...]:
        """The runtime table of one broker, or of a cluster's leaders.

        **Raises** the error of the first broker that did not answer.
        """
        if broker_address is not None:
            return (await self._broker_state(broker_address),)
        async with self.reaching_members() as info:
            groups = groups_of(info, cluster)
            addresses = [address for group in groups for address in masters_of(group)]
            return await side_by_side(addresses, self._broker_state)

    async def _name_server_state(self, address: str) -> NameServerState:
        try:
            reply = await self.ask(address, GetClusterInfo())
            info = decoded(ClusterInfo, reply.body, address)
        except ClientError as error:
            return NameServerState(address=address, error=error)
        try:
            settings = decode_settings((await self.ask(address, GetNamesrvConfig())).body)
        except (ClientError, MalformedBody):  # another name server may not tell them
            settings = {}
        return NameServerState(
            address=address,
            info=with_members(info),
            version=settings.get("dledgerVersion", ""),
            stable_addresses=stable_addresses_in(info),
        )

    async def _members(
        self, name_servers: Sequence[NameServerState], cluster: str | None
    ) -> tuple[MemberState, ...]:
        """The members that these name servers know, and the others of their groups.

        **Raises** the first name server's error if none answered, or UnknownName.
        """
        answering = [each.info for each in name_servers if each.info is not None]
        if not answering:
            raise next(each.error for each in name_servers if each.error is not None)
        info = merged(answering)
        lost = [
            each for each in (info.lost_groups or {}).values() if cluster in (None, each.cluster)
        ]
        only_lost = bool(lost) and cluster is not None and cluster not in info.cluster_addr_table
        groups = () if only_lost else groups_of(info, cluster)
        listed = [
            MemberState(
                cluster=group.cluster,
                broker_name=group.broker_name,
                broker_id=NOT_REGISTERED_ID if group in lost else broker_id,
                address=address,
                runtime={},
            )
            for group in (*groups, *lost)
            for broker_id, address in sorted(group.broker_addrs.items())
        ]
        known = identified(await side_by_side(listed, self._asked))
        others = await side_by_side(unregistered(known), self._asked)
        return tuple(sorted((*known, *others), key=lambda each: each.broker_name))

    async def _asked(self, member: MemberState) -> MemberState:
        """The member with its own figures, or the reason why there are none."""
        if not member.address:
            return evolve(member, failure="its address is not known")
        try:
            return evolve(member, runtime=(await self._broker_state(member.address)).table)
        except AccessDenied:  # it says nothing about the member's health
            raise
        except ClientError as error:
            return evolve(member, failure=str(error))

    async def _stable_address_state(
        self, address: str, members: Sequence[MemberState]
    ) -> StableAddressState:
        """It connects once for each member, because a load balancer may pick them in turn."""
        state = StableAddressState(broker_name=members[0].broker_name, address=address)
        for _ in members:
            try:
                runtime = (await self._broker_state(address)).table
            except ClientError as error:
                # If a member has accepted these credentials, the denial comes from another broker.
                if isinstance(error, AccessDenied) and all(member.failure for member in members):
                    raise
                return evolve(state, failure=stable_addresses.describe_failure(address, error))
            if (failure := stable_addresses.wrong_destination(runtime, members)) is not None:
                return evolve(state, failure=failure)
        return evolve(state, runtime=runtime)

    async def _require_in_reach(
        self, members: Sequence[MemberState], name_servers: Sequence[NameServerState]
    ) -> None:
        """**Raises** MembersOutOfReach if this group responds only at its stable address."""
        if all(member.failure for member in members):
            for state in await self.stable_address_states(name_servers, members):
                if state.failure is None:
                    addresses = (member.address for member in members)
                    raise stable_addresses.out_of_reach(state.broker_name, state.address, addresses)

    async def _events(self, address: str) -> tuple[Event, ...] | None:
        try:
            return decoded(EventList, (await self.ask(address, GetEvents())).body, address).events
        except NOT_ADMITTED:
            raise
        except ClientError:  # it is down, or of a release without events
            return None

    async def _broker_state(self, address: str) -> BrokerState:
        reply = await self.ask(address, GetBrokerRuntime())
        table = decoded(KeyValueTable, reply.body, address).table
        return BrokerState(address=address, table=table)


def _only_group(info: ClusterInfo, broker_name: str | None) -> BrokerData:
    """The group with this name, or the only one. **Raises** UnknownName."""
    groups = [group for group in groups_of(info, None) if broker_name in (None, group.broker_name)]
    if len(groups) != 1:
        names = ", ".join(sorted(group.broker_name for group in groups))
        raise UnknownName(
            f"which broker group? there are {names}" if groups else f"no group {broker_name!r}"
        )
    return groups[0]
