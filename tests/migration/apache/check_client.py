"""Tests the Python client against Apache's real servers.

Each release gets one cluster with two broker groups. `apache-a` has a master and a slave.
`apache-b` has only a master, which replicates synchronously. The last test kills the master of
`apache-a`, so the tests must run in order and in one process.
"""

import os
import signal
import zlib
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Event

import pytest
import trio
from attrs import evolve, frozen

from dledger_py.client import (
    Client,
    ClientError,
    ConnectionLost,
    ConsumerFailed,
    Message,
    Outgoing,
    SendRefused,
    SendUncertain,
    Sql,
    TransactionState,
    Unreachable,
    connect,
)
from dledger_py.client.pull import pull_request
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import open_connection
from dledger_py.client.transport.route_tables import parse_route
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.operations import UpdateBrokerConfig
from dledger_py.remoting.commands.route_requests import GetRoute
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.settings_text import encode_settings
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.message import BatchItem, encode_batch_body
from tests.broker.running_brokers import BrokerGroup
from tests.migration.apache.servers import VERSIONS, Apache, Broker, open_apache
from tests.polling import wait_until
from tests.transactional import TRANSACTIONAL

CALL_TIMEOUT_S = 30
TEST_TIMEOUT_S = 90
POLLING = {"timeout_s": TEST_TIMEOUT_S, "interval_s": 0.2, "retry_on": ClientError}

SETTINGS = {
    "enablePropertyFilter": "true",
    "enableLmq": "true",
    "enableMultiDispatch": "true",
    "recallMessageEnable": "true",
    "messageDelayLevel": "1s 2s 1s 1s 1s 7s",
    "transactionTimeOut": 1000,
    "transactionCheckInterval": 1000,
    "slaveReadEnable": "true",
}


@frozen
class Cluster:
    apache: Apache
    master: Broker
    slave: Broker
    other: Broker

    @property
    def is_release_4(self) -> bool:
        return self.apache.version.startswith("4.")

    @property
    def has_lite_topics(self) -> bool:
        return self.apache.version >= "5.5"

    def connect(self, **options):
        return connect(self.apache.namesrv, timeout_s=CALL_TIMEOUT_S, **options)

    async def create(self, topic: str, *masters: Broker, queues=1, attributes="") -> None:
        """Create a topic on the given masters, or else in `apache-a`."""
        masters = masters or (self.master,)
        request = CreateTopic(
            topic=topic,
            default_topic="TBW102",
            read_queue_nums=queues,
            write_queue_nums=queues,
            perm=6,
            attributes=attributes,
        )
        for master in masters:
            await call(master.address, request)

        async def is_routed() -> bool:
            return len((await self.route(topic)).groups) == len(masters)

        await wait_until(is_routed, **POLLING)

    async def route(self, topic: str):
        request = GetRoute(topic=topic, accept_standard_json_only=True)
        return parse_route(topic, (await call(self.apache.namesrv, request)).body)

    @contextmanager
    def paused(self, broker: Broker) -> Iterator[None]:
        pid = self.apache.pid(broker)
        os.kill(pid, signal.SIGSTOP)
        try:
            # On a busy machine, some threads still serve requests after the signal has been sent.
            os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            yield
        finally:
            os.kill(pid, signal.SIGCONT)


async def run_cluster(version: str, folder: Path, started: Future, finished: Event) -> None:
    try:
        async with open_apache(version, folder) as apache:
            apache.start_namesrv()
            brokers = (
                apache.configure("master", **SETTINGS),
                apache.configure("slave", brokerId=1, brokerRole="SLAVE", **SETTINGS),
                apache.configure("other", "apache-b", brokerRole="SYNC_MASTER", **SETTINGS),
            )
            for broker in brokers:
                apache.start(broker)
            await apache.wait_registered(*brokers)
            started.set_result(Cluster(apache, *brokers))
            await trio.to_thread.run_sync(finished.wait)
    except BaseException as error:
        if not started.done():
            started.set_exception(error)
        raise


@pytest.fixture(scope="module", params=VERSIONS)
def cluster(request, tmp_path_factory) -> Iterator[Cluster]:
    yield from cluster_in_thread(request.param, tmp_path_factory.mktemp("client"))


