"""Broker groups are founded and retired in a cluster with two sites."""

from contextlib import asynccontextmanager
from functools import partial

import pytest

from dledger_py.admin import Admin
from dledger_py.admin.broker_groups import retirement
from dledger_py.admin.machines.execution import Execution
from dledger_py.admin.machines.planning import plan
from dledger_py.admin.machines.steps import Change
from dledger_py.admin.machines.survey import identify, survey
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.client.errors import ClientError, Refused
from dledger_py.remoting.commands.peers import Stage
from dledger_py.remoting.commands.queue_lists import queue_counts
from dledger_py.runtime.progress import SILENT
from tests.broker.running_brokers import brokers
from tests.polling import wait_until
from tests.sites.exports import only_at, put
from tests.sites.two_sites import TOPIC, TwoSites, two_sites


@asynccontextmanager
async def second_group(sites, folder, founder):
    """Yield `broker-b`, whose only member is `founder`. The other machine's process waits."""
    settings = sites.group.settings | {"broker_name": "broker-b"}
    (folder / "b").mkdir()
    async with brokers(folder / "b", 2, **settings) as group:
        second = TwoSites(group, (founder,), (), sites.name_servers, sites.addresses)
        await second.start(*group.names)
        await wait_until(lambda: second.context(founder).state.feature_level.has(HIGHEST))
        await wait_routed(second, founder)
        yield second
        group.nursery.cancel_scope.cancel()


async def wait_routed(sites, leader):
    config = sites.context(leader).config

    def is_routed(server):
        group = server.table.broker_group(config.broker_name)
        return group and group.broker_addrs.get(0) == config.advertised

    await wait_until(lambda: all(map(is_routed, sites.name_servers.values())))


async def test_a_group_that_is_founded_at_west_is_reported_and_then_gets_a_standby(tmp_path):
    async with two_sites(tmp_path) as sites:
        admin = sites.admin
        await admin.switch_site(await sites.status(), "west")
        await wait_routed(sites, "n1")
        async with second_group(sites, tmp_path, "n1") as second:
            await second.send(b"kept")
            with pytest.raises(Refused, match="its machines are at west"):
                await admin.switch_site((await admin.site_status())[1], "main")
            notes = " ".join(finding.text for finding in (await admin.health()).findings)
            assert "its machines are at west" in notes
            assert "broker-b has no standby site" in notes

            waiting = await identify(admin, second.context("n0").config.advertised)
            layout = await survey(admin, None, [waiting])
            await Execution(admin, layout, plan(layout, Change()), SILENT, print, print).run()
            await wait_until(lambda: second.context("n0").ledger.sites.state == "standby")
            await second.wait_registered("n0")
            await second.stop("n1")
            await admin.promote_site((await admin.site_status())[1], "main", accept_data_loss=True)
            assert [b"kept"] == await second.read("n0")


async def unexported(sites):
    holdings = await retirement.inspect(await retirement.find(sites.admin, "broker-a"))
    return [item.detail for item in holdings.remainders if item.kind == "unexported"]


async def test_a_group_is_not_empty_until_its_old_site_has_rejoined(tmp_path):
    async with two_sites(tmp_path) as sites:
        async with only_at(sites) as connection:
            await put(connection, b"lost", {}, born_timestamp=sites.context("n0").now_ms())
            assert not await unexported(sites)
        await wait_routed(sites, "n1")
        assert await unexported(sites)
        await sites.stop("n0")
        assert await unexported(sites)
        await sites.start("n0")
        await sites.admin.rejoin_site(await sites.wait_state("superseded", "n0"), "main")
        await sites.wait_state("standby", "n0")
        assert not await unexported(sites)


@pytest.mark.parametrize("stage", [Stage.SEALED, Stage.RETIRED], ids=["retiring", "removed"])
async def test_the_export_of_a_retired_group_is_resent_to_another(
    tmp_path, run, file, monkeypatch, stage
):
    async with two_sites(tmp_path) as sites:
        async with only_at(sites) as connection:
            await put(connection, b"lost", {}, born_timestamp=sites.context("n0").now_ms())
        await wait_routed(sites, "n1")
        await run(sites, "export", "main", file)
        async with second_group(sites, tmp_path, "n0") as second:
            admin, state = sites.admin, sites.context("n1").state
            await admin.update_topic(TOPIC, broker_address=second.context("n0").config.advertised)
            group = await retirement.find(admin, "broker-a")
            await wait_until(partial(retirement.check, group), retry_on=ClientError)
            for step in range(Stage.RETIRING, stage + 1):
                await group.set_stage(Stage(step), (), state.queues.messages_total)
            if stage is Stage.RETIRED:
                monkeypatch.setattr(retirement, "POLLS_MAX", 2)  # It would wait for n0 in vain.
                assert {} == await retirement.remove(admin, "broker-a", force=True)

            async def has_left():
                table = sites.name_servers["west"].table
                if stage is Stage.RETIRED and not table.removed_groups():
                    return False
                route = await Admin(sites.addresses["west"]).topic_route(TOPIC)
                return queue_counts(route).keys() == {"broker-b"}

            await wait_until(has_left, retry_on=ClientError)
            for _ in range(2):
                await run(sites, "resend", file)
                assert [b"lost"] == await second.read("n0")
