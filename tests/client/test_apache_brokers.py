"""Tests of the client against fake brokers that behave like Apache's.

`tests/migration/apache/check_client.py` checks the same behaviour against the real ones.
"""

import json
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import anyio
import pytest
from attrs import define
from msgspec.structs import replace

from dledger_py.client import ConsumerFailed, SendRefused, SendUncertain, Unreachable, connect
from dledger_py.client.consume import queue_locks
from dledger_py.client.transport import connection, masters, retry
from dledger_py.remoting.commands.resets import encode_reset_offsets
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.wire.frame import (
    ONE_WAY,
    Framer,
    encode_frame,
    encode_request,
    encode_response,
)
from dledger_py.remoting.wire.inner_batches import INNER_BATCH
from dledger_py.remoting.wire.message import BatchItem, encode_batch_body
from dledger_py.remoting.wire.properties import decode
from tests.client.fake_broker import (
    BEAT,
    COMMIT,
    MAX_OFFSET,
    PULL,
    QUERY_OFFSET,
    SEARCH,
    SEND,
    SEND_BATCH,
    FakeBroker,
    FakeNameServer,
    connected,
)
from tests.client.fake_servers import TEST_TIMEOUT_S, running
from tests.transactional import TRANSACTIONAL

RELEASE_4, RELEASE_5 = 409, 513
SEND_V1, GET_CONFIG, SEND_BACK, RESET_CLIENT, RESET, PROBE = 10, 26, 36, 220, 222, 59002


class ApacheBroker(FakeBroker):
    def __init__(self, version: int = RELEASE_4) -> None:
        super().__init__()
        self.version = version
        self.is_frozen = False
        self.handlers[GET_CONFIG] = lambda peer, frame: encode_response(
            frame, 0, {"version": "{}"}, b"a=b\nmessageDelayLevel=1s 7s 2m\n"
        )

    def _answer(self, peer, frame):
        answer = super()._answer(peer, frame)
        if answer is None or self.is_frozen:
            return None
        return b"".join(
            encode_frame(replace(response, language="JAVA", version=self.version))
            for response in Framer().feed(answer)
        )


@define
class MixedCluster:
    """Topic `t` is on Apache's broker group `a`, and optionally on dledger-py's group `b`."""

    names: FakeNameServer
    master: ApacheBroker
    slave: ApacheBroker
    ours: FakeBroker

    def route(self, *, has_master: bool = True, mixed: bool = False) -> None:
        groups = {"a": {"1": self.slave.address}}
        if has_master:
            groups["a"]["0"] = self.master.address
        if mixed:
            groups["b"] = {"0": self.ours.address}
        queues = {"perm": 6, "readQueueNums": 1, "writeQueueNums": 1}
        self.names.routes["t"] = self.names.routes["%RETRY%g"] = json.dumps(
            {
                "brokerDatas": [{"brokerName": k, "brokerAddrs": v} for k, v in groups.items()],
                "queueDatas": [{"brokerName": name, **queues} for name in groups],
            }
        ).encode()


@asynccontextmanager
async def apache(version: int = RELEASE_4, timeout_s: float = 10, **route: bool):
    servers = (FakeNameServer(), ApacheBroker(version), ApacheBroker(version), FakeBroker())
    cluster = MixedCluster(*servers)
    cluster.slave.handlers[SEND] = lambda peer, frame: encode_response(frame, 14)
    with anyio.fail_after(TEST_TIMEOUT_S):
        async with running(*servers):
            cluster.route(**route)
            async with connect(cluster.names.address, timeout_s=timeout_s) as mq:
                yield cluster, mq


@pytest.fixture
def short_attempts(monkeypatch):
    """Make the client give up on a silent broker of its own kind after 0.2 s."""
    monkeypatch.setattr(retry.attempt_timeout_s, "__defaults__", (0.2,))
    monkeypatch.setattr(connection, "SILENCE_TIMEOUT_S", 0.1)


def properties_sent(broker: FakeBroker) -> list[dict[str, str]]:
    return [decode(frame.fields["i"]) for frame in broker.requests_of(SEND)]


async def test_an_ordinary_send_needs_no_probe():
    async with apache(mixed=True) as (cluster, mq):
        assert {(await mq.send("t", b"x")).broker for _ in range(2)} == {"a", "b"}

        assert not cluster.master.requests_of(PROBE) + cluster.ours.requests_of(PROBE)
        assert not cluster.slave.requests


