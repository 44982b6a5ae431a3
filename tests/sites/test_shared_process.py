"""Two broker groups rejoin in one process, in which a reopening ledger cancels the other one."""

from contextlib import asynccontextmanager

import pytest
import trio

from dledger_py.broker.environment import Environment
from dledger_py.broker.settings.config import GroupSettings
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.client.errors import ClientError
from dledger_py.ledger.errors import Reopen
from dledger_py.runtime.host import RealHost
from dledger_py.storage import is_marked_for_replacement, remove_all_summaries
from tests.polling import wait_until
from tests.sites.two_sites import two_sites

GROUPS = ("broker-a", "broker-b")


class StallingHost(RealHost):
    """A host on which the first call that matches `stalls` has to wait for a worker thread."""

    def __init__(self):
        super().__init__()
        self.stalls = lambda function, args: False
        self.stalled, self.resumed = trio.Event(), trio.Event()

    async def run_in_thread(self, function, *args, **options):
        if not self.stalled.is_set() and self.stalls(function, args):
            self.stalled.set()
            await self.resumed.wait()
        return await trio.to_thread.run_sync(function, *args, **options)


async def wait_state(sites, node, state):
    """Wait until `node` has this state in both groups, and return the groups."""

    async def reached():
        groups = await sites.admin.site_status()
        states = [node in group.statuses and group.statuses[node].state for group in groups]
        assert [state, state] == states
        return groups

    return await wait_until(reached, interval_s=0.05, retry_on=(AssertionError, ClientError))


@asynccontextmanager
async def superseded_groups(folder, host):
    """Yield two sites and both groups, whose members in the process `n0` are superseded."""
    async with two_sites(folder, set_up=False) as sites:
        reserve = sites.group.ports.reserve_any
        addresses = {
            name: {node: f"127.0.0.1:{reserve()}" for node in ("n0", "n1")} for name in GROUPS
        }

        async def start(node):
            groups = tuple(
                GroupSettings(broker_name=name, members={at: members[at] for at in ("n0", node)})
                for name, members in addresses.items()
            )
            await sites.start(node, groups=groups, members={}, listen="")

        sites.group.environments["n0"] = Environment(host=host)
        await start("n0")
        await start("n1")
        contexts = [broker.context for broker in sites.nodes["n0"].brokers]
        await wait_until(lambda: all(c.state.feature_level.has(HIGHEST) for c in contexts))
        await wait_state(sites, "n0", "active")
        for name in GROUPS:
            await sites.admin.add_member(
                "n1", sites.group.peer("n1"), broker_name=name, site="west"
            )
        await wait_state(sites, "n1", "standby")
        await sites.wait_registered("n1")
        await sites.stop("n0")
        for group in await sites.admin.site_status():
            await sites.admin.promote_site(group, "west", accept_data_loss=True)
        await start("n0")
        yield sites, await wait_state(sites, "n0", "superseded")


@pytest.mark.parametrize(
    "stalled_function",
    [remove_all_summaries, is_marked_for_replacement],
    ids=["stopping", "opening"],
)
async def test_a_group_rejoins_while_the_rejoin_of_another_is_in_progress(
    tmp_path, stalled_function
):
    host, directory = StallingHost(), str(tmp_path / "n0" / "broker-a")
    async with superseded_groups(tmp_path, host) as (sites, (group_a, group_b)):
        host.stalls = lambda function, args: function is stalled_function and directory in args
        assert ("n0",) == await sites.admin.rejoin_site(group_a, "main")
        await host.stalled.wait()
        supervisor = sites.nodes["n0"].supervisor

        assert ("n0",) == await sites.admin.rejoin_site(group_b, "main")
        # No heartbeat starts this group's copy until the other group has opened its log.
        sites.nodes["n0"].brokers[1].context.ledger.parts.driver.fail(Reopen("it reopens too"))
        await wait_until(lambda: not supervisor.statistics().running)  # It is cancelled.
        host.resumed.set()

        await wait_state(sites, "n0", "standby")
