"""A forced promotion, and the return of the old site."""

from datetime import timedelta

import pytest
import trio

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask
from dledger_py.broker.environment import Environment
from dledger_py.client import TransactionState, connect
from dledger_py.client.errors import ResponseError
from dledger_py.ledger.ledger import Ledger
from dledger_py.ledger.peers.peer_link import PeerLink
from dledger_py.remoting.commands.sites import FenceMember, TakeOver
from dledger_py.runtime.host import RealHost
from dledger_py.terms import epoch_of, first_term_of
from tests.broker.running_brokers import pull, send
from tests.polling import wait_until
from tests.sites.site_states import lose_main
from tests.sites.two_sites import TOPIC, interrupt_promotion, two_sites


async def test_a_consumer_that_has_read_lost_messages_skips_no_new_one(tmp_path):
    async with two_sites(tmp_path) as sites:
        await lose_main(sites)
        await sites.promote()
        new = [b"new %d" % number for number in range(5)]
        await sites.send(*new)
        assert await sites.read("n1", offset=3) == new
        assert await sites.read("n1") == [b"shared", *new]


async def test_a_dry_run_changes_nothing_and_a_repetition_does_nothing(tmp_path):
    async with two_sites(tmp_path) as sites:
        await lose_main(sites)
        ledger = sites.context("n1").ledger
        preview = await sites.admin.promote_site(await sites.status(), "west", force=True)
        assert preview.state == "standby"
        assert epoch_of(ledger.view.term) == 0
        assert (await sites.promote()).state != "active"
        assert (await sites.promote()).state == "active"
        assert ledger.view.term == first_term_of(1)


async def test_a_promotion_needs_a_lost_main_site_and_a_majority_of_the_standby(tmp_path):
    async with two_sites(tmp_path, 1, 3) as sites:
        with pytest.raises(ResponseError, match="dledger site switch west"):
            await sites.promote()
        await sites.stop("n0", "n2", "n3")
        with pytest.raises(ResponseError, match="needs a majority of the 3 members"):
            await sites.promote()
        assert not sites.context("n1").ledger.sites.is_fenced


async def test_the_most_complete_log_is_kept_and_the_others_need_no_copy(tmp_path):
    async with two_sites(tmp_path, 1, 3) as sites:
        await lose_main(sites, running=["n3"])
        await sites.start("n3")
        nodes = dict(sites.nodes)
        assert (await sites.promote()).node == "n3"
        await sites.wait_replicated()
        assert await sites.read("n1") == [b"shared", b"lost 1", b"lost 2"]
        assert sites.nodes == nodes


async def test_a_standby_member_that_missed_the_promotion_gives_up_its_longer_log(tmp_path):
    async with two_sites(tmp_path, 1, 3) as sites:
        await lose_main(sites, running=["n3"])
        await sites.promote()
        await sites.send(b"new")
        await sites.start("n3")
        await sites.wait_state("active", "n3")
        await sites.wait_replicated()
        assert await sites.read("n3") == [b"shared", b"new"]


@pytest.mark.parametrize("took_over", [False, True])
async def test_an_interrupted_promotion_is_completed_by_repeating_it(tmp_path, took_over):
    async with two_sites(tmp_path, 1, 3) as sites:
        await lose_main(sites, running=["n3"])
        await sites.start("n3")
        for name in ("n2", "n3"):
            async with sites.dial(name) as connection:
                await connection.call(FenceMember(term=first_term_of(1)))
        await sites.stop("n1", "n2")
        if took_over:
            async with sites.dial("n3") as connection:
                await connection.call(TakeOver(term=first_term_of(1)))
        await sites.stop("n3")
        await sites.start("n1", "n2")
        await sites.wait_state("fenced", "n2")
        await sites.promote()
        await sites.send(b"new")
        await sites.start("n3")
        await sites.wait_replicated()
        await sites.wait_state("active", *sites.west)
        assert await sites.read("n3") == [b"shared", b"new"]


@pytest.mark.parametrize("took_over_before", [False, True])
async def test_a_member_with_lost_entries_completes_the_majority_of_a_promotion(
    tmp_path, took_over_before
):
    async with two_sites(tmp_path, 1, 3) as sites:
        await lose_main(sites, running=["n3"])
        if took_over_before:
            await sites.stop("n1")
            await sites.start("n3")
            await interrupt_promotion(sites, 1, leader="n3", stopped="n2")
            await sites.stop("n3")
            await sites.start("n1", "n2")
        await interrupt_promotion(sites, 3, leader="n1", stopped="n2")
        await sites.start("n3")
        with trio.fail_after(30):
            await sites.send(b"new", at=["n1"])
        await sites.wait_replicated()
        assert await sites.read("n3") == [b"shared", b"new"]


