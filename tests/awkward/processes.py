"""Applies the situations to a `LocalCluster`, whose servers are real processes.

The links lead to the stable addresses, so only requests for a whole broker group are slow.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial

import pytest
from attrs import evolve

from dledger_py.cluster.layout import Layout
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.state import MAIN
from dledger_py.ledger.persistence import losses
from tests.awkward.links import Links, open_links
from tests.awkward.situations import SWITCH, Situation
from tests.polling import PATIENCE_S, wait_until

_running = LocalCluster.running
_reserved_ports = LocalCluster._reserved_ports
_links: dict[LocalCluster, Links] = {}


def install(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LocalCluster, "running", _running_awkwardly)
    patch.setattr(LocalCluster, "_reserved_ports", _layout_with_balancers)


@asynccontextmanager
async def _running_awkwardly(cluster: LocalCluster) -> AsyncIterator[LocalCluster]:
    cluster.nodes = SWITCH.members(cluster.nodes)
    if Situation.GROUPS in SWITCH:
        cluster.groups = max(cluster.groups, 2)
    if Situation.GAP in SWITCH:
        cluster.flush = "async"
    async with open_links() as _links[cluster], _running(cluster):
        del _links[cluster]
        if Situation.GAP in SWITCH:
            await _kill_all_brokers(cluster)
        assert await cluster.wait_peers(timeout_s=PATIENCE_S)
        with SWITCH.counting():
            yield cluster


@contextmanager
def _layout_with_balancers(cluster: LocalCluster) -> Iterator[Layout]:
    with _reserved_ports(cluster) as layout:
        if Situation.FOLLOWER in SWITCH or Situation.SLOW_LINK in SWITCH:
            addresses = {
                group: _links[cluster].balancer(partial(_find_members, cluster, group))
                for group in layout.broker_names
            }
            layout = evolve(layout, stable_addresses=addresses)
        yield layout


async def _find_members(cluster: LocalCluster, group: str) -> list[str]:
    leader, addresses = await cluster.leader(group=group), cluster.layout.group_addresses(group)
    running = [
        member.node
        for member in cluster.layout.members_at(MAIN)
        if cluster.members[member.node].state == "running"
    ]
    wanted = [node for node in running if (node != leader) == (Situation.FOLLOWER in SWITCH)]
    return [addresses[node] for node in wanted or running]


async def _kill_all_brokers(cluster: LocalCluster) -> None:
    """Leave a gap, as every crash of a majority does with `flush = "async"`."""
    expected = (cluster.nodes + cluster.standby) * cluster.groups
    await wait_until(
        lambda: expected == len(list(cluster.directory.rglob(losses.FILE_NAME))),
        "all members would notice a crash",
        interval_s=0.05,
    )
    await cluster.kill(MAIN)
    await cluster.start(MAIN)
    await cluster.wait_leaders()