@pytest.fixture(params=VERSIONS)
def new_cluster(request, tmp_path) -> Iterator[Cluster]:
    """A slave of release 5.3.3 stops copying topics at the first one that has attributes."""
    yield from cluster_in_thread(request.param, tmp_path)


def cluster_in_thread(version: str, folder: Path) -> Iterator[Cluster]:
    """The cluster runs in its own thread, because each test has its own event loop."""
    started, finished = Future(), Event()
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(trio.run, run_cluster, version, folder, started, finished)
        try:
            yield started.result()
        finally:
            finished.set()
        running.result()


@pytest.fixture
async def mq(cluster: Cluster) -> AsyncIterator[Client]:
    async with cluster.connect(**TRANSACTIONAL) as client:
        yield client


async def call(address: str, request, body: bytes = b""):
    async with open_connection(*parse_address(address)) as connection:
        return await connection.call(request, body, timeout_s=CALL_TIMEOUT_S)


@asynccontextmanager
async def reconfigured(broker: Broker, key: str, value: object, usual: object):
    await call(broker.address, UpdateBrokerConfig(), encode_settings({key: value}))
    try:
        yield
    finally:
        await call(broker.address, UpdateBrokerConfig(), encode_settings({key: usual}))


async def take(messages) -> Message:
    with trio.fail_after(TEST_TIMEOUT_S):
        return await anext(messages)


async def receive(messages, count: int) -> list[bytes]:
    """Acknowledge `count` messages, and return their bodies."""
    bodies = []
    for _ in range(count):
        message = await take(messages)
        message.ack()
        bodies.append(message.body)
    return bodies


async def stored(mq: Client, topic: str, count: int) -> list[Message]:
    """Wait until a topic has at least `count` messages, and return all of them."""
    found = []

    async def has_enough() -> bool:
        found.clear()
        for queue in await mq.queues(topic):
            found.extend((await mq.pull(topic, queue.queue_id, 0, broker=queue.broker)).messages)
        return len(found) >= count

    await wait_until(has_enough, **POLLING)
    return found


async def stored_bodies(mq: Client, topic: str, count: int) -> list[bytes]:
    return [message.body for message in await stored(mq, topic, count)]


def numbered(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]


# --- sending --------------------------------------------------------------------------------------


async def test_the_first_send_creates_the_topic(mq):
    receipt = await mq.send("Created", b"x", tag="t", keys=["k"], properties={"p": "v"})

    (message,) = await stored(mq, "Created", 1)
    assert (message.message_id, message.tag, message.keys) == (receipt.message_id, "t", ("k",))
    assert message.properties["p"] == "v"


@pytest.mark.parametrize("queue_type", ["SimpleCQ", "BatchCQ"])
async def test_each_message_of_a_batch_keeps_its_id(cluster, mq, queue_type):
    topic = f"Batch{queue_type}"
    await cluster.create(topic, attributes=f"+queue.type={queue_type}")

    receipts = await mq.send_batch(topic, [b"a", Outgoing(body=b"b", tag="t")])
    receipts += await mq.send_batch(topic, [b"c", b"d"])

    messages = await stored(mq, topic, 4)
    assert [message.body for message in messages] == [b"a", b"b", b"c", b"d"]
    assert [(message.message_id, message.queue_offset) for message in messages] == [
        (receipt.message_id, receipt.queue_offset) for receipt in receipts
    ]


async def test_inner_batches_are_unwrapped_and_retried_individually(cluster, mq):
    await cluster.create("Inner", attributes="+queue.type=BatchCQ")
    items = [BatchItem(0, body, b"UNIQ_KEY\x01ID%b\x02" % body) for body in numbered(3)]
    request = SendMessage(
        producer_group="java",
        topic="Inner",
        default_topic="TBW102",
        queue_id=0,
        batch=True,
        properties="UNIQ_KEY\x01BATCH\x02",
    )
    reply = await call(cluster.master.address, request, encode_batch_body(items))
    assert (reply.header.batch_uniq_id is None) == cluster.is_release_4

    assert await stored_bodies(mq, "Inner", 3) == numbered(3)
    result = await mq.pull("Inner", 0, 1, 1)
    assert ([message.body for message in result.messages], result.next_offset) == ([b"1"], 2)
    async with mq.consumer("inner", "Inner", from_="first") as messages:
        await receive(messages, 2)
        (await take(messages)).nack()
        retry = await take(messages)
        assert (retry.topic, retry.body, retry.reconsume_times) == ("Inner", b"2", 1)
        retry.reject()
        assert await stored_bodies(mq, "%DLQ%inner", 1) == [b"2"]


