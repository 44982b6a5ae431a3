"""Tests of the administrative requests and metrics for lite topics and blocked message groups."""

from types import SimpleNamespace

import pytest
from attrs import evolve

from dledger_py.broker.admin import resets
from dledger_py.broker.formats import UNIT
from dledger_py.broker.monitoring.events import Events
from dledger_py.broker.monitoring.lag import LagSurvey
from dledger_py.broker.monitoring.name_metrics import NameMetrics
from dledger_py.broker.pop import keyed_selection
from dledger_py.broker.pop.retry_queues import shown_priority
from dledger_py.broker.retention.retention import Retention
from dledger_py.broker.retention.unread_losses import UnreadLosses
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.monitoring.samples import Samples
from dledger_py.remoting.commands import lite_admin as wire
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.message_groups import BlockedGroups, GetBlockedGroups
from dledger_py.remoting.commands.offsets import QueryConsumerOffset, UpdateConsumerOffset
from dledger_py.remoting.commands.operations import GetConsumeStats
from dledger_py.remoting.commands.resets import CloneOffsets, ResetOffsets
from dledger_py.remoting.commands.statistics import ConsumeStats
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire import properties as props
from tests.broker.pop.ordering_harness import LITE_GROUP, PARENT, OrderingHarness
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS

RESET = ResetOffsets(group=LITE_GROUP, topic=PARENT, timestamp=0)


@pytest.fixture
def broker(tmp_path):
    return OrderingHarness(tmp_path).populate().with_lite()


async def query(broker, request, kind):
    waiting = broker.put(request, b"")
    if waiting is not None:
        return decode_body(kind, (await waiting).body)
    broker.end_iteration()
    return decode_body(kind, broker.client.answers[-1].body)


def reset(broker, **changes):
    broker.ask(evolve(RESET, **changes))
    while broker.held_pops.resume_one():
        broker.end_iteration()
    return broker.client.answers[-1]


async def gauges(broker, survey):
    broker.ticks_ms += 1000
    await survey.refresh()
    samples = Samples()
    await NameMetrics(broker.context, samples).add_lags(survey.lags)
    return {
        (name, labels["topic"], labels.get("priority")): value
        for family in samples.families.values()
        for name, labels, value in family.series
    }


async def test_lookups_report_offsets_subscribers_and_totals(broker):
    broker.send_lite("a1 a2 b1")
    broker.subscribe("c1", "a", "z")
    broker.pop_lite("c1")

    info = await query(broker, wire.GetBrokerLiteInfo(), wire.BrokerLiteInfo)
    assert (2, 2, 1) == (info.current_lmq_num, info.lite_subscription_count, info.order_info_count)
    assert ({PARENT: -1}, {PARENT: (LITE_GROUP,)}) == (info.topic_meta, info.group_meta)
    request = wire.GetLiteTopicInfo(parent_topic=PARENT, lite_topic="a")
    topic = await query(broker, request, wire.LiteTopicInfo)
    assert (2, "c1") == (topic.topic_offset.max_offset, topic.subscriber[0].client_id)
    request = wire.GetLiteClientInfo(
        parent_topic=PARENT, group=LITE_GROUP, client_id="c1", max_count=1
    )
    client = await query(broker, request, wire.LiteClientInfo)
    assert (2, ("a",)) == (client.lite_topic_count, client.lite_topic_set)
    stats = await query(broker, GetConsumeStats(consumer_group=LITE_GROUP), ConsumeStats)
    ((queue, row),) = stats.offset_table.items()
    assert (-1, 3, 0, 2) == (
        queue.queue_id,
        row.broker_offset,
        row.consumer_offset,
        row.pull_offset,
    )


async def test_rankings_use_the_first_unconsumed_message(broker):
    broker.send_lite("a1")
    broker.subscribe("c1", "a")
    broker.consume_lite("c1")
    for words in ("b1", "c1 c2 c3", "a2 a3", "d1"):
        broker.advance(1000)
        broker.send_lite(words)

    info = await query(broker, wire.GetLiteGroupInfo(group=LITE_GROUP, top_k=2), wire.LiteGroupInfo)

    assert [("c", 3), ("a", 2)] == [(lag.lite_topic, lag.lag_count) for lag in info.lag_count_top_k]
    assert ["b", "c"] == [lag.lite_topic for lag in info.lag_timestamp_top_k]
    assert (7, broker.now_ms - 3000) == (info.total_lag_count, info.earliest_unconsumed_timestamp)
    with pytest.raises(Refused, match="invalid topK 1001"):
        await broker.ask_async(wire.GetLiteGroupInfo(group=LITE_GROUP, top_k=1001))


