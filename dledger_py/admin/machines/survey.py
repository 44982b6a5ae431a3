"""Reads the layout of a cluster from its members and from the processes that wait beside them."""

from collections.abc import Iterable, Sequence
from math import inf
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
    cluster = cluster or await admin.only_cluster()
    deadline = inf
    while True:
        members = [
            down_if_displaced(member) for member in await admin.cluster_list(cluster=cluster)
        ]
        leaders = {name: leader_among(group) for name, group in by_group(members).items()}
        # The wait starts after the first pass, which takes long if a member does not respond.
        deadline = min(deadline, anyio.current_time() + ELECTION_WAIT_S)
        if all(leaders.values()) or anyio.current_time() >= deadline:
            break
        await anyio.sleep(RETRY_DELAY_S)
    processes = {(member.broker_name, member.node, member.address): member for member in members}
    siblings = {
        (name, process.node, address)
        for process in (*members, *more)
        for name, address in parse_pairs(process.runtime.get("machineGroups", ""), "=").items()
        if name in leaders
    }
    others = [  # A new member is listed without an address until it has connected to its group.
        evolve(processes.pop((name, node, ""), _waiting(name, node)), address=address)
        for name, node, address in sorted(siblings - processes.keys())
    ]
    return Layout(
        machines=machines_of((*await query_all(admin, others), *processes.values())),
        groups={name: Group(leader) for name, leader in leaders.items() if leader is not None},
        leaderless=tuple(name for name, leader in leaders.items() if leader is None),
    )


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
        raise UnknownName(f"the broker at {address} does not run release 0.10.0 or later")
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