async def test_a_compressed_body_is_decompressed(cluster, mq):
    await cluster.create("Zipped")
    request = SendMessage(
        producer_group="java", topic="Zipped", default_topic="TBW102", queue_id=0, sys_flag=0x301
    )
    await call(cluster.master.address, request, zlib.compress(b"x" * 5000))

    assert await stored_bodies(mq, "Zipped", 1) == [b"x" * 5000]


async def test_compressed_sends_and_batches_keep_their_format(cluster, mq):
    await cluster.create("Packed")
    await mq.send("Packed", "x" * 5000, compression="zstd")
    await mq.send_batch("Packed", ["x" * 5000] * 2, compression="lz4")

    messages = await stored(mq, "Packed", 3)
    assert [message.compression for message in messages] == ["zstd", "lz4", "lz4"]
    assert {message.text for message in messages} == {"x" * 5000}


async def test_a_delay_is_honoured_or_refused(cluster, mq):
    await cluster.create("Delayed")

    await mq.send("Delayed", b"level", delay=timedelta(seconds=2))
    (message,) = await stored(mq, "Delayed", 1)
    assert message.stored_at - message.born_at >= timedelta(seconds=1)  # Timers round down.

    for delay in (timedelta(seconds=3), datetime.now(UTC) + timedelta(seconds=3)):
        if cluster.is_release_4:
            with pytest.raises(SendRefused, match=r"requires RocketMQ 5\.1"):
                await mq.send("Delayed", b"timer", delay=delay)
        else:
            await mq.send("Delayed", b"timer", delay=delay)
    if not cluster.is_release_4:
        timed = (await stored(mq, "Delayed", 3))[1:]
        assert all("TIMER_OUT_MS" in message.properties for message in timed)
    with pytest.raises(SendRefused, match="cannot delay a transactional message"):
        async with mq.transaction("Delayed", b"half", delay=timedelta(seconds=2)):
            pass


async def test_a_recalled_message_is_not_delivered(cluster, mq):
    await cluster.create("Recalled")
    receipt = await mq.send("Recalled", b"recalled", delay=timedelta(seconds=7))
    if cluster.is_release_4:
        with pytest.raises(ValueError, match="does not support recalls"):
            await mq.recall(receipt)
        return
    await mq.recall(receipt)
    await mq.send("Recalled", b"later", delay=timedelta(seconds=8))

    assert await stored_bodies(mq, "Recalled", 1) == [b"later"]


async def test_a_send_that_is_not_replicated_is_stored_once_and_says_so(cluster, mq):
    await cluster.create("Unreplicated", cluster.other)

    async with reconfigured(cluster.other, "inSyncReplicas", 2, 1):
        receipt = await mq.send("Unreplicated", b"x")

    assert receipt.status == (11 if cluster.is_release_4 else 12)
    assert await stored_bodies(mq, "Unreplicated", 1) == [b"x"]


async def test_transactions_commit_roll_back_and_are_checked(cluster, mq):
    await cluster.create("Halves")

    async def check(message: Message) -> TransactionState:
        assert message.topic == "Halves"
        return TransactionState.COMMIT

    async with mq.transaction("Halves", b"rolled back") as transaction:
        transaction.roll_back()
    async with mq.transaction("Halves", b"committed"):
        pass
    async with cluster.connect(producer_group="checked", check=check):
        orphan = SendMessage(
            producer_group="checked",
            topic="Halves",
            default_topic="TBW102",
            queue_id=0,
            sys_flag=4,
            born_timestamp=int(datetime.now(UTC).timestamp() * 1000),
            properties="UNIQ_KEY\x01ORPHAN\x02TRAN_MSG\x01true\x02PGROUP\x01checked\x02",
        )
        await call(cluster.master.address, orphan, b"checked")

        async def has_both() -> bool:  # Apache repeats a message if a check overlaps its commit.
            return set(await stored_bodies(mq, "Halves", 2)) >= {b"committed", b"checked"}

        await wait_until(has_both, **POLLING)
    assert set(await stored_bodies(mq, "Halves", 2)) == {b"committed", b"checked"}