async def test_the_concurrent_sends_of_a_lite_topic_are_pipelined_instead_of_batched():
    async def send(body, task_status):
        task_status.started()
        await mq.send("t", body, lite_topic="a")

    def hold_the_first(peer, frame):
        held.extend((peer, cluster.master.store_one(peer, frame)))
        cluster.master.handlers[SEND] = respond_to_the_others_together

    def respond_to_the_others_together(peer, frame):
        responses.append(cluster.master.store_one(peer, frame))
        return b"".join(responses) if len(responses) == len(bodies) - 1 else None

    bodies, held, responses = [b"%d" % number for number in range(20)], [], []
    async with apache(RELEASE_5) as (cluster, mq), anyio.create_task_group() as tasks:
        cluster.master.handlers[SEND] = hold_the_first
        for body in bodies:
            await tasks.start(send, body)
        await cluster.master.wait_for(lambda: held)
        await anyio.wait_all_tasks_blocked()
        await held[0].send(held[1])

    assert not cluster.master.requests_of(SEND_BATCH)
    assert bodies == [frame.body for frame in cluster.master.requests_of(SEND)]


@pytest.mark.parametrize("losses", [1, 2])
async def test_a_send_is_repeated_once_at_the_master_after_a_lost_connection(losses):
    async with apache() as (cluster, mq), anyio.create_task_group() as tasks:
        await mq.send("t", b"first")

        def lose(peer, frame):
            if len(cluster.master.requests_of(SEND)) > 1 + losses:
                return cluster.master.store_one(peer, frame)
            return tasks.start_soon(peer.close) and None

        cluster.master.handlers[SEND] = lose
        if losses == 1:
            assert (await mq.send("t", b"second")).queue_offset == 1
        else:
            with pytest.raises(SendUncertain):
                await mq.send("t", b"second")

        assert len(cluster.master.requests_of(SEND)) == 3
        assert not cluster.slave.requests_of(SEND)


@pytest.mark.usefixtures("short_attempts")
@pytest.mark.parametrize("is_first_contact", [False, True])
async def test_a_send_is_not_repeated_while_the_master_is_silent(is_first_contact):
    async with apache() as (cluster, mq):
        if not is_first_contact:
            await mq.send("t", b"first")
        cluster.master.is_frozen = True

        with pytest.raises(SendUncertain) as failure:
            await mq.send("t", b"x", timeout_s=0.7)

        assert cluster.master.store.unique_ids.count(failure.value.unique_id) == 1
        assert not cluster.slave.requests_of(SEND)


@pytest.mark.usefixtures("short_attempts")
async def test_a_slow_first_send_and_its_connection_outlast_other_timeouts():
    async with apache() as (cluster, mq), anyio.create_task_group() as tasks:
        master = cluster.master
        master.handlers[SEND] = master.handlers[MAX_OFFSET] = lambda peer, frame: None

        async def respond_late():
            await master.wait_for(lambda: bool(master.requests_of(BEAT)))
            open_connection = mq._services.pool.get_if_open(master.address)
            with pytest.raises(connection.CallTimedOut):
                await open_connection.exchange(0, b"", timeout_s=1.1)
            (peer,), (frame,) = master.peers, master.requests_of(SEND)
            await peer.send(master.store_one(peer, frame))

        tasks.start_soon(respond_late)
        assert (await mq.send("t", b"x")).queue_offset == 0


@pytest.mark.usefixtures("short_attempts")
@pytest.mark.parametrize("has_slave", [False, True])
async def test_the_first_send_waits_for_a_master_that_has_never_responded(monkeypatch, has_slave):
    monkeypatch.setattr(retry.attempt_timeout_s, "__defaults__", (1.0,))
    monkeypatch.setattr(masters, "FIRST_RESPONSE_WAIT_S", 0)
    async with apache() as (cluster, mq):
        cluster.master.is_frozen = True
        if not has_slave:
            cluster.names.route("t", cluster.master)
            mq._services.pool.has_met_apache = True  # As after a response from its name server.

        started_at = anyio.current_time()
        with pytest.raises(SendUncertain):
            await mq.send("t", b"x", timeout_s=1.5)

        assert anyio.current_time() >= started_at + 1.5
        assert len(cluster.master.requests_of(SEND)) == 1
        assert not cluster.master.requests_of(PROBE)


async def test_sends_avoid_a_broker_group_without_a_master():
    async with apache(has_master=False, mixed=True) as (cluster, mq):
        for _ in range(6):
            await mq.send_oneway("t", b"x")
        await mq.send("t", b"x")

        assert len(cluster.ours.requests_of(SEND)) == 7
        # The first send waits for its response, so it may try the slave before it knows the group.
        assert [frame.flag & ONE_WAY for frame in cluster.slave.requests_of(SEND)] in ([], [0])


