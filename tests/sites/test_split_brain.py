"""A promotion while the old site still runs, and members that respond only with errors."""

import re
from contextlib import asynccontextmanager

import pytest
import trio
from click.testing import CliRunner

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.admin import Admin
from dledger_py.broker.sites import peers
from dledger_py.cli.site.switching import site
from dledger_py.client import connect
from dledger_py.client.errors import AccessDenied, ResponseError, TlsFailed, Unreachable
from dledger_py.client.transport import routes
from dledger_py.ledger.ledger import Ledger
from dledger_py.ledger.peers.peer_link import PeerLink
from dledger_py.proxy import name_servers
from dledger_py.proxy.connections import Connections
from dledger_py.remoting.commands.sites import AnnouncePromotion
from dledger_py.terms import epoch_of
from tests.broker.running_brokers import send
from tests.polling import wait_until
from tests.sites.two_sites import TOPIC, two_sites


@asynccontextmanager
async def cut_sites(folder, monkeypatch, west=1):
    """Yield two sites that cannot reach each other, after `main` has stored two more messages."""
    async with two_sites(folder, 1, west) as sites:
        await sites.send(b"shared")
        await sites.wait_replicated()
        await sites.stop(*sites.main, *sites.west)
        connect_to_member = peers.connect_to_member

        def connect_within_site(broker, node):
            if (node in sites.main) != (broker.config.node in sites.main):
                raise Unreachable(node, "the link is cut")
            return connect_to_member(broker, node)

        monkeypatch.setattr(peers, "connect_to_member", connect_within_site)
        monkeypatch.setattr(PeerLink, "send", lambda *_: None)
        monkeypatch.setattr(Ledger, "is_connected_to", lambda *_: False)
        await sites.start(*sites.main, namesrv=(sites.addresses["main"],))
        await sites.start(*sites.west, namesrv=(sites.addresses["west"],))
        await sites.send(b"lost 1", b"lost 2")
        await sites.wait_state("standby", *sites.west)
        await sites.wait_registered(*sites.main, *sites.west)
        yield sites


def hide(monkeypatch, *addresses, error=Unreachable):
    """Make these servers fail for the operator, and return the set of hidden addresses."""
    hidden, connect_to = set(addresses), Admin._connect_to

    def connect_unless_hidden(admin, address, timeout_s=None):
        if address in hidden:
            raise error(address, "certificate has expired" if error is TlsFailed else "no route")
        return connect_to(admin, address, timeout_s)

    monkeypatch.setattr(Admin, "_connect_to", connect_unless_hidden)
    return hidden


async def run_site(sites, *arguments):
    arguments = (*arguments, "-n", ";".join(sites.addresses.values()))
    return await trio.to_thread.run_sync(lambda: CliRunner().invoke(site, arguments))


async def assert_main_is_stopped(sites):
    async with sites.dial("n0") as connection:
        with pytest.raises(ResponseError, match="a site was promoted"):
            await send(connection, TOPIC)
    assert not sites.routed("main")


async def test_a_promotion_stops_the_old_site_that_only_the_operator_reaches(tmp_path, monkeypatch):
    async with cut_sites(tmp_path, monkeypatch) as sites:
        preview = await sites.admin.promote_site(await sites.status(), "west")
        assert (preview.stopped, preview.lag.messages) == (("n0",), 2)
        group = await sites.status()
        assert group.best_standby.lag.messages == 2
        await sites.send(b"lost 3", at=sites.main)
        promotion = await sites.admin.promote_site(group, "west", accept_data_loss=True)
        assert (promotion.stopped, promotion.lag.messages) == (("n0",), 3)
        await assert_main_is_stopped(sites)
        await sites.stop("n0")
        await sites.start("n0", namesrv=())
        await assert_main_is_stopped(sites)


async def test_the_old_name_server_stops_the_members_that_are_out_of_reach(tmp_path, monkeypatch):
    async with cut_sites(tmp_path, monkeypatch) as sites:
        hide(monkeypatch, sites.context("n0").config.advertised)
        assert list((await sites.promote()).unreached) == ["n0"]
        assert not sites.routed("main")
        await wait_until(lambda: sites.context("n0").ledger.sites.is_superseded)


async def test_a_member_that_keeps_serving_is_reported(tmp_path, monkeypatch):
    async with cut_sites(tmp_path, monkeypatch) as sites:
        del sites.context("n0").routes.by_code[AnnouncePromotion.code]
        hidden = hide(monkeypatch, sites.addresses["main"])
        result = await run_site(sites, "promote", "west", "--accept-data-loss")
        assert result.exit_code == 1
        assert "SPLIT BRAIN: n0 could not be stopped" in result.stderr
        hidden.clear()
        await sites.promote()  # Its name server can stop it.
        await wait_until(lambda: sites.context("n0").ledger.sites.is_superseded)


async def test_a_promotion_that_cannot_succeed_stops_nothing(tmp_path, monkeypatch):
    async with cut_sites(tmp_path, monkeypatch, west=3) as sites:
        await sites.stop("n2", "n3")
        with pytest.raises(ResponseError, match="needs a majority"):
            await sites.promote()
        await sites.send(b"still accepted", at=sites.main)
        assert sites.routed("main") == {0: "n0"}