async def test_a_request_receives_its_reply(cluster, mq):
    await cluster.create("Questions")

    async def answer() -> None:
        async with (
            cluster.connect() as replier,
            replier.consumer("answers", "Questions", from_="first") as questions,
        ):
            question = await take(questions)
            await question.reply(question.body.upper())

    async with trio.open_nursery() as tasks:
        tasks.start_soon(answer)
        assert (await mq.request("Questions", b"hello")).body == b"HELLO"


# --- consuming ------------------------------------------------------------------------------------


async def test_tag_and_sql_filters_select_messages(cluster, mq):
    await cluster.create("Filtered")
    for number, tag in enumerate("abab"):
        await mq.send("Filtered", b"%d" % number, tag=tag, properties={"n": str(number)})

    async with mq.consumer("by-tag", {"Filtered": "b"}, from_="first") as messages:
        assert await receive(messages, 2) == [b"1", b"3"]
    async with mq.consumer("by-sql", {"Filtered": Sql("n > 1")}, from_="first") as messages:
        assert await receive(messages, 2) == [b"2", b"3"]
    with pytest.raises(ConsumerFailed, match="rejected the filter"):
        async with mq.consumer("bad-sql", {"Filtered": Sql("n >")}) as messages:
            await take(messages)


async def test_a_failed_message_is_retried_up_to_the_limit_of_its_group(cluster, mq):
    await cluster.create("Failing")
    config = GroupConfig(group_name="failing", retry_max_times=1)
    await call(cluster.master.address, CreateGroup(), encode_body(config))
    receipt = await mq.send("Failing", b"x")

    async with mq.consumer("failing", "Failing", from_="first") as messages:
        for attempt in (1, 2):
            message = await take(messages)
            assert (message.topic, message.delivery_attempt) == ("Failing", attempt)
            message.nack()
        (dead,) = await stored(mq, "%DLQ%failing", 1)
    assert dead.message_id == receipt.message_id


async def test_ordered_and_broadcasting_consumers_receive_everything(cluster, mq):
    await cluster.create("Ordered", cluster.master, cluster.other, queues=2)
    for body in numbered(10):
        await mq.send("Ordered", body, group="key")

    async with mq.consumer("ordered", "Ordered", from_="first", ordered=True) as messages:
        assert await receive(messages, 10) == numbered(10)
    async with (
        cluster.connect() as second,
        mq.consumer("all", "Ordered", from_="first", broadcast=True) as one,
        second.consumer("all", "Ordered", from_="first", broadcast=True) as two,
    ):
        assert await receive(one, 10) == await receive(two, 10) == numbered(10)


@pytest.mark.parametrize("ordered", [False, True])
async def test_pop_mode_works_or_fails_clearly(cluster, mq, ordered):
    topic = f"Popped{ordered}"
    await cluster.create(topic)
    await mq.send_batch(topic, numbered(3))

    async with mq.pop_consumer(topic, topic, ordered=ordered) as messages:
        if cluster.is_release_4:
            with pytest.raises(ConsumerFailed, match="does not support pop mode"):
                await take(messages)
            return
        assert await receive(messages, 2) == numbered(2)
        message = await take(messages)
        await message.extend(3600)
        message.nack(retry_after=1, reason="the new handle is used")
        retry = await take(messages)
        assert (retry.topic, retry.body) == (topic, b"2")
        retry.reject("Apache does not record this")
        assert await stored_bodies(mq, f"%DLQ%{topic}", 1) == [b"2"]


