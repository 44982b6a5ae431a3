"""Reads the layout of a cluster from its members and from the processes that wait beside them."""

from collections.abc import Iterable, Sequence
from typing import Final

import anyio
from attrs import evolve

from dledger_py.admin.admin import Admin
from dledger_py.admin.machines.layout import Group, Layout, down_if_displaced, machines_of
from dledger_py.admin.records import NOT_REGISTERED_ID, MemberState, UnknownName
from dledger_py.admin.requests.membership import by_group, leader_among, parse_pairs
from dledger_py.admin.requests.requester import map_concurrently
from dledger_py.client.errors import ClientError, Indefinite

ELECTION_WAIT_S: Final = 5.0
"""How long a survey waits for every broker group to have a leader."""

RETRY_DELAY_S: Final = 0.5


async def survey(admin: Admin, cluster: str | None, more: Sequence[MemberState] = ()) -> Layout:
    """Return the layout. *more* has a process of each machine that may have no members.

    **Raises** UnknownName if *cluster* is None and there are several clusters.
    """
    members = await _members_after_elections(admin, cluster or await admin.only_cluster())
    leaders = _leaders(members)
    return Layout(
        machines=machines_of(await _all_processes(admin, members, more)),
        groups={name: Group(leader) for name, leader in leaders.items() if leader is not None},
        leaderless=tuple(name for name, leader in leaders.items() if leader is None),
    )


async def _members_after_elections(admin: Admin, cluster: str) -> list[MemberState]:
    """List the members once every broker group has a leader, or after `ELECTION_WAIT_S`."""

    async def list_members() -> list[MemberState]:
        return [down_if_displaced(member) for member in await admin.cluster_list(cluster=cluster)]

    members = await list_members()
    # The wait starts after the first listing, which takes long if a member does not respond.
    deadline = anyio.current_time() + ELECTION_WAIT_S
    while None in _leaders(members).values() and anyio.current_time() < deadline:
        await anyio.sleep(RETRY_DELAY_S)
        members = await list_members()
    return members


def _leaders(members: Sequence[MemberState]) -> dict[str, MemberState | None]:
    return {name: leader_among(group) for name, group in by_group(members).items()}


async def _all_processes(
    admin: Admin, members: Sequence[MemberState], more: Sequence[MemberState]
) -> list[MemberState]:
    """Return the members, and the other processes that run on their machines or those of *more*.

    Each process reports where its machine runs the process of every broker group. At an address
    that no member has, the process either waits to be added, or is a new member. A new member is
    listed without an address until it has connected to its group.
    """
    groups = {member.broker_name for member in members}
    reported = {
        (group, process.node, address)
        for process in (*members, *more)
        for group, address in parse_pairs(process.runtime.get("machineGroups", ""), "=").items()
        if group in groups
    }
    listed = {(member.broker_name, member.node, member.address): member for member in members}
    found = []
    for group, node, address in sorted(reported - listed.keys()):
        new_member = listed.pop((group, node, ""), None)
        found.append(evolve(new_member or _waiting(group, node), address=address))
    return [*await query_all(admin, found), *listed.values()]


async def identify(admin: Admin, address: str) -> MemberState:
    """Return the process at *address*.

    **Raises** UnknownName if it cannot take part in moves, or the error of the request.
    """
    try:
        (state,) = await admin.broker_status(broker_address=address)
    except Indefinite as error:
        raise UnknownName(str(error), hint="use the machine's address from `members`") from error
    table = state.table
    if "machineGroups" not in table:
        raise UnknownName(f"the broker at {address} does not run dledger-py")
    return evolve(_waiting(table["brokerName"], table["raftNode"]), address=address, runtime=table)


async def query(admin: Admin, process: MemberState) -> MemberState:
    """Return the process with its current statistics, or with the reason why it has none."""
    if not process.address:
        return process
    try:
        (state,) = await admin.broker_status(broker_address=process.address)
    except ClientError as error:
        return evolve(process, runtime={}, failure=str(error))
    return down_if_displaced(evolve(process, runtime=state.table, failure=None))


async def query_all(admin: Admin, processes: Iterable[MemberState]) -> tuple[MemberState, ...]:
    return await map_concurrently(processes, lambda process: query(admin, process))


def _waiting(group: str, node: str) -> MemberState:
    return MemberState(
        cluster="",
        broker_name=group,
        broker_id=NOT_REGISTERED_ID,
        address="",
        node=node,
        runtime={},
    )
