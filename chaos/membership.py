"""A scenario that changes the members of a broker group under load, as an operator would.

Each round has four steps:

1. Add a broker with an empty data directory. It receives the log and then becomes a voter.
2. Remove the leader, and then stop its process.
3. Replace a follower that was killed and whose data directory was deleted.
4. Move a member to a new broker, and then stop its process.

After a round, the broker group is back to its original size and has two new members.
"""

import shutil
from pathlib import Path
from typing import Final

import trio
from attrs import frozen

from chaos.load import RECOVERY_TIMEOUT_S, Load, Say, under_load
from chaos.recorder import Recorder
from chaos.server_logs import unexpected_errors
from chaos.verdict import Verdict, check_history
from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask
from dledger_py.broker.leadership.move_guard import FORWARDING_S
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.operations import ChangeMembers

GAP_MAX_S: Final = 2.0
POLL_INTERVAL_S: Final = 0.1


@frozen(kw_only=True)
class Plan:
    """The number of rounds, the size of the broker group, and the longest allowed write pause."""

    times: int = 1
    nodes: int = 3
    gap_max_s: float = GAP_MAX_S
    moves_leader: bool = True
    """Whether to move the leader, which takes half a minute longer than moving a follower."""


async def run(directory: Path, plan: Plan, *, say: Say) -> Verdict:
    """Run the scenario on a new cluster.

    **Raises** TimeoutError or NoLeader if the cluster does not recover, and ResponseError if a
    membership change is rejected.
    """
    recorder = Recorder()
    cluster = LocalCluster(directory, nodes=plan.nodes)
    async with cluster.running():
        await cluster.wait_leader()
        admin = Admin(cluster.namesrv_address)
        async with under_load(cluster, recorder, say) as load:
            await load.wait_for_sends()
            for number in range(plan.times):
                await _add(cluster, admin, load, f"n{plan.nodes + 2 * number}")
                await _remove(cluster, admin, load)
                await _replace(cluster, admin, load)
                await _move(cluster, admin, load, f"n{plan.nodes + 2 * number + 1}", plan)
    errors = unexpected_errors(directory, expected={"member.folder_unknown"})  # It was wiped.
    return check_history(recorder.history(), gap_max_s=plan.gap_max_s, findings=errors)


async def _add(cluster: LocalCluster, admin: Admin, load: Load, node: str) -> None:
    member = await cluster.add_broker(node)
    load.fault("added", node)
    await admin.add_member(node, member.peer_address)
    await _wait_membership(admin, node, "voter")
    await load.wait_for_sends()
    load.say(f"{node} was added and is a voter")


async def _remove(cluster: LocalCluster, admin: Admin, load: Load) -> None:
    node = await cluster.wait_leader()
    load.fault("removed as leader", node)
    await admin.remove_member(node)
    successor = await cluster.wait_leader(other_than=node)
    await _wait_membership(admin, node, "")
    await cluster.stop(node)
    await load.wait_for_sends()
    load.say(f"{node} (the leader) was removed; {successor} is the new leader")


async def _replace(cluster: LocalCluster, admin: Admin, load: Load) -> None:
    node = _a_follower(cluster, await cluster.wait_leader())
    load.fault("killed and wiped", node)
    await cluster.kill(node)
    shutil.rmtree(cluster.layout.data_path(node))
    await cluster.start(node)
    load.fault("replaced", node)
    await admin.replace_member(node)
    await _wait_membership(admin, node, "voter")
    await load.wait_for_sends()
    load.say(f"{node} lost its data directory, was replaced and is a voter again")


async def _move(cluster: LocalCluster, admin: Admin, load: Load, node: str, plan: Plan) -> None:
    leader = await cluster.wait_leader()
    old = leader if plan.moves_leader else _a_follower(cluster, leader)
    member = await cluster.add_broker(node)
    load.fault("moved", old)
    move = ChangeMembers(change="add", node=node, address=member.peer_address, replaces=old)
    await ask(admin, cluster.members[leader].address, move)
    await _wait_membership(admin, node, "voter", timeout_s=FORWARDING_S + RECOVERY_TIMEOUT_S)
    await _wait_membership(admin, old, "")
    await cluster.stop(old)
    await load.wait_for_sends()
    load.say(f"{node} took the place of {old}")


def _a_follower(cluster: LocalCluster, leader: str) -> str:
    running = (node for node, member in cluster.members.items() if member.state == "running")
    return next(node for node in running if node != leader)


async def _wait_membership(
    admin: Admin, node: str, expected: str, timeout_s: float = RECOVERY_TIMEOUT_S
) -> None:
    """Wait until the leader reports the node's membership as `expected` ("" for a non-member)."""
    with trio.move_on_after(timeout_s):
        while True:
            states = await admin.raft_status()
            has_leader = any(state.role == "leader" for state in states)
            memberships = {state.node: state.membership for state in states}
            if has_leader and memberships.get(node, "") == expected:
                return
            await trio.sleep(POLL_INTERVAL_S)
    raise TimeoutError(f"{node} did not become a {expected or 'non-member'} within {timeout_s:g} s")
