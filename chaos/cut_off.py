"""A scenario in which the leader is silently partitioned from its peers.

No connection breaks and no process exits; data between members simply stops arriving. Clients and
the name server can still reach every member, including the old leader, so each client must detect
on its own that the leader cannot commit.

With `one_way`, two kinds of partition alternate. In the first, the leader's messages are blocked,
and the other members elect a new leader. In the second, the followers' messages are blocked, so the
followers keep following a leader that cannot commit.
"""

from pathlib import Path
from typing import Final

from attrs import frozen

from chaos.load import Load, Say, under_load
from chaos.nemesis.network import Network, open_network
from chaos.nemesis.server import MODULES, keep_members_behind_proxies
from chaos.recorder import Recorder
from chaos.server_logs import unexpected_errors
from chaos.verdict import Verdict, check_history
from dledger_py.cluster.local import LocalCluster

ELECTION_TIMEOUT_MS: Final = 1000  # This is the default. A partition is detected after one timeout.
GAP_MAX_S: Final = 2 * ELECTION_TIMEOUT_MS / 1000


@frozen(kw_only=True)
class Plan:
    """How many partitions to inject, and of which kind."""

    times: int = 10
    nodes: int = 3
    one_way: bool = False
    gap_max_s: float = GAP_MAX_S


async def run(directory: Path, plan: Plan, *, say: Say) -> Verdict:
    """Run the scenario on a new cluster.

    **Raises** TimeoutError or NoLeader if the cluster does not recover.
    """
    recorder = Recorder()
    keep_members_behind_proxies(directory)
    async with open_network() as network:
        cluster = LocalCluster(
            directory,
            nodes=plan.nodes,
            modules=MODULES,
            dialled=network.dialled,
            settings={"ledger.election_timeout_ms": str(ELECTION_TIMEOUT_MS)},
        )
        async with cluster.running():
            await cluster.wait_leader()
            async with under_load(cluster, recorder, say) as load:
                await load.wait_for_sends()
                for number in range(1, plan.times + 1):
                    summary = await _cut_and_heal(cluster, network, load, plan, number)
                    say(f"cut {number} of {plan.times}: {summary}")
    return check_history(
        recorder.history(), gap_max_s=plan.gap_max_s, findings=unexpected_errors(directory)
    )


async def _cut_and_heal(
    cluster: LocalCluster, network: Network, load: Load, plan: Plan, number: int
) -> str:
    leader = await cluster.wait_leader()
    others = [node for node in cluster.members if node != leader]
    outbound = not plan.one_way or number % 2 == 1
    inbound = not plan.one_way or number % 2 == 0
    description = (
        "cut off" if outbound and inbound else "cut off outbound" if outbound else "cut off inbound"
    )
    load.fault(description, leader)
    network.cut_off(leader, others, outwards=outbound, inwards=inbound)
    successor = await cluster.wait_leader(other_than=leader)
    await load.wait_for_sends()
    load.fault("healed", leader)
    network.heal()
    await load.wait_for_sends()
    return f"{leader} {description}, {successor} took over"
