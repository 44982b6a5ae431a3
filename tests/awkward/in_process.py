"""Applies the situations to a broker group that runs on the test's own event loop."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from attrs import evolve

from dledger_py.client.transport.member_choice import MemberChooser
from dledger_py.client.transport.route_tables import BrokerGroup as RoutedGroup
from dledger_py.proxy.service import MessagingService
from tests.awkward.links import followers_among, open_links
from tests.awkward.peers import have_reported
from tests.awkward.situations import SWITCH, Situation
from tests.broker.running_brokers import BrokerGroup, brokers
from tests.losses import leave_gap
from tests.polling import wait_until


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


async def wait_reported(*groups: BrokerGroup) -> None:
    """Wait until these broker groups have recorded all of each other's changes."""

    async def is_done() -> bool:
        return have_reported([(await group.wait_leader()).broker for group in groups])

    await wait_until(is_done, "the broker groups have reported to each other")


def adapt_proxy(service: MessagingService) -> None:
    """Make a proxy prefer followers, as it does after a failure. It ignores stable addresses."""
    if Situation.FOLLOWER in SWITCH:
        service.proxy.brokers._members = _FollowerChooser()


class _FollowerChooser(MemberChooser):
    def address(self, group: RoutedGroup) -> str:
        followers = {number: at for number, at in group.members.items() if at != group.leader}
        return super().address(evolve(group, members=followers or group.members))