@pytest.mark.parametrize("informant", ["member", "name server"])
async def test_the_old_site_stops_serving_when_it_learns_of_the_promotion(tmp_path, informant):
    async with two_sites(tmp_path) as sites:
        await lose_main(sites)
        await sites.promote()
        await wait_until(lambda: sites.routed("main") == sites.routed("west") == {0: "n1"})
        if informant == "name server":
            await sites.stop("n1")
        await sites.start("n0", **({"namesrv": ()} if informant == "member" else {}))
        await wait_until(lambda: sites.context("n0").ledger.sites.is_superseded)
        assert "n0" not in sites.routed("main").values()
        await sites.stop("n0", *(["n1"] if informant == "member" else []))
        await sites.start("n0", namesrv=())
        async with sites.dial("n0") as connection:
            for request in (send, pull):
                with pytest.raises(ResponseError, match="a site was promoted"):
                    await request(connection, TOPIC)


async def test_the_old_site_keeps_its_log_until_it_rejoins_and_can_then_take_over(tmp_path):
    async with two_sites(tmp_path, 3, 1) as sites:
        await lose_main(sites)
        await sites.promote()
        await sites.send(b"new")
        await sites.start(*sites.main)
        group = await sites.wait_state("superseded", *sites.main)
        assert [group.statuses[name].messages for name in sites.main] == [3, 3, 3]
        ledgers = [sites.context(name).ledger for name in sites.main]
        await wait_until(lambda: all(ledger.is_connected_to("n3") for ledger in ledgers))
        with pytest.raises(ResponseError, match=r"site rejoin main'.*site switch main'"):
            await sites.promote("main")
        assert await sites.admin.rejoin_site(group, "main") == sites.main
        group = await sites.wait_state("standby", *sites.main)
        leader = await sites.admin.switch_site(group, "main")
        await sites.send(b"back")
        assert await sites.read(leader.node) == [b"shared", b"new", b"back"]


async def test_a_promotion_takes_the_routes_from_a_running_old_site_and_stops_it(
    tmp_path, monkeypatch
):
    async with two_sites(tmp_path, register_period_s=60) as sites:
        monkeypatch.setattr(PeerLink, "send", lambda *_: None)  # Only the name servers reach both.
        monkeypatch.setattr(Ledger, "is_connected_to", lambda *_: False)
        await sites.send(b"lost")
        await sites.promote()
        with trio.fail_after(40):  # Sooner than its next periodic registration.
            await sites.wait_state("superseded", "n0")
        await wait_until(lambda: sites.routed("main") == sites.routed("west") == {0: "n1"})
        assert sites.name_servers["main"].table.topic_route(TOPIC) is None


async def test_a_promotion_undoes_later_commits_recalls_and_verdicts_together(tmp_path):
    async def check(message):
        return TransactionState.COMMIT

    async def receive(mq, topic):
        async with mq.consumer("billing", topic, from_="first") as messages:
            message = await anext(messages)
            message.ack()
            return message.body

    async with two_sites(tmp_path) as sites:
        address = sites.addresses["west"]
        async with connect(address, producer_group="shop", check=check, timeout_s=30) as mq:
            await mq.send("plain", b"consumed")
            timer = await mq.send("timers", b"recalled", delay=timedelta(hours=1))
            async with mq.transaction("halves", b"committed"):
                await sites.wait_replicated()
                await sites.stop("n1")
            await mq.recall(timer)
            assert await receive(mq, "plain") == b"consumed"
        await sites.stop("n0")
        host = RealHost()
        now_ns, uptime_ns, two_hours_ns = host.now_ns, host.uptime_ns, 2 * 3600 * 10**9
        host.now_ns = lambda: now_ns() + two_hours_ns
        host.uptime_ns = lambda: uptime_ns() + two_hours_ns
        sites.group.environments["n1"] = Environment(host=host)
        await sites.start("n1", transaction_check_interval_ms=500)
        await sites.wait_state("standby", "n1")
        await sites.promote()
        async with connect(address, producer_group="shop", check=check, timeout_s=30) as mq:
            await mq.send("halves-producer", b"connects the producer")
            received = [await receive(mq, topic) for topic in ("plain", "timers", "halves")]
        assert received == [b"consumed", b"recalled", b"committed"]


async def test_a_member_that_was_down_until_after_the_way_back_can_still_rejoin(tmp_path):
    async with two_sites(tmp_path, 3, 1) as sites:
        await lose_main(sites)
        await sites.promote()
        await sites.start("n0", "n1")
        await sites.admin.rejoin_site(await sites.wait_state("superseded", "n0", "n1"), "main")
        await sites.admin.switch_site(await sites.wait_state("standby", "n0", "n1"), "main")
        await sites.start("n2")
        await sites.admin.rejoin_site(await sites.wait_state("superseded", "n2"), "main")
        await sites.wait_state("active", "n2")


async def test_even_a_super_user_cannot_fence_a_member_directly(tmp_path):
    ClusterKeys.create(tmp_path / "key")
    access = AccessSettings(mode="enforcing", key_file=str(tmp_path / "key"))
    async with two_sites(tmp_path, access=access) as sites:
        await sites.admin.create_user("ops", "a secret", super_user=True)
        await sites.wait_replicated()
        ops = Admin(sites.addresses["west"], access_key="ops", secret_key="a secret")
        with pytest.raises(ResponseError, match="only servers"):
            await ask(
                ops, sites.context("n1").config.advertised, FenceMember(term=first_term_of(1))
            )
