"""Tests of the lists of jobs. `message_states/test_histories.py` compares them with the counts."""

import random
import zlib

import pytest

from dledger_py.broker.jobs import listing
from dledger_py.broker.message_states import summaries
from dledger_py.broker.state import pops
from dledger_py.broker.state.commands.pops import FailMessages, HandleChange
from dledger_py.broker.state.timer_wheel import lane_of_topic
from dledger_py.remoting.commands.send import RecallMessage, SendMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import COMPRESSED
from tests.broker.harness import header
from tests.broker.message_states.consumers import (
    KINDS,
    RETRY_MS,
    PopConsumer,
    all_jobs,
    get_job,
    job_page,
)
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import GROUP
from tests.broker.transaction.transaction_requests import position_of

HOUR_MS = 3_600_000


@pytest.fixture
def harness(tmp_path):
    return OrderingHarness(tmp_path).populate()


def add_topic(harness, name):
    harness.ask(CreateTopic(topic=name, read_queue_nums=1, write_queue_nums=1, perm=6))


def schedule(harness, body, delay_ms, topic="orders"):
    timer = {"TIMER_DELAY_MS": str(delay_ms), "UNIQ_KEY": body}
    return header(SendMessage, harness.send_with(topic, body.encode(), timer))


def bury(harness, body, topic="orders"):
    position = position_of(header(SendMessage, harness.send_with(topic, body.encode(), {})))
    assert 0 == harness.answer(SendBack(offset=position, group=GROUP, delay_level=-1)).code


async def previews(harness, state, **how):
    return [row.preview for row in await all_jobs(harness, state, **how)]


async def test_a_page_reads_only_its_own_jobs_although_the_slots_are_not_sorted(
    harness, monkeypatch
):
    monkeypatch.setattr(summaries, "BLOCK_MESSAGES_MAX", 4)
    monkeypatch.setattr(listing, "RECORDS_MAX", 3)
    neighbour = next(
        name for n in range(99) if lane_of_topic(name := f"t{n}") == lane_of_topic("orders")
    )
    add_topic(harness, neighbour)
    hours = [1, 13, 14, 15, 20, 20, 20, 20, 300, 900]
    for hour in random.Random(1).sample(hours, len(hours)):
        schedule(harness, str(hour), hour * HOUR_MS)
        schedule(harness, "other", 16 * HOUR_MS, neighbour)
    harness.send_with("orders", b"level", {"DELAY": "18"})
    handle = schedule(harness, "recalled", 3 * HOUR_MS).recall_handle
    assert 3 == len((await job_page(harness, "scheduled")).rows)
    assert 0 == harness.answer(RecallMessage(topic="orders", recall_handle=handle)).code

    assert ["1", "level", *map(str, hours[1:])] == await previews(harness, "scheduled")


async def test_a_list_is_incomplete_only_while_its_own_lanes_are_unread(harness, monkeypatch):
    monkeypatch.setattr(summaries, "BLOCK_MESSAGES_MAX", 2)
    monkeypatch.setattr(summaries, "BURST_MESSAGES", 4)
    assert lane_of_topic("flood") != lane_of_topic("orders")
    add_topic(harness, "flood")
    harness.beat("others", "flood")
    for topic in ("orders", *["flood"] * 8):
        schedule(harness, "x", HOUR_MS, topic)

    own = await job_page(harness, "scheduled")
    flood = await job_page(harness, "scheduled", "others")

    assert (1, True, False) == (len(own.rows), own.is_complete, flood.is_complete)


@pytest.mark.parametrize("is_summarised", [True, False])
async def test_the_dead_letters_of_one_topic_are_found_among_others(
    harness, monkeypatch, is_summarised
):
    monkeypatch.setattr(summaries, "BLOCK_MESSAGES_MAX", 2)
    monkeypatch.setattr(summaries, "BURST_MESSAGES", 100 if is_summarised else 1)
    monkeypatch.setattr(listing, "RECORDS_MAX", 4)
    add_topic(harness, "flood")
    for body in ("old", "new"):
        bury(harness, body)
        for _ in range(5):
            bury(harness, "x", "flood")

    first = await job_page(harness, "dead", topic="orders")

    assert (2 * is_summarised, is_summarised) == (len(first.rows), first.cursor is None)
    assert ["new", "old"] == await previews(harness, "dead", topic="orders")


async def test_an_id_finds_a_retry_that_has_moved_and_only_for_its_group(harness, monkeypatch):
    monkeypatch.setattr(pops, "FAILED_KEPT_MAX", 2)
    consumer = PopConsumer(harness)
    harness.beat("others", "orders")
    for body in (b"a1", b"a2"):
        harness.send_with("orders", body, {"UNIQ_KEY": body.decode()})
    first, second = consumer.receive(2)
    consumer.fail(first)
    (listed,) = await all_jobs(harness, "retrying")
    consumer.fail(second)
    consumer.wait(1000)

    moved = await get_job(harness, listed.id)

    assert (True, "a1", "a1 has failed") == (moved.id != listed.id, moved.preview, moved.last_error)
    assert await get_job(harness, moved.id, "others") is None
    consumer.wait(RETRY_MS)
    assert await get_job(harness, moved.id) is None


@pytest.mark.parametrize("kind", KINDS)
async def test_an_error_survives_a_snapshot_and_ends_with_the_next_failure(harness, kind):
    consumer = KINDS[kind](harness)
    consumer.receive(1)
    consumer.send(b"a1")
    consumer.fail(*consumer.receive(1))
    harness.restore_own_snapshot()
    (first,) = await all_jobs(harness, "retrying", consumer.group)
    consumer.wait(RETRY_MS)
    consumer.fail(consumer.receive(1)[0]._replace(body=b""))
    (second,) = await all_jobs(harness, "retrying", consumer.group)

    assert (1, "a1 has failed") == (first.failed_attempts, first.last_error)
    assert (2, "") == (second.failed_attempts, second.last_error)


@pytest.mark.parametrize("kind", ["pop", "ordered"])
async def test_an_error_stays_when_only_the_delay_changes(harness, kind):
    consumer = KINDS[kind](harness)
    consumer.send(b"a1")
    consumer.fail(*consumer.receive(1))
    queue = harness.machine.pops.get((GROUP, "orders", 0))
    pop_id = next(iter(queue.checkpoints), None) or (0, queue.order.held[0].pop_ms)
    change = HandleChange(GROUP, "orders", 0, *pop_id, 0, HOUR_MS)
    harness.apply(FailMessages(stamped_ms=harness.now_ms, changes=(change,)))

    (row,) = await all_jobs(harness, "retrying")

    assert (harness.now_ms + HOUR_MS, "a1 has failed") == (row.time_ms, row.last_error)


async def test_a_preview_is_short_and_decompressed(harness):
    timer = props.encode({"TIMER_DELAY_MS": str(HOUR_MS)})
    send = SendMessage(
        producer_group="p", topic="orders", queue_id=0, properties=timer, sys_flag=COMPRESSED
    )
    for body in (zlib.compress("订".encode() * 1000), b"not zlib"):
        harness.answer(send, body)

    assert ["订" * 85 + "…", ""] == await previews(harness, "scheduled")


@pytest.mark.parametrize("how", [{"state": "ready"}, {"limit": 0}, {"cursor": "[1]"}])
async def test_an_invalid_request_is_refused(harness, how):
    with pytest.raises(Refused, match=next(iter(how))):
        await job_page(harness, **({"state": "dead"} | how))