@pytest.fixture
def release_with_pops(cluster):
    if cluster.is_release_4:
        pytest.skip("this release has no pop mode")


@pytest.mark.usefixtures("release_with_pops")
async def test_a_pop_consumer_applies_the_retry_policy(cluster, mq):
    policy = {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [6000]}}
    group = GroupConfig(group_name="Policy", group_retry_policy=policy)
    await call(cluster.master.address, CreateGroup(), encode_body(group))
    await cluster.create("Policy")
    await mq.send("Policy", b"0")

    async with mq.pop_consumer("Policy", "Policy", ordered=True) as messages:
        (await take(messages)).nack()
        failed_at = trio.current_time()
        await take(messages)

        assert 5 < trio.current_time() - failed_at < 50  # The default is 1 s, and the lease 60 s.


# These fixtures skip tests, because pytest-trio would lose the reason for a skip inside a test.
@pytest.fixture
def recent_release(cluster):
    if not cluster.has_lite_topics:
        pytest.skip("this release has neither feature")


@pytest.fixture
def older_release(cluster):
    if cluster.has_lite_topics:
        pytest.skip("this release has both features")


@pytest.fixture(params=[False, True])
def server_side(request, cluster) -> bool:
    if request.param and cluster.is_release_4:
        pytest.skip("release 4 resets only through the consumers")
    return request.param


async def test_lite_topics_and_priorities_work_on_recent_releases(cluster, recent_release, mq):
    await cluster.create("Urgent", queues=2, attributes="+message.type=PRIORITY")
    assert (await mq.send("Urgent", b"x", priority=1)).queue_id == 1

    await cluster.create("Sessions", attributes="+message.type=LITE")
    config = GroupConfig(group_name="lite", attributes={"+lite.bind.topic": "Sessions"})
    await call(cluster.master.address, CreateGroup(), encode_body(config))
    async with mq.lite_consumer("lite", "Sessions", ["alice"]) as messages:
        for body in numbered(2):
            await mq.send("Sessions", b"other", lite_topic="bob")
            await mq.send("Sessions", body, lite_topic="alice")
            assert await receive(messages, 1) == [body]


async def test_lite_topics_and_priorities_are_refused_by_older_releases(cluster, older_release, mq):
    await cluster.create("Urgent")
    with pytest.raises(SendRefused, match="priorities require"):
        await mq.send("Urgent", b"x", priority=1)
    with pytest.raises(SendRefused, match="lite topics require"):
        await mq.send_oneway("Urgent", b"x", lite_topic="a")
    with pytest.raises(ConsumerFailed, match="lite topics require"):
        async with mq.lite_consumer("lite", "Urgent", ["a"]):
            pass


async def test_a_search_finds_the_first_message_at_or_after_the_time(cluster, mq):
    await cluster.create("Timed")
    await mq.send_batch("Timed", numbered(3))
    first_at = (await stored(mq, "Timed", 3))[0].stored_at
    await mq.send_batch("Timed", numbered(3))
    second_at = (await stored(mq, "Timed", 6))[3].stored_at
    tick = timedelta(milliseconds=1.5)

    times = [first_at - tick, first_at + tick, second_at + tick]
    assert [await mq.search_offset("Timed", 0, at) for at in times] == [0, 3, 6]


async def test_a_reset_moves_running_and_stopped_consumers(cluster, mq, server_side):
    name = f"Reset{server_side}"
    await cluster.create(name, queues=2)
    await mq.send_batch(name, numbered(3), queue=0)

    async with reconfigured(cluster.master, "useServerSideResetOffset", server_side, True):
        async with mq.consumer(name, name, from_="first") as messages:
            assert await receive(messages, 3) == numbered(3)
            assert set((await mq.reset_offset(name, name, "first")).values()) == {0}
            assert await receive(messages, 3) == numbered(3)
        assert await mq.committed_offset(name, name, 0) == 3

        await mq.reset_offset(name, name, "first")
        async with mq.consumer(name, name) as messages:
            assert await receive(messages, 3) == numbered(3)