@pytest.mark.parametrize("is_member_hidden", [False, True])
async def test_the_status_reports_a_split_brain_and_a_repeated_promotion_ends_it(
    tmp_path, monkeypatch, is_member_hidden
):
    async with cut_sites(tmp_path, monkeypatch) as sites:
        hidden = hide(monkeypatch, sites.context("n0").config.advertised, sites.addresses["main"])
        await sites.promote()
        hidden.intersection_update([sites.context("n0").config.advertised] * is_member_hidden)
        result = await run_site(sites, "status")
        assert result.exit_code == 1
        assert "SPLIT BRAIN: west was promoted, but main has not" in result.stdout
        result = await run_site(sites, "status", "--json")
        assert re.findall(r'"splitBrain": (\w+)', result.stdout) == ["true", "false"]

        result = await run_site(sites, "promote", "west", "--accept-data-loss")
        expected = "n0 was not reached" if is_member_hidden else "n0 was stopped"
        assert expected in result.stdout
        assert ("may still acknowledge writes" in result.stdout) == is_member_hidden
        await wait_until(lambda: sites.context("n0").ledger.sites.is_superseded)
        await assert_main_is_stopped(sites)
        assert (await run_site(sites, "status")).exit_code == 0


async def test_clients_and_proxies_leave_a_site_that_cannot_be_stopped(tmp_path, monkeypatch):
    monkeypatch.setattr(routes, "REFRESH_INTERVAL_S", 0.05)
    monkeypatch.setattr(name_servers, "COMPARE_INTERVAL_S", 0.05)
    async with cut_sites(tmp_path, monkeypatch) as sites:
        servers, nursery = tuple(sites.addresses.values()), sites.group.nursery
        main, west = (sites.context(name).config.advertised for name in ("n0", "n1"))
        proxy = name_servers.NameServers(servers, Connections(nursery, None, None))
        nursery.start_soon(proxy.compare_regularly)

        async def leaders():
            await proxy.refresh()
            receipt = await mq.send(TOPIC, b"x")
            is_at_west = receipt.queue_offset > 1_000_000  # The promotion has left a gap.
            return proxy.groups["broker-a"].leader, west if is_at_west else main

        async def have_moved():
            return await leaders() == (west, west)

        async with connect(servers) as mq:
            assert await leaders() == (main, main)
            hide(monkeypatch, main, sites.addresses["main"])
            await sites.promote()
            await wait_until(have_moved)
        assert sites.context("n0").leadership.leads


async def test_the_old_site_can_win_a_split_brain_without_knowing_of_it(tmp_path, monkeypatch):
    async with cut_sites(tmp_path, monkeypatch) as sites:
        hidden = hide(monkeypatch, sites.context("n0").config.advertised, sites.addresses["main"])
        await sites.promote()
        hidden.clear()
        assert (await sites.promote("main")).stopped == ("n1",)
        assert sites.context("n1").ledger.sites.is_superseded
        assert epoch_of(sites.context("n0").ledger.view.term) in (2, 4)
        assert await sites.read("n0") == [b"shared", b"lost 1", b"lost 2"]


async def test_a_server_with_an_expired_certificate_counts_as_down(tmp_path, monkeypatch):
    async with cut_sites(tmp_path, monkeypatch) as sites:
        main = sites.context("n0").config.advertised, sites.addresses["main"]
        hide(monkeypatch, *main, error=TlsFailed)
        result = await run_site(sites, "status")
        assert result.exit_code == 0
        assert "n0 is down: " in result.stdout
        assert "certificate has expired" in result.stdout
        for name in ("main", "west"):
            assert "certificate has expired" in (await run_site(sites, "switch", name)).stderr
        promotion = await sites.promote()
        assert "certificate has expired" in promotion.unreached["n0"]
        assert sites.context("n1").leadership.leads


async def test_an_old_site_that_lacks_the_user_does_not_hide_the_new_one(tmp_path, monkeypatch):
    ClusterKeys.create(tmp_path / "key")
    access = AccessSettings(mode="enforcing", key_file=str(tmp_path / "key"))
    async with two_sites(tmp_path, access=access) as sites:
        await sites.admin.create_user("old", "a secret", super_user=True)
        await sites.wait_replicated()
        await sites.stop("n0")
        await sites.promote()
        await sites.admin.create_user("new", "a secret", super_user=True)
        monkeypatch.setattr(PeerLink, "send", lambda *_: None)
        await sites.start("n0", namesrv=())
        await sites.leader(sites.main)
        admin = Admin(sites.addresses["west"], access_key="new", secret_key="a secret")
        (group,) = await admin.site_status()
        assert group.leader.node == "n1"
        assert "access denied" in group.failure_of("n0")
        assert (await admin.health()).serves
        with pytest.raises(AccessDenied):
            await Admin(sites.addresses["west"], access_key="new", secret_key="no").site_status()


async def test_one_expired_certificate_does_not_hide_the_other_members_events(
    tmp_path, monkeypatch
):
    async with two_sites(tmp_path) as sites:
        await sites.admin.switch_site(await sites.status(), "west")
        await wait_until(lambda: sites.routed("main") == {0: "n1"})
        await wait_until(lambda: sites.name_servers["main"].table.sites.has_standbys)
        hide(monkeypatch, sites.context("n0").config.advertised, error=TlsFailed)
        assert "n1" in {event.node for event in await sites.admin.events()}
