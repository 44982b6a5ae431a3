"""Standby members follow the log, stay out of the way, and report their lag."""

import shutil
from types import SimpleNamespace

import pytest
import trio

from dledger_py.admin import Admin
from dledger_py.admin.broker_groups import settings
from dledger_py.broker.leadership import feature_levels
from dledger_py.client.errors import ResponseError
from tests.polling import wait_until
from tests.sites.site_states import outrun_the_standby, stall_a_copy
from tests.sites.two_sites import two_sites

SMALL_LOG = {
    "ledger": {"segment_size_bytes": 4096},
    "retention_bytes": 8192,
    "keep_unfinished": False,
}


async def test_a_standby_member_is_in_no_route_and_cannot_be_made_the_leader(tmp_path):
    async with two_sites(tmp_path) as sites:
        await wait_until(lambda: sites.context("n1").registrar.statistics().registered == 2)
        assert sites.routed("main") == sites.routed("west") == {0: "n0"}
        with pytest.raises(ResponseError, match="n1 is not a voter"):
            await sites.admin.transfer_leader("n1")


async def test_a_replaced_standby_member_stays_at_its_site(tmp_path):
    async with two_sites(tmp_path, ledger={"election_timeout_ms": 2000}) as sites:
        await sites.stop("n1")
        shutil.rmtree(tmp_path / "n1")
        await sites.admin.replace_member("n1", force=True)
        await sites.start("n1")
        assert (await sites.wait_state("standby", "n1")).statuses["n1"].site == "west"


async def test_an_invalid_or_third_site_is_refused(tmp_path):
    async with two_sites(tmp_path) as sites:
        for site, reason in (("east", "at most two sites"), ("West", "invalid"), ("", "invalid")):
            with pytest.raises(ResponseError, match=reason):
                await sites.admin.add_member("n7", sites.group.peer("n1"), site=site)


async def test_the_standby_site_alone_reports_what_it_lacks(tmp_path, monkeypatch):
    async with two_sites(tmp_path) as sites:
        west = Admin(sites.addresses["west"])

        async def lag_if(condition):
            (group,) = await west.site_status()
            return group.best_standby and condition(lag := group.best_standby.lag) and lag

        await wait_until(lambda: lag_if(lambda lag: lag.in_contact and lag.messages == 0))
        driver = sites.context("n1").ledger.parts.driver
        monkeypatch.setattr(driver.site_gate, "_guard", SimpleNamespace(accepts=lambda _: False))
        await sites.send(b"1", b"2", b"3")
        sent_at = trio.current_time()
        await wait_until(lambda: lag_if(lambda lag: lag.messages == 3), interval_s=0.05)
        await sites.stop("n0")
        await wait_until(lambda: lag_if(lambda lag: not lag.in_contact), interval_s=0.1)
        elapsed_s = trio.current_time() - sent_at
        lag = await lag_if(bool)
        assert lag.messages == 3
        assert lag.behind_ms >= 1000 * elapsed_s


async def test_a_setting_that_changed_while_the_standby_was_down_survives_a_promotion(tmp_path):
    async with two_sites(tmp_path) as sites:
        await sites.stop("n1")
        await settings.update(sites.admin, {"fileReservedTime": "500"})
        await sites.start("n1", max_message_bytes=1000)
        meter = sites.nodes["n1"].brokers[0].parts.lag_meter.current
        await sites.wait_replicated()
        await wait_until(lambda: meter.lag() and meter.lag().in_contact)
        assert meter.lag().different_settings == ("max_message_bytes",)
        await sites.stop("n0")
        await sites.promote()
        assert 500 == sites.context(await sites.leader()).config.retention_hours


async def test_a_standby_that_is_down_does_not_hold_back_the_feature_level(tmp_path, monkeypatch):
    async with two_sites(tmp_path) as sites:
        leader, proposed = sites.nodes["n0"].brokers[0], []

        async def commit(self, command):
            proposed.append(command.level)

        monkeypatch.setattr(feature_levels, "HIGHEST", feature_levels.HIGHEST + 1)
        monkeypatch.setattr(type(leader.context.proposer), "commit", commit)
        await leader.parts.feature_levels.current.check()
        assert proposed == []  # The standby member runs, and supports only the current level.
        await sites.stop("n1")
        await wait_until(lambda: not leader.context.ledger.is_connected_to("n1"))
        await leader.parts.feature_levels.current.check()
        assert set(proposed) == {feature_levels.HIGHEST}


async def test_a_standby_catches_up_by_itself_after_the_log_was_trimmed(tmp_path, monkeypatch):
    async with two_sites(tmp_path, **SMALL_LOG) as sites:
        await outrun_the_standby(sites, monkeypatch)
        await sites.start("n1")
        await sites.wait_replicated()
        await sites.wait_state("standby", "n1")
        assert (await sites.read("n1"))[-1] == b"last"


async def test_a_standby_can_be_promoted_with_its_old_log_during_a_copy(tmp_path, monkeypatch):
    async with two_sites(tmp_path, **SMALL_LOG) as sites:
        await sites.send(b"old")
        await sites.wait_replicated()
        await stall_a_copy(sites, monkeypatch)
        await sites.stop("n0")
        await sites.wait_state("standby", "n1")
        await sites.promote()
        await sites.send(b"new")
        assert await sites.read("n1") == [b"old", b"new"]
        await wait_until(lambda: not list((tmp_path / "n1/incoming").glob("*.log")))


async def test_a_copy_during_a_promotion_does_not_come_from_the_old_site(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger_py.broker.retention.retention.LAGGING_MEMBER_BYTES_MAX", 0)
    async with two_sites(tmp_path, 2, 2, **SMALL_LOG) as sites:
        await sites.stop("n3")
        logs = [sites.context(name).ledger.log for name in ("n0", "n1", "n2")]
        end = max(log.last_index for log in logs)
        while min(log.first_index for log in logs) <= end + 1:
            await sites.send(bytes(1000))
        await sites.stop("n2")
        await sites.send(b"lost")
        await sites.wait_replicated()
        await sites.stop("n0", "n1")
        await sites.start("n0", "n2", "n3")  # `main` is reachable, but has no majority.
        await sites.wait_state("standby", "n2", "n3")
        with trio.fail_after(30):
            await sites.promote()
        await sites.stop("n0")
        await sites.send(b"new")
        await sites.wait_replicated()
        assert {b"lost", b"new"}.intersection(await sites.read("n3")) == {b"new"}
