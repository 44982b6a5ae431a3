"""An object that cannot be read is not taken for lost, and does not hold up other objects."""

import threading

import pytest
import trio

from chaos.doubles.memory_store import Fault, MemoryStore
from dledger_py.broker.archive import repair
from dledger_py.broker.archive.standby_objects import _find_in
from dledger_py.broker.store.cold_reads import THREADS
from dledger_py.client.errors import ResponseError
from dledger_py.remoting.commands.pop import FROM_FIRST, PopMessage
from tests.broker.archive.bucket_broker import FOREVER, open_bucket_broker
from tests.broker.running_brokers import pull
from tests.polling import PATIENCE_S


@pytest.fixture
async def broker(tmp_path, monkeypatch):
    """A broker that has archived the topics Bad and Good."""
    monkeypatch.setattr(repair, "CHECK_INTERVAL_S", 0.01)
    async with open_bucket_broker(tmp_path, monkeypatch) as broker:
        for topic in ("Bad", "Good"):
            await broker.put_topic(topic, FOREVER)
            await broker.send(topic, "abcdef")
        assert await broker.push_out()
        yield broker


def chunk_of(broker, topic):
    (chunk,) = broker.state.archive.of_topic(topic)
    return chunk


def break_object(broker, fail):
    """Call `fail` for each request for the object of Bad, and return the list of these requests."""
    bad, requests = broker.name_of(chunk_of(broker, "Bad")), []

    def choose_fault(operation, name):
        if name != bad:
            return None
        requests.append(operation)
        return fail()

    broker.bucket.choose_fault = choose_fault
    return requests


async def pop(connection, topic):
    request = PopMessage(
        consumer_group="workers",
        topic=topic,
        queue_id=-1,
        max_msg_nums=6,
        invisible_time=60_000,
        poll_time=0,
        born_time=0,
        init_mode=FROM_FIRST,
    )
    return await connection.call(request)


@pytest.mark.parametrize("consume", [pop, pull])
async def test_a_refused_object_does_not_stop_another_topic(broker, consume):
    await broker.commit("Bad", 0)
    requests = break_object(broker, lambda: Fault.DENIED)

    for _ in range(5):
        with pytest.raises(ResponseError, match="the object store is failing"):
            await consume(broker.client, "Bad")

    assert "abcdef" == await broker.read("Good")
    assert len(requests) < 5
    assert not broker.context.archive.health.damaged_chunks


async def test_the_readers_of_a_hanging_object_do_not_take_all_threads(broker):
    responds, results = threading.Event(), []
    requests = break_object(broker, lambda: responds.wait() and None)

    async def read_bad():
        results.append(await broker.read("Bad"))

    async with trio.open_nursery() as nursery:
        try:
            for _ in range(10 * THREADS):
                nursery.start_soon(read_bad)
            await broker.group.wait_until(lambda: requests)
            with trio.fail_after(PATIENCE_S):
                results.append((await broker.read("Good")).upper())
        finally:
            responds.set()

    assert ["ABCDEF", *["abcdef"] * 10 * THREADS] == results


async def test_a_hanging_object_does_not_delay_the_recovery_of_another(broker):
    responds, hanging = threading.Event(), broker.context.archive.health.hanging_objects
    break_object(broker, lambda: responds.wait() and None)
    bad, good = chunk_of(broker, "Bad").id, chunk_of(broker, "Good").id

    hanging.update({bad: None, good: None})

    try:
        await broker.group.wait_until(lambda: good not in hanging)
        assert [bad] == list(hanging)
    finally:
        responds.set()


async def test_a_standby_member_finds_the_objects_after_a_refused_one(broker):
    break_object(broker, lambda: Fault.DENIED)
    chunks = [chunk_of(broker, "Bad"), chunk_of(broker, "Good")]

    assert {chunks[1].id} == _find_in(broker.context.archive.bucket, chunks)


async def test_a_listing_does_not_prove_that_an_object_is_missing(broker, monkeypatch):
    monkeypatch.setattr(MemoryStore, "list", lambda _: [])
    broker.lose(lost := chunk_of(broker, "Bad"))

    await broker.member.broker.parts.archive_garbage.current._collect_objects()

    assert [lost.id] == list(broker.context.archive.health.damaged_objects)
