"""A standby member's log never gets ahead of its local chunks."""

import random
from unittest.mock import Mock

import pytest
import trio
from attrs import evolve

from dledger_py.archive.chunk_format import ChunkId
from dledger_py.broker.archive import channel, copying, peer_server, standby_chunks
from dledger_py.broker.archive.open_chunks import file_name
from dledger_py.broker.retention import retention
from dledger_py.broker.state.names import HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC
from dledger_py.client.errors import ResponseError
from dledger_py.ledger.persistence import snapshotter
from dledger_py.ledger.repair.fetch_client import FetchFailed
from dledger_py.remoting.commands.pop import FROM_FIRST
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.codes import ResponseCode
from tests.broker.pop.pop_harness import pop
from tests.broker.running_brokers import bodies, send
from tests.broker.transaction.transaction_requests import half_send, verdict
from tests.polling import wait_until
from tests.sites.site_archives import (
    SMALL_LOG,
    ActiveSite,
    rejoin_main,
    trim_log,
    wait_missing_chunks,
)
from tests.sites.two_sites import TOPIC, two_sites


class Link:
    """Lets the reads of other members' chunks fail or hang."""

    def __init__(self):
        self.failures, self.fault = 0, None


@pytest.fixture(autouse=True)
def link(monkeypatch):
    link, read = Link(), channel.PeerArchive.read

    async def read_over_link(connection, names, offset):
        if link.fault == "hang":
            await trio.sleep_forever()
        if link.fault == "fail":
            link.failures += 1
            raise FetchFailed("the link is broken")
        return await read(connection, names, offset)

    monkeypatch.setattr(channel.PeerArchive, "read", read_over_link)
    monkeypatch.setattr(standby_chunks, "RETRY_INTERVAL_S", 0.05)
    monkeypatch.setattr(retention, "CHECK_INTERVAL_S", 3600)  # It would drop the tests' chunks.
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.05)
    return link


@pytest.mark.parametrize("is_outrun", [False, True], ids=["append", "copy of the log"])
@pytest.mark.parametrize("recovers", [False, True])
async def test_a_standby_keeps_a_message_in_its_log_until_it_has_the_chunk(
    tmp_path, monkeypatch, link, is_outrun, recovers
):
    monkeypatch.setattr(retention, "LAGGING_MEMBER_BYTES_MAX", 0 if is_outrun else 1 << 30)
    async with two_sites(tmp_path, **SMALL_LOG) as sites:
        async with sites.dial("n0") as connection:
            queues = {"read_queue_nums": 1, "write_queue_nums": 1, "perm": 6}
            rule = "+reserve.mode=forever"
            await connection.call(CreateTopic(topic=TOPIC, attributes=rule, **queues))
        await sites.send(b"old")
        await sites.wait_replicated()
        link.fault = "fail"
        if is_outrun:
            await sites.stop("n1")
        await trim_log(sites)
        if is_outrun:
            await sites.start("n1")
        await wait_until(lambda: link.failures >= 5)
        if recovers:
            link.fault = None
            await sites.wait_replicated()
            assert sites.context("n1").state.archive.chunks
        await sites.stop("n0")
        await sites.wait_state("standby", "n1")
        await sites.promote()
        assert await sites.read("n1") == [b"old"]


@pytest.mark.parametrize("move", ["promotion", "switch"])
async def test_a_new_leader_supplies_the_copy_that_its_majority_needs(tmp_path, monkeypatch, move):
    monkeypatch.setattr(retention, "LAGGING_MEMBER_BYTES_MAX", 0)
    async with two_sites(tmp_path, 1, 3, **SMALL_LOG) as sites:
        await sites.stop("n2")
        end = sites.context("n0").ledger.log.last_index
        async with sites.dial("n0") as connection:
            await connection.call(half_send(), b"half")
        await trim_log(sites)
        await wait_until(lambda: sites.context("n1").ledger.log.first_index > end + 1)
        if move == "switch":
            await sites.admin.switch_site(await sites.status(), "west")
        await sites.wait_replicated()
        await sites.stop("n0", "n1", "n3")
        await sites.start("n1", "n2")
        with trio.fail_after(30):
            if move == "promotion":
                await sites.wait_state("standby", "n1", "n2")
                await sites.promote()
            await sites.send(b"new")
        await sites.wait_replicated()
        assert await sites.read("n2") == [b"new"]
        await wait_until(lambda: sites.context("n2").archive.held)


