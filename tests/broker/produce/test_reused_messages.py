"""Tests that every send of a reused `Message` object is stored, unless it is a retry."""

from itertools import count
from typing import Any

import pytest
from attrs import evolve

from dledger_py.broker.leadership import handover
from dledger_py.broker.produce.deduplication_cache import Failover
from dledger_py.remoting.commands.operations import TransferLeadership
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.frame import encode_request
from dledger_py.remoting.wire.message import BatchItem, encode_batch_body
from dledger_py.remoting.wire.schema import encode
from tests.broker.harness import BrokerHarness, Connection, header
from tests.broker.produce.resends import count_stored, text
from tests.broker.running_brokers import PATIENCE_S, brokers, dial
from tests.broker.transaction.transaction_requests import half_send

BORN_MS = 1_600_000_000_000
PLAIN = SendMessage(
    producer_group="pg", topic="orders", queue_id=0, default_topic="TBW102", properties=text(1, {})
)
BATCH_BODY = encode_batch_body(BatchItem(0, b"x", text(id_, {}).encode()) for id_ in (2, 3))

KINDS = {
    "plain": (PLAIN, b"x", 1),
    "delayed": (evolve(PLAIN, properties=text(1, {"DELAY": "3"})), b"x", 1),
    "timed": (evolve(PLAIN, properties=text(1, {"TIMER_DELAY_SEC": "60"})), b"x", 1),
    "half": (half_send("orders", 0), b"x", 1),
    "batch": (evolve(PLAIN, batch=True), BATCH_BODY, 2),
}
every_kind = pytest.mark.parametrize("kind", KINDS)


class Producer:
    """Sends one object as the Java client does."""

    def __init__(self, harness: BrokerHarness, kind: str) -> None:
        self.harness = harness
        self._request, self._body, self._messages = KINDS[kind]
        self._ports = count(40_000)
        self.reconnect()

    def reconnect(self) -> Connection:
        self.connection = self.harness.connect()
        self.connection.remote = ("10.0.0.9", next(self._ports))
        return self.connection

    def put(self, after_ms: int, **how: Any) -> None:
        request = evolve(self._request, born_timestamp=BORN_MS + after_ms)
        self.harness.put(request, self._body, by=self.connection, **how)

    def send(self, after_ms: int, **how: Any) -> None:
        self.put(after_ms, **how)
        self.harness.end_iteration()

    @property
    def stored(self) -> int:
        """The number of sends that were stored."""
        self.harness.end_iteration()
        return self.harness.rates.put.total // self._messages


@pytest.fixture
def kind() -> str:
    return "plain"


@pytest.fixture
def producer(tmp_path, kind) -> Producer:
    harness = BrokerHarness(tmp_path, deduplication_messages=1000)
    harness.ask(CreateTopic(topic="orders", read_queue_nums=4, write_queue_nums=4, perm=6))
    return Producer(harness, kind)


@every_kind
@pytest.mark.parametrize("interval_ms", [0, 5000])
def test_ten_sends_in_turn_store_ten_messages(producer, interval_ms) -> None:
    for number in range(10):
        producer.send(number * interval_ms)
    assert 10 == producer.stored


