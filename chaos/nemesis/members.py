"""Kills, restarts and pauses members, and transfers leadership between them."""

from contextlib import suppress

import trio

from chaos.load import Load
from dledger_py.admin import Admin
from dledger_py.client import ResponseError
from dledger_py.cluster.local import LocalCluster


async def kill(
    cluster: LocalCluster, load: Load, number: int, *, all_members: bool
) -> tuple[str, ...]:
    """SIGKILL a leader or all members, and return the killed nodes.

    `number` selects the broker group, so that successive calls rotate through the broker groups.
    """
    groups = cluster.layout.broker_names
    leader = (await cluster.wait_leaders())[groups[(number - 1) % len(groups)]]
    victims = tuple(cluster.members) if all_members else (leader,)
    load.fault("killed", *victims)
    for node in victims:
        await cluster.kill(node)
    return victims


async def hand_over(cluster: LocalCluster, load: Load, number: int) -> None:
    """Transfer leadership to the follower whose name sorts last. `number` selects the broker group.

    Elections favour names that sort first, so this follower would otherwise never become the
    leader.
    """
    groups = cluster.layout.broker_names
    group = groups[(number - 1) % len(groups)]
    leader = await cluster.wait_leader(group=group)
    node = max(member for member in cluster.members if member != leader)
    load.fault("made the leader", node)
    # If the node lags too far behind, the transfer fails and the leader does not change.
    with suppress(ResponseError):
        await Admin(cluster.namesrv_address).transfer_leader(node, broker_name=group)
    await load.wait_for_sends()


async def recover(cluster: LocalCluster, load: Load, killed: tuple[str, ...]) -> None:
    """Wait for any survivors to take over, restart the killed nodes, and wait for more sends."""
    if len(killed) < len(cluster.members):
        await load.wait_for_sends()
    async with trio.open_nursery() as nursery:
        for node in killed:
            nursery.start_soon(cluster.start, node)
    await load.wait_for_sends()


async def pause(cluster: LocalCluster, load: Load, seconds: float, pause_leader: bool) -> str:
    """Pause a member of the first broker group with SIGSTOP, and return a summary."""
    leader = await cluster.wait_leader()
    node = (
        leader if pause_leader else next(member for member in cluster.members if member != leader)
    )
    description = "leader" if pause_leader else "follower"
    load.fault(f"paused {seconds:g} s as {description}", node)
    cluster.pause(node)
    await trio.sleep(seconds)
    load.fault(f"resumed as {description}", node)
    cluster.resume(node)
    await load.wait_for_sends()
    return f"{node} ({description}) for {seconds:g} s; the leader is {await cluster.wait_leader()}"
