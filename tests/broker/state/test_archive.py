"""Tests the archive table, its commands, and the retention rules of topics."""

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from dledger_py.broker.state import archive
from dledger_py.broker.state.archive import Archive, ChunkId
from dledger_py.broker.state.commands.archive import DropChunks, ExpireMessages
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.commands.offsets import ResetOffsets
from dledger_py.broker.state.commands.topics_and_groups import DeleteTopic, PutTopic
from dledger_py.broker.state.effects import ChunksChanged, TopicsChanged, TrimQueues
from dledger_py.broker.state.feature_level import ARCHIVE
from dledger_py.broker.state.names import HALF_TOPIC, SCHEDULE_TOPIC
from dledger_py.broker.state.replies import Done, Reason
from dledger_py.remoting.commands.retention_rules import RetentionRule, parse_rule
from tests.broker.state.archive_states import Group, chunk
from tests.broker.state.contents import contents_of


def test_recording_a_chunk_again_changes_nothing() -> None:
    group = Group()

    assert [ChunksChanged(recorded=((1, 1),))] == group.record(chunk(1, 0, 5)).effects
    assert Done(changed=False) == group.record(chunk(1, 0, 5)).reply


@pytest.mark.parametrize(
    ("new_chunk", "replaces", "detail"),
    [
        (chunk(4, 10, 15), (), "higher id"),
        (chunk(5, 10, 15), (), "higher id"),
        (chunk(6, 9, 15), (), "overlaps"),
        (chunk(6, 0, 6), (), "overlaps"),
        (chunk(6, 0, 15), (5, 3), "not recorded"),
        (chunk(6, 0, 15), (5, 5), "invalid ranges"),
        (chunk(6, 10, 21), (), "ends before"),
        (chunk(6, 10, 10), (), "invalid ranges"),
        (chunk(6, 10, 15, queue_ids=(1, 0)), (), "invalid ranges"),
        (chunk(6, 10, 15, topic="other"), (), "does not exist"),
        (chunk(6, 0, 2), (), "expired"),
    ],
)
def test_a_chunk_that_does_not_fit_is_declined(new_chunk, replaces, detail) -> None:
    group = Group()
    group.record(chunk(5, 5, 10))
    group.expire(2)
    before = contents_of(group.state)

    assert detail in group.record(new_chunk, *replaces).reply.detail
    assert before == contents_of(group.state)


def test_the_archive_is_not_available_below_its_feature_level() -> None:
    group = Group(ARCHIVE - 1)

    assert Reason.FORBIDDEN == group.record(chunk(1, 0, 5)).reply.reason
    assert Reason.FORBIDDEN == group.expire(3).reply.reason
    assert "unknown attribute" in group.put_topic("t", "reserve.bytes=5").detail


def test_a_full_table_accepts_only_replacements(monkeypatch) -> None:
    monkeypatch.setattr(archive, "ROWS_MAX", 4)
    group = Group()
    group.record(chunk(1, 0, 5))
    group.record(chunk(2, 5, 10))

    assert Reason.TABLE_FULL == group.record(chunk(3, 10, 15)).reply.reason
    assert Done(changed=True) == group.record(chunk(4, 0, 10), 1, 2).reply
    assert [True, True, True, False, False] == [
        group.state.archive.is_garbage((1, sequence)) for sequence in range(1, 6)
    ]


def test_a_recreated_topic_does_not_receive_the_chunks_of_its_predecessor() -> None:
    group = Group()
    group.record(chunk(1, 0, 5))
    group.expire(2)

    effects = group.apply(DeleteTopic(stamped_ms=1, name="t")).effects
    group.fill("t")

    assert ChunksChanged(dropped=((1, 1),)) in effects
    assert "re-created" in group.record(chunk(2, 5, 10)).reply.detail
    assert (20, 0) == (group.state.first_readable_offset("t", 0), group.state.archive.rows)


def test_a_chunk_is_dropped_when_it_has_expired_in_all_queues() -> None:
    group = Group()
    group.record(chunk(1, 0, 5, queue_ids=(0, 1)))
    group.trim(5)

    assert [] == group.expire(3).effects
    assert 3 == group.state.first_readable_offset("t", 0)
    assert [TrimQueues((("t", 0, 8),))] == group.expire(8).effects
    assert ChunksChanged(dropped=((1, 1),)) in group.expire(5, queue_id=1).effects
    assert Done(changed=False) == group.expire(4).reply
    assert 8 == group.state.first_readable_offset("t", 0)


def test_archived_messages_stay_in_flight_and_can_be_popped_across_gaps() -> None:
    group = Group()
    group.pop(0, 2, (0, 2))
    group.record(chunk(1, 0, 5))
    group.trim(10)

    assert () == group.pop(2, 11, (4, 1), (10, 1))
    assert (0, 4) == (
        group.state.offsets.get("g", "t", 0),
        group.state.pops.get(("g", "t", 0)).in_flight,
    )

    group.apply(DropChunks(stamped_ms=1, rules_version=0, chunks=(ChunkId(1, 1), ChunkId(1, 9))))

    assert 10 == group.state.offsets.get("g", "t", 0)


