"""A standby member that was removed while it was down is not promoted apart from its site."""

from contextlib import asynccontextmanager

import pytest
from attrs import evolve

from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask
from dledger_py.broker.waiting.removal_record import is_removed
from dledger_py.client.errors import ResponseError
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.sites import GetSiteStatus, SiteStatus
from dledger_py.terms import epoch_of
from tests.addresses import name_server_address
from tests.polling import wait_until
from tests.sites.two_sites import two_sites


@asynccontextmanager
async def replaced_standby(folder):
    """Yield two sites at which n2 has taken the place of n1, which is down and has its data."""
    async with two_sites(folder, 1, 2, set_up=False) as sites:
        sites.west = ("n1",)
        await sites.set_up()
        await sites.send(b"old")
        await sites.wait_replicated()
        await sites.stop("n1")
        await sites.admin.remove_member("n1")
        await sites.start("n2")
        await sites.admin.add_member("n2", sites.group.peer("n2"), site="west")
        await sites.wait_state("standby", "n2")
        await sites.wait_registered("n0", "n2")
        sites.west = ("n1", "n2")
        yield sites


async def start_name_server(sites, folder):
    server = NameServer(NamesrvConfig(listen=name_server_address(), data_dir=folder))
    ((host, port),) = await sites.group.nursery.start(server.run)
    return f"{host}:{port}"


async def start_registered(sites, name, *name_servers):
    await sites.start(name, namesrv=name_servers)
    await sites.wait_registered(name)


async def promote(*name_servers):
    admin = Admin(name_servers)
    (group,) = await admin.site_status()
    return await admin.promote_site(group, "west", accept_data_loss=True, force=True)


async def assert_refused(sites, *name_servers):
    with pytest.raises(ResponseError, match="n1 has been removed"):
        await promote(*name_servers)
    assert not epoch_of(sites.context("n1").ledger.view.term)


async def test_the_operator_reaches_a_member_that_knows_of_the_removal(tmp_path):
    async with replaced_standby(tmp_path) as sites:
        await sites.stop("n0")
        empty = await start_name_server(sites, tmp_path / "empty")
        await start_registered(sites, "n1", empty)
        await promote(empty, sites.addresses["west"])
        assert "n2" == await sites.leader()


async def test_a_member_that_cannot_know_of_its_removal_is_promoted_only_by_force(tmp_path, run):
    async with replaced_standby(tmp_path) as sites:
        await sites.stop("n0", "n2")
        empty = await start_name_server(sites, tmp_path / "empty")
        await start_registered(sites, "n1", empty)

        for option in ("--dry-run", "--accept-data-loss"):
            _, errors = await run(empty, "promote", "west", option, code=1)
            assert "n1 may have been removed or replaced" in errors
        (group,) = await Admin(empty).site_status()
        assert "n1 may have been removed" in group.promotion_objection("west")
        assert not epoch_of(sites.context("n1").ledger.view.term)

        await run(empty, "promote", "west", "--accept-data-loss", "--force")
        assert "n1" == await sites.leader()


async def test_a_member_that_ran_until_the_disaster_needs_no_force(tmp_path):
    async with replaced_standby(tmp_path) as sites:
        await wait_until(sites.context("n2").has_caught_up)
        await sites.stop("n0")

        await sites.promote(force=False)

        assert "n2" == await sites.leader()


async def test_a_site_that_was_promoted_twice_is_reported_as_a_split_brain(tmp_path, run):
    async with replaced_standby(tmp_path) as sites:
        await sites.stop("n0")
        await sites.promote()
        await run(sites, "status")
        empty = await start_name_server(sites, tmp_path / "empty")
        await start_registered(sites, "n1", empty)
        await promote(empty)
        await sites.wait_registered("n1")

        both = f"{empty};{sites.addresses['west']}"
        _, errors = await run(both, "status", code=1)
        assert "SPLIT BRAIN" in errors
        assert f"stop {sites.context('n1').config.advertised}," in errors


async def test_a_promotion_that_was_abandoned_does_not_block_the_next_one(tmp_path):
    async with two_sites(tmp_path, 1, 2, set_up=False) as sites:
        sites.west = ("n1",)
        await sites.set_up()
        await sites.stop("n0")
        await sites.promote()
        await sites.stop("n1")
        restarted = await start_name_server(sites, tmp_path / "west")
        await start_registered(sites, "n0", restarted)
        await sites.start("n2", namesrv=(restarted,))
        ledger = sites.context(await sites.leader()).ledger
        await ledger.remove_member("n1")
        await ledger.add_member("n2", sites.group.peer("n2"), site="west")
        await wait_until(lambda: sites.context("n2").ledger.sites.state == "standby")
        await sites.wait_registered("n2")
        await sites.stop("n0")
        await promote(restarted)
        assert "n2" == await sites.leader()


async def test_a_member_remembers_its_removal_until_it_is_added_again(tmp_path):
    async with replaced_standby(tmp_path) as sites:
        await sites.start("n1")
        await wait_until(lambda: is_removed(tmp_path / "n1", 0))
        await sites.stop("n0", "n1", "n2")
        empty = await start_name_server(sites, tmp_path / "empty")
        await start_registered(sites, "n1", empty)
        await assert_refused(sites, empty)

        await sites.start("n0", "n2")
        await sites.leader(sites.main)
        await sites.context("n0").ledger.add_member("n1", sites.group.peer("n1"), site="west")
        await wait_until(lambda: not is_removed(tmp_path / "n1", 0))


async def test_a_member_of_the_other_site_knows_of_the_removal(tmp_path):
    async with two_sites(tmp_path, 2, 3) as sites:
        await sites.stop("n2", "n3")
        await sites.admin.remove_member("n2")
        await sites.wait_replicated()
        await sites.stop("n0", "n1", "n4")
        await sites.start("n0", namesrv=())
        empty = await start_name_server(sites, tmp_path / "empty")
        for name in ("n2", "n3"):
            await start_registered(sites, name, empty)
        with pytest.raises(ResponseError, match="n2 has been removed"):
            await promote(empty)


async def test_the_status_offers_no_promotion_of_a_removed_member(tmp_path):
    async with replaced_standby(tmp_path) as sites:
        await sites.stop("n2")
        await sites.start("n1", namesrv=())
        admin = Admin(sites.addresses["main"])
        (group,) = await admin.site_status()
        address = sites.context("n1").config.advertised
        status = decode_body(SiteStatus, (await ask(admin, address, GetSiteStatus())).body)
        group = evolve(group, statuses={**group.statuses, "n1": status})
        assert "standby" == status.state
        assert status.lag
        assert group.best_standby is None


async def test_a_site_that_missed_a_removal_is_promoted_with_the_remaining_members(tmp_path):
    async with two_sites(tmp_path, 1, 3) as sites:
        await sites.stop(*sites.west)
        for name in ("n1", "n2"):
            await sites.admin.remove_member(name)
        await sites.stop("n0")
        await sites.start(*sites.west)
        await sites.wait_state("standby", *sites.west)
        await sites.promote()
        await sites.send(b"new")
