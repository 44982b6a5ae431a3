"""Tests that a deletion is declined only by changes that concern its own topic."""

import pytest

from dledger_py.broker.state import archive, rule_changes
from dledger_py.broker.state.archive import ChunkId
from dledger_py.broker.state.commands.archive import DropChunks, ExpireMessages, RecordChunk
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.commands.offsets import CommitOffsets, ResetOffsets
from dledger_py.broker.state.commands.topics_and_groups import DeleteTopic, PutTopic
from dledger_py.broker.state.commands.trims import QueueTrim, TrimMessages
from dledger_py.broker.state.feature_level import ARCHIVE, TOPIC_GUARDS
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.broker.state.replies import Done, Reason
from tests.broker.state.archive_states import CheckedState, chunk

DONE = Done(changed=True)


def put_rule(topic, hours):
    changes = (("reserve.time", str(hours)), ("reserve.mode", "consumed"))
    return PutTopic(stamped_ms=1, name=topic, attribute_changes=changes)


class Group(CheckedState):
    """The group `g` reads topic `t`. `topic` has 20 messages, of which 5 are also in a chunk.

    The state is restored from a snapshot after every command.
    """

    def __init__(self, topic="t", level=TOPIC_GUARDS):
        super().__init__(level)
        self.run(
            put_rule("t", 1),
            put_rule("other", 1),
            PutTopic(stamped_ms=1, name=topic),
            CommitOffsets(stamped_ms=1, commits=(("g", "t", 0, 20),)),
            encode_put_messages(1, [(topic, 0, 0, b"x")] * 20),
            RecordChunk(stamped_ms=1, chunk=chunk(1, 0, 5, topic=topic, count=5)),
        )
        self.planned = {"stamped_ms": 1, "rules_version": self.state.archive.rules_version}

    def run(self, *commands):
        for command in commands:
            reply = self.apply(command).reply
            self.state = self.restored
        return reply

    def expire(self, topic):
        return self.run(ExpireMessages(**self.planned, queues=((topic, 0, 9),)))


def reset(topic):
    return ResetOffsets(stamped_ms=1, group="g", topic=topic, queues=((0, 0),))


DELETIONS = {
    "expiry": lambda topic, **at: ExpireMessages(**at, queues=((topic, 0, 9),)),
    "drop": lambda topic, **at: DropChunks(**at, chunks=(ChunkId(1, 1),)),
    "trim": lambda topic, **at: TrimMessages(**at, queues=(QueueTrim(topic, 0, 0, 9),)),
    "expiry in a trim": lambda topic, **at: TrimMessages(**at, expired=((topic, 0, 9),)),
    "drop in a trim": lambda topic, **at: TrimMessages(**at, dropped=(ChunkId(1, 1),)),
}


@pytest.mark.parametrize("topic", ["t", "%RETRY%g", "%RETRY%g+t"])
@pytest.mark.parametrize("deletion", DELETIONS)
def test_only_the_rule_that_applies_to_a_topic_invalidates_its_deletion(topic, deletion):
    for change in (put_rule("other", 2), put_rule("new", 2), reset("other")):
        group = Group(topic)
        group.run(change, CommitOffsets(stamped_ms=1, commits=(("g", "other", 0, 0),)))
        group.run(CommitOffsets(stamped_ms=1, commits=(("g", "other", 0, -1),)))
        assert DONE == group.run(DELETIONS[deletion](topic, **group.planned))
    for change in (put_rule("t", 2), reset("t")):
        group = Group(topic)
        group.run(change, put_rule("other", 2))
        assert Reason.OUTDATED == group.run(DELETIONS[deletion](topic, **group.planned)).reason


def test_a_trim_that_archives_every_message_depends_on_no_rule():
    group = Group()
    group.run(TrimMessages(**group.planned, queues=(QueueTrim("t", 0, 0, 5),)), put_rule("t", 2))
    queue = QueueTrim("t", 0, 5, 9, ((5, 9),))

    trim = TrimMessages(**group.planned, chunks=(chunk(2, 5, 9, count=4),), queues=(queue,))

    assert DONE == group.run(trim)


def test_the_rule_of_a_deleted_topic_deletes_nothing_in_its_successor():
    group = Group()
    group.run(DeleteTopic(stamped_ms=1, name="t"), PutTopic(stamped_ms=1, name="t"))
    group.run(encode_put_messages(1, [("t", 0, 0, b"x")]))

    expiry = ExpireMessages(**group.planned, queues=(("t", 0, 21),))

    assert Reason.OUTDATED == group.run(expiry).reason


def test_any_change_counts_below_level_7_and_across_the_upgrade():
    group = Group(level=ARCHIVE)
    group.run(put_rule("other", 2))
    assert Reason.OUTDATED == group.expire("t").reason
    assert [] == group.state.archive.rule_changes.rows()

    group.run(RaiseFeatureLevel(stamped_ms=1, level=TOPIC_GUARDS))
    assert Reason.OUTDATED == group.expire("t").reason


def test_an_evicted_change_still_declines_a_deletion(monkeypatch):
    monkeypatch.setattr(rule_changes, "TOPICS_MAX", 2)
    group = Group()
    group.run(put_rule("t", 2), put_rule("a", 2), put_rule("b", 2))

    assert Reason.OUTDATED == group.expire("t").reason
    assert ["", "a", "b"] == [topic for _version, topic in group.state.archive.rule_changes.rows()]


def test_a_full_table_declines_no_expiry(monkeypatch):
    group = Group()
    monkeypatch.setattr(archive, "ROWS_MAX", 1)

    assert DONE == group.run(TrimMessages(**group.planned, expired=(("t", 0, 9),)))