async def test_a_slave_serves_reads_but_receives_no_commits(monkeypatch):
    async with apache(has_master=False) as (cluster, mq):
        cluster.slave.store.append("t", 0, b"x")
        assert [message.body for message in (await mq.pull("t", 0, 0)).messages] == [b"x"]
        monkeypatch.setattr(mq, "_timeout_s", 0.1)
        # After a stall of the test process, the call's general timeout would replace the cause.
        monkeypatch.setattr("dledger_py.client.deadlines.GRACE_S", TEST_TIMEOUT_S)

        with pytest.raises(Unreachable, match="has no master"):
            await mq.commit_offset("g", "t", 0, 1)

        assert not cluster.slave.requests_of(COMMIT)


async def test_release_4_delays_a_message_only_by_an_exact_level():
    async with apache() as (cluster, mq):
        await mq.send("t", b"x", delay=timedelta(minutes=2))
        for delay in (timedelta(seconds=5), datetime.now(UTC)):
            with pytest.raises(SendRefused, match=r"requires RocketMQ 5\.1"):
                await mq.send("t", b"x", delay=delay)

        (properties,) = properties_sent(cluster.master)
        assert properties["DELAY"] == "3"
        assert "TIMER_DELAY_MS" not in properties


@pytest.mark.parametrize(
    "option", [{"delay": timedelta(seconds=5)}, {"priority": 1}], ids=["delay", "priority"]
)
async def test_a_message_goes_to_a_broker_group_that_has_its_feature(option):
    async with apache(mixed=True) as (_, mq):
        assert {(await mq.send("t", b"x", **option)).broker for _ in range(3)} == {"b"}


async def test_release_5_delays_messages_but_not_transactions():
    async with apache(RELEASE_5) as (cluster, mq):
        await mq.send("t", b"x", delay=timedelta(seconds=5))
        async with connect(cluster.names.address, **TRANSACTIONAL) as payer:
            with pytest.raises(SendRefused, match="cannot delay a transactional message"):
                async with payer.transaction("t", b"x", delay=timedelta(seconds=5)):
                    pass

        assert [sent["TIMER_DELAY_MS"] for sent in properties_sent(cluster.master)] == ["5000"]


async def test_a_batch_has_no_id_that_could_replace_those_of_its_messages():
    async with apache() as (cluster, mq):
        await mq.send_batch("t", [b"a", b"b"])

        assert "UNIQ_KEY" not in cluster.master.requests_of(SEND_BATCH)[0].fields["i"]


async def test_a_pop_consumer_fails_on_release_4():
    async with apache() as (_, mq), mq.pop_consumer("g", "t") as messages:
        with pytest.raises(ConsumerFailed, match="does not support pop mode"):
            await anext(messages)


async def test_a_pull_returns_the_requested_part_of_an_inner_batch():
    async with apache(RELEASE_5) as (cluster, mq):
        store = cluster.master.store
        store.sys_flag = INNER_BATCH
        items = [BatchItem(0, body, b"TAGS\x01%b\x02" % body) for body in (b"a", b"b", b"c")]
        store.append("t", 0, encode_batch_body(items))
        where = {"nextBeginOffset": "3", "minOffset": "0", "maxOffset": "3"}
        cluster.master.handlers[PULL] = lambda peer, frame: encode_response(
            frame, 0, where | {"suggestWhichBrokerId": "0"}, store.queues["t", 0][0]
        )

        result = await mq.pull("t", 0, 1, 1)

        assert [(m.queue_offset, m.body, m.tag) for m in result.messages] == [(1, b"b", "b")]
        assert result.next_offset == 2


@pytest.mark.parametrize("is_inner_batch", [False, True])
async def test_a_message_that_cannot_be_sent_back_is_copied_to_the_retry_topic(is_inner_batch):
    async with apache(RELEASE_5) as (cluster, mq):
        master = cluster.master
        master.handlers[SEND_BACK] = lambda peer, frame: encode_response(frame, 16)
        master.handlers[SEND_V1] = lambda peer, frame: master._stored(frame, 0, 0, 1)
        body = encode_batch_body([BatchItem(0, b"x", b"")]) if is_inner_batch else b"x"
        master.store.sys_flag = INNER_BATCH if is_inner_batch else 0
        master.store.append("t", 0, body)

        async with mq.consumer("g", "t", from_="first") as messages:
            (await anext(messages)).nack()
            await master.wait_for(lambda: bool(master.requests_of(SEND_V1)))

        (copy,) = master.requests_of(SEND_V1)
        properties = decode(copy.fields["properties"])
        assert (copy.fields["topic"], copy.fields["sysFlag"], copy.body) == ("%RETRY%g", "0", b"x")
        assert (properties["RETRY_TOPIC"], properties["DELAY"]) == ("t", "3")
        assert len(master.requests_of(SEND_BACK)) == (0 if is_inner_batch else 1)


