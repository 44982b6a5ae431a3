"""Tests that retention, loss reports and the tools agree on which groups read a topic."""

import pytest

from dledger_py.broker.admin.whole_group import _combine_progress
from dledger_py.broker.state.commands.offsets import CommitOffsets
from dledger_py.broker.state.readers import readers_of, topics_read_by
from dledger_py.remoting.commands.groups import CreateGroup, DeleteGroup, GroupConfig
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.message_states import GetMessageCounts, MessageCounts
from dledger_py.remoting.commands.operations import GetConsumeStats, QueryTopicGroups
from dledger_py.remoting.commands.progress import QueryGroupTopics
from dledger_py.remoting.commands.retention_rules import RetentionRule
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.statistics import ConsumeStats, GroupList
from tests.broker.archive.archive_harness import ArchiveHarness

GROUP, TOPIC = "shop", "orders"


@pytest.fixture
def broker(tmp_path):
    broker = ArchiveHarness(tmp_path)
    broker.create_topic(TOPIC, "")
    broker.create_topic("other", "")
    broker.create_topic("parent", "+message.type=LITE")
    for _ in range(3):
        broker.answer(SendMessage(producer_group="p", topic=TOPIC, queue_id=0), b"x")
    broker.beat("fast", TOPIC, by=broker.connect())
    commit(broker, "fast", 3)
    return broker


def commit(broker, group, offset):
    broker.apply(CommitOffsets(stamped_ms=broker.now_ms, commits=((group, TOPIC, 0, offset),)))


def stops(broker):
    broker.beat(GROUP, TOPIC, by=(connection := broker.connect()))
    connection.close()


def moves_to_another_topic(broker):
    stops(broker)
    broker.beat(GROUP, "other")


def starts_to_broadcast(broker):
    stops(broker)
    broker.beat(GROUP, TOPIC, model=MessageModel.BROADCASTING)


def becomes_a_lite_group(broker):
    stops(broker)
    config = GroupConfig(group_name=GROUP, attributes={"+lite.bind.topic": "parent"})
    assert 0 == broker.answer(CreateGroup(), encode_body(config)).code


def is_deleted_without_its_offsets(broker):
    stops(broker)
    commit(broker, GROUP, 0)
    broker.answer(DeleteGroup(group_name=GROUP))


def only_ever_broadcasts(broker):
    broker.beat(GROUP, TOPIC, by=(connection := broker.connect()), model=MessageModel.BROADCASTING)
    connection.close()


async def query(broker, request, body_type):
    if (waiting := broker.put(request)) is not None:
        return decode_body(body_type, (await waiting).body)
    return decode_body(body_type, broker.client.answers[-1].body)


async def opinions(broker) -> dict[str, bool]:
    """Ask each feature whether the group reads the topic."""
    retention, survey = broker.broker.parts.retention.current, broker.broker.monitor.lag_survey
    cut = await retention.rules.cut(TOPIC, RetentionRule(until_consumed=True), {})
    await survey.refresh()
    groups = await query(broker, QueryTopicGroups(topic=TOPIC), GroupList)
    found = {
        "until consumed": cut.unneeded[0] == 0,
        "loss reports": GROUP in (await retention.losses.find_readers())[TOPIC],
        "lag": (GROUP, TOPIC, 3) in [(lag.group, lag.topic, lag.ready) for lag in survey.lags],
        "groups of the topic": GROUP in groups.group_list,
    }
    if GROUP not in broker.machine.groups:  # These requests also show what a deletion has idle.
        return found
    topics = await query(broker, QueryGroupTopics(group=GROUP), TopicList)
    progress = await query(broker, GetConsumeStats(consumer_group=GROUP), ConsumeStats)
    counts = await query(broker, GetMessageCounts(consumer_group=GROUP), MessageCounts)
    return found | {
        "topics of the group": TOPIC in topics.topic_list,
        "progress": TOPIC in {queue.topic for queue in progress.offset_table},
        "states": (TOPIC, 3) in [(row.topic, row.ready) for row in counts.topics],
    }


@pytest.mark.parametrize(
    ("history", "reads"),
    [
        (stops, True),
        (moves_to_another_topic, True),
        (starts_to_broadcast, True),
        (becomes_a_lite_group, True),
        (is_deleted_without_its_offsets, False),
        (only_ever_broadcasts, False),
    ],
)
async def test_every_feature_agrees_on_whether_a_group_reads_a_topic(broker, history, reads):
    history(broker)
    found, state = await opinions(broker), broker.machine

    assert dict.fromkeys(found, reads) == found
    assert {
        (group, topic) for topic in state.topics.names() for group in readers_of(state, topic)
    } == {
        (group, topic) for group in state.groups.names() for topic in topics_read_by(state, group)
    }


@pytest.mark.parametrize("fields", [{}, {"topic": TOPIC}])
@pytest.mark.parametrize(
    ("history", "idle"),
    [
        (stops, (TOPIC,)),
        (moves_to_another_topic, (TOPIC,)),
        (starts_to_broadcast, (TOPIC,)),
        (lambda broker: broker.beat(GROUP, TOPIC), None),
        (is_deleted_without_its_offsets, None),
    ],
)
async def test_the_progress_names_the_topics_that_no_consumer_consumes(
    broker, history, idle, fields
):
    history(broker)
    progress = await query(broker, GetConsumeStats(consumer_group=GROUP, **fields), ConsumeStats)

    assert TOPIC in {queue.topic for queue in progress.offset_table}
    assert idle == progress.idle_topics


def test_the_idle_topics_survive_when_the_members_responses_are_combined():
    reports = ConsumeStats(idle_topics=(TOPIC,)), ConsumeStats()
    combined = _combine_progress([encode_body(report) for report in reports])

    assert (TOPIC,) == decode_body(ConsumeStats, combined).idle_topics
