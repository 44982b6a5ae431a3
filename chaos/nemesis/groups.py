"""Takes a whole broker group out of a local cluster, whose processes each serve every group."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import trio

from dledger_py.cluster.layout import NAMESRV
from dledger_py.cluster.local import LocalCluster

_HEADER: Final = "[[groups]]"


@asynccontextmanager
async def without_group(cluster: LocalCluster, group: str, *, crash: bool) -> AsyncIterator[None]:
    """Kill or stop all nodes, and run them without `group` for the duration of the block.

    The other groups and the proxies thus know about the absent group only what is in their logs.
    Afterwards, the nodes are restarted with all groups, one at a time.
    """
    layout = cluster.layout
    configs = {node: layout.config_path(node).read_text() for node in cluster.members}
    async with trio.open_nursery() as nursery:
        for node in cluster.members:
            nursery.start_soon(cluster.kill if crash else cluster.stop, node)
    async with trio.open_nursery() as nursery:
        for node, config in configs.items():
            sections = config.split(_HEADER)
            del sections[1 + layout.broker_names.index(group)]
            layout.config_path(node).write_text(_HEADER.join(sections))
            nursery.start_soon(cluster.start, node)
    await _wait_for_others(cluster, group)
    yield
    for node, config in configs.items():
        await cluster.stop(node)
        layout.config_path(node).write_text(config)
        await cluster.start(node)
    await cluster.wait_leaders()


async def restart_name_server(cluster: LocalCluster, *, absent: str) -> None:
    """Kill and start the name server, and wait until all groups but `absent` have registered."""
    await cluster.kill(NAMESRV)
    await cluster.start(NAMESRV)
    await _wait_for_others(cluster, absent)


async def _wait_for_others(cluster: LocalCluster, absent: str) -> None:
    for group in cluster.layout.broker_names:
        if group != absent:
            await cluster.wait_leader(group=group)