async def test_a_topic_can_span_both_kinds_of_broker(cluster, mq, nursery, tmp_path):
    ours = BrokerGroup(nursery, tmp_path, ("n0",), {"namesrv": (cluster.apache.namesrv,)})
    with closing(ours.ports):
        await ours.start()
        address = "{}:{}".format(*(await ours.wait_leader()).address)
        await cluster.create("Mixed", cluster.master, evolve(cluster.master, address=address))

        plain = {(await mq.send("Mixed", b"plain")).broker for _ in range(2)}
        delay = timedelta(seconds=3)
        timed = {(await mq.send("Mixed", b"timed", delay=delay)).broker for _ in range(2)}

        assert plain == {"apache-a", "broker-a"}
        assert timed == ({"broker-a"} if cluster.is_release_4 else plain)
        async with mq.consumer("mixed", "Mixed", from_="first") as messages:
            assert sorted(await receive(messages, 4)) == [b"plain", b"plain", b"timed", b"timed"]
        await ours.stop("n0")


# --- failures -------------------------------------------------------------------------------------


async def test_a_lost_connection_does_not_divert_writes_to_the_slave(cluster, mq):
    await cluster.create("Reconnect")
    await mq.send("Reconnect", b"first")

    async with mq.consumer("reconnect", "Reconnect", from_="first") as messages:
        await receive(messages, 1)
        connection = mq._services.pool.get_if_open(cluster.master.address)
        connection.abort(lambda: ConnectionLost("the test closed the connection"))
        await mq.send("Reconnect", b"second")
        assert await receive(messages, 1) == [b"second"]

    async with cluster.connect() as other:
        assert await other.committed_offset("reconnect", "Reconnect", 0) == 2


async def test_a_slow_master_stores_a_send_once(cluster, mq):
    await cluster.create("Slow")
    await mq.send("Slow", b"first")

    async with trio.open_nursery() as tasks:
        with cluster.paused(cluster.master):
            tasks.start_soon(mq.send, "Slow", b"patient")
            with pytest.raises(SendUncertain):
                await mq.send("Slow", b"impatient", timeout_s=5)
    await mq.send("Slow", b"last")

    bodies = await stored_bodies(mq, "Slow", 4)
    assert sorted(bodies) == [b"first", b"impatient", b"last", b"patient"]


async def test_the_loss_of_a_master(new_cluster):
    async with new_cluster.connect() as mq:
        await lose_the_master(new_cluster, mq)


async def lose_the_master(cluster, mq):
    await cluster.create("Both", cluster.master, cluster.other)
    await cluster.create("OnlyA")
    await mq.send_batch("OnlyA", numbered(3))
    for body in (b"a", b"b"):
        await mq.send("Both", body)

    async def is_replicated() -> bool:
        (queue,) = await mq.queues("OnlyA")
        request = pull_request(queue, 2, group="g", max_messages=1, selection="*", wait_s=0)
        return bool((await call(cluster.slave.address, request)).body)

    async def has_no_master() -> bool:
        return (await cluster.route("Both")).groups["apache-a"].leader is None

    await wait_until(is_replicated, **POLLING)
    async with mq.consumer("survivor", "Both", from_="first") as messages:
        assert sorted(await receive(messages, 2)) == [b"a", b"b"]
        await cluster.apache.kill(cluster.master)
        assert {(await mq.send("Both", body)).broker for body in numbered(4)} == {"apache-b"}
        assert await receive(messages, 4) == numbered(4)

        await wait_until(has_no_master, **POLLING)
        async with cluster.connect() as fresh:
            for body in numbered(20):
                await fresh.send_oneway("Both", body)
        assert sorted(await receive(messages, 20)) == sorted(numbered(20))

    async with cluster.connect() as fresh:
        with pytest.raises(SendRefused, match="has no master"):
            await fresh.send("OnlyA", b"x", timeout_s=3)
        async with fresh.consumer("reader", "OnlyA", from_="first") as messages:
            assert await receive(messages, 3) == numbered(3)
    async with connect(cluster.apache.namesrv, timeout_s=3) as fresh:
        with pytest.raises(Unreachable, match="has no master"):
            await fresh.commit_offset("reader", "OnlyA", 0, 1)
