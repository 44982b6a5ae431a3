"""Neither site deletes an object that the other one needs, and missing objects are reported."""

from contextlib import asynccontextmanager
from functools import partial

import pytest

from chaos.doubles.memory_store import Fault, MemoryStore
from dledger_py.broker.archive import garbage, standby_objects
from dledger_py.broker.environment import Environment
from dledger_py.broker.retention import retention
from dledger_py.broker.sites import switch
from dledger_py.client.errors import ResponseError
from tests.broker.archive.bucket_groups import names, open_world
from tests.polling import wait_until
from tests.sites.site_archives import ActiveSite, rejoin_main, wait_missing_chunks
from tests.sites.two_sites import two_sites


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(garbage, "STANDBY_WAIT_S", 0.05)
    monkeypatch.setattr(retention, "CHECK_INTERVAL_S", 3600)  # It would drop the tests' chunks.
    return open_world(monkeypatch)


@asynccontextmanager
async def sites_with_buckets(folder, main, west):
    async with two_sites(folder, set_up=False) as sites:
        sites.group.environments = {"n0": Environment(bucket=main), "n1": Environment(bucket=west)}
        await sites.set_up()
        yield sites, ActiveSite(sites)


async def collect_until(active, condition):
    async def is_reached():
        await active.collect()
        return condition()

    await wait_until(is_reached, interval_s=0.05)


@pytest.mark.parametrize("returns", [True, False], ids=["returns", "is removed"])
async def test_objects_stay_while_a_standby_is_down(tmp_path, world, returns):
    async with sites_with_buckets(tmp_path, world.bucket, world.bucket) as (sites, active):
        chunk = await active.archive(b"old")
        await sites.wait_replicated()
        await sites.stop("n1")
        await active.drop(chunk)
        await world.pass_days(100, active)
        assert world.chunks() == names(chunk)
        assert len(world.claims()) == 1
        await (sites.start("n1") if returns else sites.admin.remove_member("n1"))
        await collect_until(active, lambda: not world.chunks())


@pytest.mark.parametrize("keeps_running", [True, False])
async def test_both_sites_keep_their_objects_and_claims_until_the_rejoin(
    tmp_path, world, keeps_running
):
    async with sites_with_buckets(tmp_path, world.bucket, world.bucket) as (sites, active):
        for_main, for_west = await active.archive(b"main"), await active.archive(b"west")
        await world.pass_days(0, active)
        await sites.wait_replicated()
        await sites.stop("n0")
        claims = world.claims()
        await sites.promote()
        await active.drop(for_main)
        await world.pass_days(100, active)
        if keeps_running:  # The sites take turns, so that they never meet.
            claims = world.claims() - claims
            await sites.stop("n1")
            await sites.start("n0", namesrv=())
            await active.drop(for_west)
            await world.pass_days(100, active)
            assert claims < world.claims()
            claims = world.claims() - claims
            await sites.start("n1")
        else:
            await sites.start("n0")
        await sites.wait_state("superseded", "n0")
        await world.pass_days(100, active)
        assert world.chunks() == names(for_main, for_west)
        assert claims < world.claims()

        await rejoin_main(sites)
        await collect_until(active, lambda: len(world.chunks()) == len(world.claims()) == 1)
        await sites.stop("n0")  # A switch needs a member that has name servers.
        await sites.start("n0")
        switch = partial(sites.admin.switch_site, await sites.wait_state("standby", "n0"), "main")
        await wait_until(switch, "n0 to catch up", retry_on=ResponseError)
        assert await active.read(for_west) == b"west"


@pytest.mark.parametrize("lookups_max", [0, 8], ids=["listing", "lookups"])
async def test_a_switch_waits_for_the_replica_of_the_bucket(
    tmp_path, world, monkeypatch, lookups_max
):
    monkeypatch.setattr(standby_objects, "LOOKUPS_MAX", lookups_max)
    replica = MemoryStore()
    async with sites_with_buckets(tmp_path, world.bucket, replica) as (sites, active):
        chunk = await active.archive(b"old")
        await wait_until(lambda: sites.context("n1").archive.held)
        await wait_missing_chunks(sites, "n1", 1)
        with monkeypatch.context() as patch:
            patch.setattr(switch, "CHUNKS_TIMEOUT_S", 0.1)
            await sites.wait_replicated()
            with pytest.raises(ResponseError, match="lacks 1 chunks"):
                await sites.admin.switch_site(await sites.status(), "west")
        replica.objects.update(world.bucket.objects)
        await wait_missing_chunks(sites, "n1", 0)
        await sites.admin.switch_site(await sites.status(), "west")
        assert await active.read(chunk) == b"old"
        await active.archive(b"only in the replica")
        await sites.wait_replicated()
        await wait_missing_chunks(sites, "n0", 1)


@pytest.mark.parametrize("has_settings", [True, False])
async def test_objects_that_the_standby_cannot_reach_are_missing(
    tmp_path, world, monkeypatch, has_settings
):
    monkeypatch.setattr(standby_objects, "LIST_INTERVAL_S", 0.1)
    west = world.bucket if has_settings else None
    async with sites_with_buckets(tmp_path, world.bucket, west) as (sites, active):
        await active.archive(b"old")
        await sites.wait_replicated()
        await wait_until(lambda: sites.context("n1").archive.held)
        await wait_missing_chunks(sites, "n1", 0 if has_settings else 1)
        world.bucket.outage = Fault.UNREACHABLE
        await wait_missing_chunks(sites, "n1", 1)


@pytest.mark.parametrize("has_objects", [True, False])
@pytest.mark.parametrize("event", ["repair", "outage for all"])
async def test_a_new_voter_must_reach_the_bucket_unless_no_voter_can(
    tmp_path, world, has_objects, event
):
    endpoint = MemoryStore()
    endpoint.objects, endpoint.outage = world.bucket.objects, Fault.UNREACHABLE
    async with two_sites(tmp_path, 3, 1, set_up=False) as sites:
        sites.west = ()
        sites.group.environments = {name: Environment(bucket=world.bucket) for name in sites.main}
        sites.group.environments["n3"] = Environment(bucket=endpoint)
        await sites.set_up()
        if has_objects:
            await ActiveSite(sites).archive(b"old")
        await sites.start("n3")
        leader = await sites.leader()
        ledger, dead = sites.context(leader).ledger, min({*sites.main} - {leader})
        await sites.stop(dead)
        await ledger.moves.start("n3", sites.group.peer("n3"), dead)
        running = [sites.context(name).ledger for name in {*sites.main} - {dead}]
        await wait_until(
            lambda: any("cannot read the bucket" in m.moves.blocked_by for m in running)
        )
        assert "n3" not in ledger.members.voters

        if event == "repair":
            endpoint.outage = None
        else:
            world.bucket.outage = Fault.UNREACHABLE
        await wait_until(lambda: "n3" in ledger.members.voters)
