"""Tests of message states where they meet recalls, resets, deletions and the limits on reading."""

import pytest
import trio
from attrs import evolve

from dledger_py.broker.message_states import summaries
from dledger_py.broker.monitoring.lag import OTHER
from dledger_py.broker.monitoring.state_survey import StateSurvey
from dledger_py.broker.settings.config import BrokerMetricsSettings
from dledger_py.broker.state.commands.offsets import ResetOffsets
from dledger_py.broker.state.commands.topics_and_groups import PutGroup
from dledger_py.remoting.commands.heartbeats import MessageModel, UnregisterClient
from dledger_py.remoting.commands.message_states import (
    GetMessageCounts,
    MessageState,
    RecordState,
    StateCounts,
)
from dledger_py.remoting.commands.send import RecallMessage, SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.router import Refused
from tests.broker.harness import header
from tests.broker.message_states.consumers import (
    KINDS,
    LEASE_MS,
    RETRY_MS,
    PopConsumer,
    PullConsumer,
    counts_of,
    record_state,
    record_states,
)
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import GROUP

HOUR_MS = 3_600_000


@pytest.fixture
def harness(tmp_path):
    return OrderingHarness(tmp_path).populate()


async def total(harness, group=GROUP, **how) -> StateCounts:
    return (await counts_of(harness, group, **how)).total


@pytest.mark.parametrize("kind", KINDS)
async def test_a_retry_is_ready_and_ages_from_the_time_when_it_is_due(harness, kind):
    consumer = KINDS[kind](harness)
    consumer.receive(1)
    consumer.send(b"a1")
    consumer.wait(2000)
    assert StateCounts(ready=1, oldest_ready_ms=2000) == await total(harness, consumer.group)

    consumer.fail(*consumer.receive(1))
    consumer.wait(RETRY_MS - 1000)
    assert StateCounts(retrying=1) == await total(harness, consumer.group)

    consumer.wait(4000)
    assert StateCounts(ready=1, oldest_ready_ms=3000) == await total(harness, consumer.group)


@pytest.mark.parametrize("kind", ["pop", "ordered", "keyed", "lite"])
async def test_a_popped_message_has_attempts_and_a_next_delivery(harness, kind):
    consumer = KINDS[kind](harness)
    consumer.receive(1)
    consumer.send(b"a1")
    (delivery,) = consumer.receive(1)
    in_flight = await record_state(consumer, consumer.topic, 0, 0)
    consumer.fail(delivery)

    now_ms = harness.now_ms
    assert (MessageState.IN_FLIGHT, now_ms + LEASE_MS, 0) == (
        in_flight.state,
        in_flight.next_delivery_ms,
        in_flight.failed_attempts,
    )
    assert RecordState(
        state=MessageState.RETRYING,
        failed_attempts=1,
        next_delivery_ms=now_ms + RETRY_MS,
        last_error="a1 has failed",
        is_selected=in_flight.is_selected,  # Only some kinds of consumers send heartbeats here.
    ) == await record_state(consumer, consumer.topic, 0, 0)


@pytest.mark.parametrize("kind", ["ordered", "keyed"])
async def test_a_failed_message_keeps_its_delay_when_its_consumer_leaves(harness, kind):
    consumer = KINDS[kind](harness)
    consumer.send(b"a1")
    consumer.fail(*consumer.receive(1))
    harness.ask(UnregisterClient(client_id="c1", consumer_group=GROUP))
    consumer.wait(1000)

    assert (1, []) == ((await total(harness)).retrying, consumer.receive(1))


async def test_recalled_messages_and_those_of_a_deleted_topic_are_not_scheduled(harness):
    for number in range(3):
        timer = {"TIMER_DELAY_MS": str(HOUR_MS), "UNIQ_KEY": f"U{number}"}
        handle = header(SendMessage, harness.send_with("orders", b"x", timer)).recall_handle
    assert 3 == (await total(harness)).scheduled

    assert 0 == harness.answer(RecallMessage(topic="orders", recall_handle=handle)).code
    assert 2 == (await total(harness, None, topic="orders")).scheduled

    assert 0 == harness.answer(DeleteTopic(topic="orders")).code
    harness.populate()
    assert 0 == (await total(harness, None, topic="orders")).scheduled


async def test_a_count_says_that_it_is_incomplete_until_the_rest_has_been_read(
    harness, monkeypatch
):
    monkeypatch.setattr(summaries, "BLOCK_MESSAGES_MAX", 4)
    monkeypatch.setattr(summaries, "BURST_MESSAGES", 8)
    for _ in range(20):
        PopConsumer(harness).send(b"x", HOUR_MS)

    first = await counts_of(harness)
    for _ in range(2):
        harness.ticks_ms += 1000
        await harness.handler_of(GetMessageCounts).counter.catch_up()
    second = await counts_of(harness)

    assert (8, False) == (first.total.scheduled, first.is_complete)
    assert (20, True) == (second.total.scheduled, second.is_complete)


