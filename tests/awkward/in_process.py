"""Applies the situations to a broker group that runs on the test's own event loop."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from anyio.abc import ByteStream

from dledger_py.client.environment import DEFAULT_ENVIRONMENT, ClientEnvironment, dial
from dledger_py.client.transport.connection import parse_address
from tests.awkward.links import followers_among, open_links
from tests.awkward.situations import SWITCH, Situation
from tests.broker.running_brokers import BrokerGroup, brokers
from tests.losses import leave_gap


@asynccontextmanager
async def open_group(folder: Path, size: int, **settings: Any) -> AsyncIterator[BrokerGroup]:
    """Yield a broker group that has registered with its name servers."""

    def find_followers() -> list[str]:
        running = [member for member in group.members.values() if not member.ended.is_set()]
        return followers_among(member.broker.context for member in running)

    async with open_links() as links, brokers(folder, SWITCH.members(size), **settings) as group:
        group.settings |= links.settings(group.config("n0"), find_followers)
        await group.start()
        await group.wait_registered()
        if Situation.GAP in SWITCH:
            await leave_gap(group)
        with SWITCH.counting():
            yield group


def environment_for(group: BrokerGroup) -> ClientEnvironment:
    """Return the network for a proxy, which ignores stable addresses and looks for the leader."""

    async def dial_follower(host: str, port: int) -> ByteStream:
        config = (await group.wait_leader()).broker.context.config
        if (host, port) == parse_address(config.members[config.node]):
            host, port = parse_address(config.stable_address)
        return await dial(host, port)

    is_awkward = Situation.FOLLOWER in SWITCH
    return ClientEnvironment(dial=dial_follower) if is_awkward else DEFAULT_ENVIRONMENT