async def test_a_leader_lists_its_chunks_for_a_standby_only_once_it_is_ready(tmp_path, monkeypatch):
    async with two_sites(tmp_path) as sites:
        chunk = await ActiveSite(sites).archive(b"old", local=True)
        driver = sites.context("n0").ledger.parts.driver
        async with channel.open_peer(sites.context("n1").ledger, "n0") as leader:
            assert await leader.recorded_after(ChunkId(0, 0)) == [file_name(chunk)]
            monkeypatch.setattr(driver, "view", evolve(driver.view, ready=False))
            with pytest.raises(FetchFailed, match="not ready"):
                await leader.recorded_after(ChunkId(0, 0))


async def test_a_chunk_that_no_member_has_does_not_stop_the_log_and_is_reported(tmp_path):
    async with two_sites(tmp_path) as sites:
        await sites.stop("n1")
        chunk = await ActiveSite(sites).archive(b"lost", local=True)
        (tmp_path / "n0/archive" / file_name(chunk)).unlink()
        await sites.start("n1")
        await sites.wait_replicated()
        await wait_missing_chunks(sites, "n1", 1)


async def test_a_new_chunk_waits_for_a_standby_which_then_supplies_its_site(tmp_path):
    async with two_sites(tmp_path, 1, 2) as sites:
        await sites.stop("n2")
        chunk = await ActiveSite(sites).archive(b"new", local=True)
        assert file_name(chunk) in sites.context("n1").archive.held
        await sites.start("n2")
        await wait_until(lambda: sites.context("n2").ledger.is_connected_to("n1"))
        assert copying.sources(sites.context("n2"))[0] == "n1"


@pytest.mark.parametrize("limit", ["time", "growth of the log"])
async def test_the_wait_for_a_slow_standby_is_limited(tmp_path, monkeypatch, link, limit):
    monkeypatch.setattr(copying, "STANDBY_WAIT_S", 0.1 if limit == "time" else 3600)
    monkeypatch.setattr(copying, "RESPONSE_TIMEOUT_S", 3600)
    async with two_sites(tmp_path, ledger={"segment_size_bytes": 65536}) as sites:
        link.fault = "hang"
        sites.group.nursery.start_soon(lambda: ActiveSite(sites).archive(b"new", local=True))
        await wait_until(lambda: sites.context("n1").archive.copying)
        await sites.send(bytes(1 if limit == "time" else 20_000))
        await wait_until(lambda: sites.context("n0").state.archive.chunks)


async def test_files_are_listed_in_pages_and_streamed_after_one_request(tmp_path, monkeypatch):
    monkeypatch.setattr(peer_server, "NAMES_MAX", 2)
    monkeypatch.setattr(peer_server, "RESPONSE_BYTES", 1000)
    async with two_sites(tmp_path) as sites:
        contents = [random.randbytes(size) for size in (10, 20_000, 10, 10, 3000)]
        names = [file_name(await ActiveSite(sites).archive(c, local=True)) for c in contents]
        await sites.wait_replicated()
        standby = sites.context("n1")
        async with channel.open_peer(standby.ledger, "n0") as connection:
            assert await connection.recorded_after((0, 0)) == names
        (tmp_path / "n0/archive" / names[2]).unlink()
        monkeypatch.setattr(channel, "encode_request", sent := Mock(wraps=channel.encode_request))
        assert await copying.copy_from(standby, "n0", names) == names[:2] + names[3:]
        assert [call.args[0].kind.name for call in sent.call_args_list[:2]] == ["STREAM", "VERIFY"]