def test_the_lite_index_converts_offsets_in_both_directions(broker):
    broker.send_lite("a b " * 150)
    row, index = broker.machine.lite_topics.get(PARENT, "b"), broker.context.lite_index

    assert [2 * n + 1 for n in range(150)] == [index.index_offset(row, n) for n in range(150)]
    assert [n // 2 for n in range(301)] == [index.offset_at(row, n) for n in range(301)]


def test_a_reset_moves_every_lite_topic_or_one(broker, monkeypatch):
    monkeypatch.setattr(resets, "LITE_MOVES_PER_ENTRY", 1)
    broker.send_lite("a1 b1 c1")
    broker.advance(1000)
    broker.send_lite("a2 b2")
    broker.subscribe("c1", "a", "b", "c")

    for changes, expected in (
        ({"timestamp": -1}, b""),
        ({"timestamp": broker.now_ms}, b"a2 b2"),
        ({"timestamp": broker.now_ms + 1}, b""),
        ({"timestamp": 0}, b"a1 a2 b1 b2 c1"),
        ({"lite_topic": "b"}, b"b1 b2"),
        ({"lite_topic": "a", "offset": 1}, b"a2"),
    ):
        assert 0 == reset(broker, **changes).code
        assert expected.split() == sorted(broker.consume_lite("c1"))


@pytest.mark.parametrize(
    "request_, remark",
    [
        (RESET, "can move at most 1"),
        (evolve(RESET, queue_id=0), "offsets in lite topics"),
        (evolve(RESET, lite_topic="z"), "no lite topic 'z'"),
        (evolve(RESET, lite_topic="a", offset=2), "expected 0 to 1"),
        (evolve(RESET, lite_topic="a", group=GROUP), "not bound"),
        (CloneOffsets(src_group=LITE_GROUP, dest_group=GROUP), "offsets in lite topics"),
        (
            QueryConsumerOffset(consumer_group=LITE_GROUP, topic=PARENT, queue_id=0),
            "offsets in lite",
        ),
        (
            UpdateConsumerOffset(
                consumer_group=LITE_GROUP, topic=PARENT, queue_id=0, commit_offset=1
            ),
            "offsets in lite topics",
        ),
        (wire.GetParentTopicInfo(topic="orders"), "is not LITE"),
        (wire.GetLiteTopicInfo(parent_topic=PARENT, lite_topic="a$b"), "invalid lite topic name"),
        (wire.TriggerLiteDispatch(group=GROUP), "not a lite group"),
    ],
)
def test_requests_that_cannot_work_are_refused(broker, monkeypatch, request_, remark):
    monkeypatch.setattr(resets, "LITE_TOPICS_PER_RESET_MAX", 1)
    broker.send_lite("a1 b1")

    assert remark in broker.answer(request_).remark


def test_a_dead_letter_is_not_resent_to_the_retry_topic_of_a_lite_group(broker):
    frame = broker.send_with(f"%RETRY%{LITE_GROUP}", b"x", {props.RETRY_TOPIC: PARENT})

    assert "no retry topic" in frame.remark


async def test_a_lite_group_is_stuck_only_in_subscribed_lite_topics(broker):
    broker.beat(LITE_GROUP, PARENT, model=MessageModel.LITE_SELECTIVE)
    assert broker.context.client_table.consumer_group(LITE_GROUP) is not None
    survey = LagSurvey(broker.context, Events(broker.context))
    broker.send_lite("a1 b1 b2")
    broker.subscribe("c1", "a")
    broker.consume_lite("c1")
    assert 2 == (await gauges(broker, survey))["rocketmq_consumer_lag_messages", PARENT, None]

    for name, is_stuck in (("z", False), ("b", True)):
        broker.subscribe("c1", name)
        broker.ticks_ms += 300_000
        assert is_stuck == (await gauges(broker, survey))["dledger_consumer_stuck", PARENT, None]


async def test_retention_counts_only_the_unconsumed_messages_of_a_lite_group(broker):
    broker.beat(LITE_GROUP, PARENT, model=MessageModel.LITE_SELECTIVE)
    broker.send_lite("a1 a2 b1 c1 b2 a3")
    broker.subscribe("c1", "a")
    broker.consume_lite("c1")
    position, _size, _link = UNIT.unpack(broker.context.queues.range(LITE_INDEX, 0, 4, 1).data)

    losses = await UnreadLosses(broker.context, None).count_lite(position)

    assert {(PARENT, LITE_GROUP): 2} == losses


@pytest.mark.parametrize("log_bytes,is_held", [(12_400, True), (12_600, False)])
def test_a_popped_lite_message_holds_the_log_within_a_margin(
    broker, monkeypatch, log_bytes, is_held
):
    broker.send_lite("a1")
    broker.subscribe("c1", "a")
    broker.pop_lite("c1")
    context = broker.context
    position, _size, _link = UNIT.unpack(context.queues.range(LITE_INDEX, 0, 0, 1).data)
    entry_log = SimpleNamespace(end_position=position + log_bytes)
    monkeypatch.setattr(type(context.ledger), "log", entry_log)
    config = evolve(context.config, retention_bytes=10_000)
    monkeypatch.setattr(type(context), "config", config)
    monkeypatch.setattr(type(context), "keeps_unfinished", False)

    needed = Retention(context, None)._first_popped_lite_position()

    assert (position if is_held else position + 100) == needed


async def test_blocked_message_groups_are_listed_counted_and_reported(broker, monkeypatch):
    monkeypatch.setattr(keyed_selection, "KEYED_MESSAGES_MAX", 4)
    broker.send_keyed("a1 a2 a3 b1 c1 d1")
    broker.pop_keyed(1)
    broker.advance(INVISIBLE_MS)
    for _ in "abc":  # The broker admits a2, and defers a3.
        broker.pop_keyed(1)
    events = Events(broker.context)
    survey = LagSurvey(broker.context, events)

    request = GetBlockedGroups(consumer_group=GROUP, topic="orders", max_count=1)
    blocked = await query(broker, request, BlockedGroups)
    await gauges(broker, survey)
    values = await gauges(broker, survey)

    assert (3, 1, 1) == (blocked.count, blocked.waiting_messages, blocked.full_queues)
    assert [("a", (-1, -1, 0))] == [(row.message_group, row.rank) for row in blocked.groups]
    assert ["consumer.look_ahead_filled"] == [event.key for event in events.all()]
    assert 3 == values["rocketmq_consumer_inflight_messages", "orders", None]
    # These are a2 and d1. The deferred messages of a failing key do not count.
    assert 2 == values["rocketmq_consumer_ready_messages", "orders", None]
    assert 1 == values["dledger_consumer_failing_message_groups", "orders", None]


async def test_a_blocked_message_group_has_the_numbers_of_its_message_states(broker):
    broker.send_keyed("a1 a2 a3")
    for handle in broker.pop_keyed(2).handles:
        broker.change(handle, INVISIBLE_MS, retry=True)

    request = GetBlockedGroups(consumer_group=GROUP, topic="orders", max_count=1)
    (row,) = (await query(broker, request, BlockedGroups)).groups

    assert (1, 2) == (row.failed_attempts, row.waiting_messages)


async def test_lag_is_measured_per_priority(broker):
    broker.create_topic("jobs", "+message.type=PRIORITY", queues=3)
    broker.beat("workers", "jobs")
    for priority in "0229":
        broker.send_with("jobs", b"x", {props.PRIORITY: priority})

    values = await gauges(broker, LagSurvey(broker.context, Events(broker.context)))

    name = "dledger_consumer_priority_lag_messages"
    assert [1, 0, 3] == [values[name, "jobs", priority] for priority in "012"]


async def test_many_priorities_are_reported_with_the_application_s_numbers(broker):
    broker.create_topic("jobs", "+message.type=PRIORITY,+priority.lowest=-100", queues=201)
    broker.beat("workers", "jobs")
    for priority in ("95", "100", "100"):
        broker.send_with("jobs", b"x", {props.PRIORITY: priority})

    values = await gauges(broker, LagSurvey(broker.context, Events(broker.context)))

    series = {key[2]: lag for key, lag in values.items() if "priority_lag" in key[0]}
    assert {"-5": 1, "0": 2} == series
    topics, retries = broker.context.state.topics, "%RETRY%workers+jobs"
    assert [None, -100, 0] == [shown_priority(topics, retries, queue) for queue in (1, 2, 102)]


async def test_a_groups_progress_includes_retries_before_it_has_popped_any(broker):
    broker.send(b"a")
    broker.pop()
    broker.advance(INVISIBLE_MS)
    stats = await query(broker, GetConsumeStats(consumer_group=GROUP), ConsumeStats)

    assert 1 == sum(row.broker_offset - row.consumer_offset for row in stats.offset_table.values())