@every_kind
def test_ten_pipelined_sends_store_ten_messages(producer) -> None:
    for number in range(10):
        producer.put(number // 4)
    assert 10 == producer.stored
    assert 10 == len({header(SendMessage, reply).msg_id for reply in producer.connection.answers})


def test_a_one_way_send_is_never_a_retry(producer) -> None:
    producer.put(0, one_way=True)
    producer.connection.close()
    producer.reconnect()
    producer.put(5000, one_way=True)
    assert 2 == producer.stored


@pytest.mark.parametrize("send", [Producer.put, Producer.send], ids=["pipelined", "in turn"])
def test_sends_over_several_connections_are_all_stored(producer, send) -> None:
    """A write-only name gives a producer a second connection to the same broker group."""
    for _ in range(3):
        send(producer, 0)
        producer.reconnect()
    assert 3 == producer.stored


def test_the_send_of_a_restarted_producer_is_stored(producer, monkeypatch) -> None:
    producer.send(0)
    ledger = producer.harness.ledger
    monkeypatch.setattr(type(ledger), "committed_position", len(ledger.data))
    producer.connection.close()
    producer.reconnect()
    producer.send(20)
    assert 2 == producer.stored


@every_kind
def test_a_retry_after_a_timeout_is_dropped(producer) -> None:
    producer.put(0)
    producer.put(3000)
    assert 1 == producer.stored
    first, second = producer.connection.answers
    assert first.fields == second.fields


@every_kind
@pytest.mark.parametrize("is_pending", [True, False], ids=["pending", "stored"])
def test_a_retry_after_a_broken_connection_is_dropped(producer, is_pending) -> None:
    producer.put(0)
    producer.connection.close()
    if not is_pending:
        producer.harness.end_iteration()
    producer.reconnect()
    producer.send(5)
    assert 1 == producer.stored
    assert [0] == [reply.code for reply in producer.connection.answers]

    producer.send(6)
    assert 2 == producer.stored, "the retry was answered, so the loop continues"


def test_an_unchanged_request_on_a_new_connection_is_a_retry(producer, monkeypatch) -> None:
    producer.send(0)
    ledger = producer.harness.ledger
    monkeypatch.setattr(type(ledger), "committed_position", len(ledger.data))
    producer.connection.close()
    producer.reconnect()
    producer.send(0)
    assert 1 == producer.stored


@pytest.mark.parametrize(
    ("is_confirmed", "after_ms", "stored"), [(False, 900, 1), (True, 0, 1), (True, 900, 2)]
)
def test_a_repeat_after_a_failover_is_a_retry_unless_the_original_was_answered(
    producer, is_confirmed, after_ms, stored
) -> None:
    producer.send(0)
    end = len(producer.harness.ledger.data)
    failover = Failover(confirmed_position=end if is_confirmed else 0, end_position=end)
    producer.harness.deduplication_cache.failover = failover
    producer.reconnect()
    producer.send(after_ms)
    assert stored == producer.stored


def test_a_new_leader_notices_reuse_in_the_entries_that_it_takes_over(producer) -> None:
    cache = producer.harness.deduplication_cache
    cache.is_taking_over = True
    for after_ms in (0, 1):
        producer.put(after_ms)
        cache.reused.clear()  # Another leader looked this send up.
        producer.harness.end_iteration()
        cache.read_entry()
    assert 1 == len(cache.reused)


# --- real brokers ---------------------------------------------------------------------------------


@pytest.fixture
def no_handover(monkeypatch) -> None:
    """Make a leader stop without a successor, as if it had failed."""

    async def do_nothing(_member) -> None:
        pass

    monkeypatch.setattr(handover, "_hand_over", do_nothing)


async def send_as_java(member, after_ms: int, number: int = 1) -> None:
    request = evolve(PLAIN, born_timestamp=BORN_MS + after_ms, properties=text(number, {}))
    async with dial(member) as client:
        opaque = client.next_opaque()
        data = encode_request(request.code, opaque, encode(request), b"x")
        data = data.replace(b'"PYTHON"', b'"JAVA"  ')
        assert 0 == (await client.exchange(opaque, data, PATIENCE_S)).code


@pytest.mark.usefixtures("no_handover")
@pytest.mark.parametrize("change", ["failover", "transfer", "restart"])
async def test_a_loop_that_spans_a_leader_change_loses_no_send(tmp_path, change) -> None:
    async with brokers(tmp_path, 1 if change == "restart" else 3) as group:
        await group.start()
        leader = await group.wait_leader()
        await send_as_java(leader, 0)
        await group.wait_all_applied()
        if change == "transfer":
            successor, _other = await group.wait_followers()
            async with dial(leader) as client:
                await client.call(TransferLeadership(transferee_id=successor.node))
            await group.wait_until(lambda: successor.leads)
        else:
            await group.stop(leader.node)
            if change == "restart":
                await group.start()
        leader = await group.wait_leader()
        for after_ms in (1000, 1001):
            await send_as_java(leader, after_ms)
        async with dial(leader) as client:
            assert 3 == await count_stored(client)


@pytest.mark.usefixtures("no_handover")
async def test_a_new_leader_drops_a_repeated_request_unless_its_id_is_reused(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        leader = await group.wait_leader()
        follower, _other = await group.wait_followers()
        await send_as_java(follower, 0, number=1)
        for after_ms in (1, 2):
            await send_as_java(follower, after_ms, number=2)
        await group.stop(leader.node)
        await group.wait_leader()
        async with dial(follower) as client:
            await send_as_java(follower, 0, number=1)
            assert 3 == await count_stored(client)
            await send_as_java(follower, 2, number=2)
            assert 4 == await count_stored(client)