@pytest.mark.parametrize("move", ["switch", "promotion", "way back"])
async def test_pending_messages_in_chunks_are_delivered_at_the_new_site(tmp_path, move):
    async with two_sites(tmp_path, **SMALL_LOG) as sites:
        pop_job = pop(topic="jobs", init_mode=FROM_FIRST, invisible_time=600_000)
        async with sites.dial("n0") as connection:
            await send(connection, TOPIC, b"level", properties="DELAY\x0114\x02")
            await send(connection, TOPIC, b"timer", properties="TIMER_DELAY_SEC\x01600\x02")
            half = (await connection.call(half_send(queue_id=0), b"half")).header
            await send(connection, "jobs", b"popped")
            assert bodies(await connection.call(pop_job)) == [b"popped"]
        await trim_log(sites)
        await sites.wait_replicated()
        if move == "switch":
            await sites.admin.switch_site(await sites.status(), "west")
        await sites.stop("n0")
        if move != "switch":
            await sites.promote()
        if move == "way back":
            await sites.start("n0")
            await rejoin_main(sites)
            await sites.admin.switch_site(await sites.status(), "main")
            await sites.stop("n1")

        name, broker = await sites.leader(), await ActiveSite(sites).leader()
        archived = set(broker.context.state.archive.topics())
        assert archived == {"jobs", HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC}
        async with sites.dial(name) as connection:
            await connection.call(verdict(half))
            assert await sites.read(name) == [b"half"]
            broker.context.clock._offset_ns += 700 * 10**9
            broker.context.changes.clock_stepped.publish(700_000)

            async def are_delivered():
                return sorted(await sites.read(name)) == [b"half", b"level", b"timer"]

            async def pop_again():
                try:
                    return bodies(await connection.call(pop_job))
                except ResponseError as error:
                    if error.code != ResponseCode.POLLING_TIMEOUT:
                        raise
                    return []

            await wait_until(are_delivered, interval_s=0.05)
            assert await wait_until(pop_again, interval_s=0.05) == [b"popped"]


async def test_a_standby_fetches_chunks_under_a_leader_that_joined_during_its_outage(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(retention, "LAGGING_MEMBER_BYTES_MAX", 0)
    async with two_sites(tmp_path, 1, 2, set_up=False, **SMALL_LOG) as sites:
        sites.west = ("n1",)
        await sites.set_up()
        await sites.stop("n1")
        await sites.start("n2")
        await sites.admin.add_member("n2", sites.group.peer("n2"))
        await wait_until(lambda: sites.context("n0").ledger.members.views()[2].role == "voter")
        await sites.admin.transfer_leader("n2")
        async with sites.dial("n2") as connection:
            await connection.call(half_send(), b"half")
        await trim_log(sites)
        await sites.start("n1", **sites.group.settings_of("n0", "n1"))
        await sites.wait_replicated()
        await wait_until(lambda: sites.context("n1").archive.held)


async def test_a_promotion_reports_the_files_that_were_deleted_while_the_standby_ran(tmp_path):
    async with two_sites(tmp_path) as sites:
        chunk = await ActiveSite(sites).archive(b"deleted", local=True)
        await sites.wait_replicated()
        await wait_missing_chunks(sites, "n1", 0)
        await sites.stop("n0")
        (tmp_path / "n1/archive" / file_name(chunk)).unlink()
        promotion = await sites.admin.promote_site(await sites.status(), "west")
        assert 1 == promotion.lag.missing_chunks


async def test_a_deleted_file_is_fetched_again_although_nobody_reads_it(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger_py.broker.archive.repair.LIST_INTERVAL_S", 0)
    async with two_sites(tmp_path) as sites:
        chunk = await ActiveSite(sites).archive(b"deleted", local=True)
        await sites.wait_replicated()
        (path := tmp_path / "n0/archive" / file_name(chunk)).unlink()
        await wait_until(path.exists)