def test_pending_messages_do_not_expire() -> None:
    group = Group()
    group.pop(0, 6, (4, 2))
    for topic in (SCHEDULE_TOPIC, HALF_TOPIC):
        group.fill(topic)

    for topic, first in (("t", 4), (SCHEDULE_TOPIC, 0), (HALF_TOPIC, 0)):
        group.expire(15, topic)
        assert first == group.state.first_readable_offset(topic, 0)


@pytest.mark.parametrize(
    "change",
    [
        PutTopic(stamped_ms=1, name="t", attribute_changes=(("reserve.time", "48"),)),
        ResetOffsets(stamped_ms=1, group="g", topic="t", queues=((0, 0),)),
    ],
    ids=["longer rule", "reset"],
)
def test_a_deletion_that_was_planned_before_a_change_is_declined(change) -> None:
    group = Group()
    group.put_topic("t", "reserve.time=1 reserve.mode=consumed")
    group.record(chunk(1, 0, 5))
    planned = {"stamped_ms": 1, "rules_version": group.state.archive.rules_version}
    group.apply(change)

    replies = [
        group.apply(ExpireMessages(**planned, queues=(("t", 0, 9),))).reply,
        group.apply(DropChunks(**planned, chunks=(ChunkId(1, 1),))).reply,
        group.trim(9).reply,
    ]

    assert [Reason.OUTDATED] * 3 == [reply.reason for reply in replies]


def test_other_changes_to_topics_do_not_invalidate_a_deletion() -> None:
    group = Group()
    group.put_topic("t", "message.type=FIFO reserve.time=-1")
    group.put_topic("other")

    assert Done(changed=True) == group.trim(9).reply


def test_the_upgrade_removes_the_rules_that_were_ignored() -> None:
    group = Group(ARCHIVE - 1)
    group.put_topic("old", "reserve.time=1 cleanup.policy=COMPACTION message.type=FIFO")
    group.put_topic("plain", "reserve.time=-1")
    assert {} == group.state.retention_rules()

    effects = group.apply(RaiseFeatureLevel(stamped_ms=1, level=ARCHIVE)).effects

    assert ([TopicsChanged(("old",))], {}) == (effects, group.state.retention_rules())
    assert (("message.type", "FIFO"),) == group.state.topics.get("old").attributes


@pytest.mark.parametrize(
    ("name", "attributes", "detail"),
    [
        ("new", "message.type=LITE reserve.time=1", "LITE"),
        ("%RETRY%g", "reserve.bytes=1", "internal"),
        ("rmq_sys_wheel_timer", "reserve.mode=forever", "internal"),
        ("new", "reserve.mode=consumed", "upper bound"),
        ("new", "reserve.mode=forever reserve.time=1", "cannot be combined"),
        ("new", "cleanup.policy=COMPACTION reserve.bytes=1", "compacted"),
        ("t", "cleanup.policy=COMPACTION", "cannot change"),
    ],
)
def test_a_rule_that_cannot_work_is_declined(name, attributes, detail) -> None:
    assert detail in Group().put_topic(name, attributes).detail


@pytest.mark.parametrize(
    "rule",
    [
        RetentionRule(age_hours=3, size_bytes=9, until_consumed=True),
        RetentionRule(forever=True),
        RetentionRule(compacted=True),
    ],
)
def test_a_dead_letter_topic_can_have_a_rule(rule) -> None:
    group = Group()

    group.put_topic("%DLQ%g", " ".join(map("=".join, rule.attributes().items())))

    assert {"%DLQ%g": rule} == group.state.retention_rules()
    assert None is parse_rule(RetentionRule().attributes())


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(1, 20)), max_size=8), st.integers(0, 50))
def test_a_lookup_by_position_finds_every_chunk_whose_range_contains_it(ranges, position) -> None:
    table = Archive()
    for number, (first, size) in enumerate(ranges):
        new_chunk = chunk(number + 1, number, number + 1)
        table.add(evolve(new_chunk, first_position=first, end_position=first + size))
        table.at_position(position)
        if number % 3 == 2:
            table.remove(ChunkId(1, number))

    assert {
        item
        for item in table.chunks.values()
        if item.first_position <= position < item.end_position
    } == set(table.at_position(position))


def test_a_pop_is_declined_if_a_trim_has_just_deleted_its_messages() -> None:
    group = Group()
    group.record(chunk(1, 2, 4))
    group.trim(6)

    assert Reason.OUTDATED is group.pop(0, 3, (0, 3))
    assert Reason.OUTDATED is group.pop(2, 7, (2, 5))
    assert not isinstance(group.pop(2, 7, (2, 2), (6, 1)), Reason)