async def test_a_broadcasting_group_has_no_states(harness):
    harness.beat("everyone", "orders", model=MessageModel.BROADCASTING)
    harness.send(b"x")

    assert () == (await counts_of(harness, "everyone")).topics
    state = await record_state(PullConsumer(harness, group="everyone"), "orders", 0, 0)
    assert MessageState.UNKNOWN == state.state


async def test_the_records_of_other_topics_and_groups_are_refused(harness):
    for topic in ("BenchmarkTest", "%RETRY%other", "%DLQ%other"):
        with pytest.raises(Refused, match="holds no messages of topic 'orders'"):
            await record_state(PopConsumer(harness), topic, 0, 0)


async def test_the_survey_names_the_busiest_groups_and_sums_the_others(harness):
    harness.change_settings(metrics=BrokerMetricsSettings(names_max=1))
    for group in ("second", "third"):
        harness.beat(group, "orders")
    harness.send(b"1", b"2")
    for group in (GROUP, "third"):
        harness.pop(consumer_group=group, max_msg_nums=1)
    survey = StateSurvey(harness.handler_of(GetMessageCounts).counter)

    with trio.CancelScope() as scope:
        scope.cancel()
        await survey.refresh()
    await survey.refresh()

    rows = [(group, counts.ready, counts.in_flight) for group, counts in survey.rows]
    assert [("second", 2, 0), (OTHER, 2, 2)] == rows


async def test_pulled_messages_are_ready_again_after_a_reset(harness):
    consumer = PullConsumer(harness)
    consumer.send(b"a1")
    consumer.receive(1)
    assert 1 == (await total(harness)).in_flight

    harness.apply(
        ResetOffsets(stamped_ms=harness.now_ms, group=GROUP, topic="orders", queues=((0, 0),))
    )

    assert 1 == (await total(harness)).ready


async def test_a_new_leader_learns_from_an_empty_pull_what_is_in_flight(harness):
    consumer = PullConsumer(harness)
    consumer.send(b"a1")
    consumer.receive(1)
    harness.table.forget_pulled(GROUP, "orders")

    assert ([], 1) == (consumer.receive(1), (await total(harness)).in_flight)


async def test_messages_in_a_queue_that_nobody_reads_are_blocked(harness):
    harness.send(b"x", queue_id=1)
    assert 0 == harness.create_topic("orders", "", queues=1).code

    assert StateCounts(blocked=1) == await total(harness)
    assert MessageState.BLOCKED == (await record_state(PopConsumer(harness), "orders", 1, 0)).state


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("closed", ["group", "topic"])
async def test_messages_that_a_group_may_not_consume_are_blocked(harness, kind, closed):
    consumer = KINDS[kind](harness)
    consumer.receive(1)
    consumer.send(b"a1")
    consumer.fail(*consumer.receive(1))
    consumer.wait(RETRY_MS + 2000)
    consumer.send(b"b1")

    if closed == "group":
        group = evolve(harness.machine.groups.get(consumer.group), consume_enable=False)
        harness.apply(PutGroup(stamped_ms=harness.now_ms, config=group))
    else:
        request = CreateTopic(topic=consumer.topic, read_queue_nums=2, write_queue_nums=2, perm=2)
        assert 0 == harness.answer(request).code

    ready = int((kind, closed) == ("pull", "topic"))  # It can still pull from its retry topic.
    counts, states = await total(harness, consumer.group), await record_states(consumer)
    assert (ready, 2 - ready) == (counts.ready, counts.blocked)
    assert (ready, 2 - ready) == (states["ready"], states["blocked"])
    assert bool(ready) == (counts.oldest_ready_ms is not None)


async def test_a_retry_blocks_its_queue_while_the_group_pops_in_order_per_queue(harness):
    keyed, by_queue = KINDS["keyed"](harness), KINDS["ordered"](harness)
    keyed.send(b"a1")
    keyed.fail(*keyed.receive(1))
    keyed.send(b"b1")
    assert 1 == (await total(harness)).ready

    assert [] == by_queue.receive(1)
    assert StateCounts(retrying=1, blocked=1) == await total(harness)
    assert {"retrying": 1, "blocked": 1} == await record_states(by_queue)

    keyed.send(b"c1")
    keyed.ack(*keyed.receive(1))
    assert 1 == (await total(harness)).ready
