"""Reads the feature levels of a cluster's members."""

from dledger_py.admin.requests.requester import ask
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from tests.polling import wait_next_poll


async def levels_of(cluster, node):
    """Return the group's level as this member knows it, and the highest level that it supports."""
    header = (await ask(cluster.admin(), cluster.members[node].address, GetFeatureLevel())).header
    return header.level, header.highest


async def wait_level(cluster, level):
    for node in cluster.members:
        while (await levels_of(cluster, node))[0] < level:
            await wait_next_poll()