async def test_a_search_on_release_4_does_not_return_an_earlier_message():
    async with apache() as (cluster, mq):
        cluster.master.store.append("t", 0, b"x")
        cluster.master.handlers[SEARCH] = lambda peer, frame: cluster.master._offset(frame, 0)

        assert await mq.search_offset("t", 0, datetime.now(UTC)) == 1


async def test_a_consumer_follows_and_commits_a_client_side_reset():
    with anyio.fail_after(TEST_TIMEOUT_S):
        async with connected() as (cluster, mq):
            for body in (b"a", b"b"):
                cluster.store.append("t", 0, body)
            async with mq.consumer("g", "t", from_="first") as messages:
                for _ in range(2):
                    (await anext(messages)).ack()
                queue = MessageQueue(topic="t", broker_name="broker-a", queue_id=0)
                fields = {"group": "g", "topic": "t", "timestamp": "0"}
                body = encode_reset_offsets("PYTHON", {queue: 1})
                (peer,) = cluster.broker.peers
                await peer.send(encode_request(RESET_CLIENT, 1, fields, body, one_way=True))

                assert (await anext(messages)).body == b"b"
                await cluster.broker.wait_for(lambda: cluster.store.committed == {("g", "t", 0): 1})


@pytest.mark.parametrize(
    ("code", "remark"), [(206, "Consumer not online"), (1, "THe consumer group <g> not exist")]
)
async def test_the_client_commits_a_reset_that_the_broker_cannot_pass_on(code, remark):
    async with apache() as (cluster, mq):
        cluster.master.store.append("t", 0, b"x")
        cluster.master.handlers[RESET] = lambda peer, frame: encode_response(
            frame, code, remark=remark
        )

        assert list((await mq.reset_offset("g", "t", "last", force=True)).values()) == [1]
        assert cluster.master.store.committed == {("g", "t", 0): 1}


async def test_reads_return_to_the_master_if_the_slave_rejects_them():
    async with apache(RELEASE_5, timeout_s=3) as (cluster, mq):
        cluster.master.store.append("t", 0, b"x")
        cluster.slave.handlers[PULL] = lambda peer, frame: encode_response(frame, 2)
        group = (await mq._services.routes.get("t")).groups["a"]
        mq._services.requester._members.failed(group, cluster.master.address)

        assert len((await mq.pull("t", 0, 0)).messages) == 1
        assert len(cluster.slave.requests_of(PULL)) == 1


async def test_a_consumer_does_not_skip_messages_because_a_slave_lacks_its_offset(monkeypatch):
    monkeypatch.setattr(queue_locks, "REQUEST_TIMEOUT_S", 0.05)
    async with apache(has_master=False) as (cluster, mq):
        for broker in (cluster.master, cluster.slave):
            for body in (b"consumed", b"pending"):
                broker.store.append("t", 0, body)
        cluster.master.store.committed["g", "t", 0] = 1

        async with mq.consumer("g", "t", from_="last") as messages:
            await cluster.slave.wait_for(lambda: len(cluster.slave.requests_of(QUERY_OFFSET)) >= 2)
            cluster.route()
            assert (await anext(messages)).body == b"pending"


async def test_a_consumer_commits_again_after_a_reset_that_the_broker_stored():
    async with apache(RELEASE_5) as (cluster, mq):
        master = cluster.master
        master.store.append("t", 0, b"x")
        master.store.committed["g", "t", 0] = 1

        async with mq.consumer("g", "t") as messages:
            await master.wait_for(lambda: any(f.fields["topic"] == "t" for _, f in master.held))
            master.store.committed["g", "t", 0] = 0
            peer, pull = next(held for held in master.held if held[1].fields["topic"] == "t")
            await peer.send(encode_response(pull, 21, master._where(0, [b"x"])))
            (await anext(messages)).ack()

        assert master.store.committed["g", "t", 0] == 1
