"""Tests that a snapshot can be restored after any sequence of commands on one consumed queue.

The random logs of `test_snapshot` rarely pop a message, because a lease must match the state. Here
each command is drawn from the current state, so resets, trims and deletions meet running messages.
"""

from random import Random

import pytest

from dledger_py.broker.state import names
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands import offsets, pops, topics_and_groups
from dledger_py.broker.state.commands.jobs import PurgeMessages
from dledger_py.broker.state.commands.log import TrimLog
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.lease_requests import KeyedLeaseRequest, LeaseRequest
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.ledger.machine import AppliedPoint
from tests.broker.state.contents import contents_of
from tests.broker.state.example_commands import Entry

GROUP, TOPIC = "shop", "orders"
RETRY_TOPIC = names.pop_retry_topic_name(GROUP, TOPIC)
MESSAGES = 12
STEPS = 16
AT = AppliedPoint(index=7, term=3, position=4096)


def draw_pop(random, state, topic, now_ms):
    kind = random.choice(["unordered", "ordered", "keyed"])
    start_of = pops.next_admitted_offset if kind == "keyed" else pops.next_pop_offset
    first = max(start_of(state, (GROUP, topic, 0)) or 0, state.first_readable_offset(topic, 0))
    count = random.randrange(4)
    lease = {"topic": topic, "queue_id": 0, "first_offset": first, "next_offset": first + count}
    pop = {"group": GROUP, "invisible_ms": 8, "ordered": kind != "unordered", "attempt_id": ""}
    if kind == "keyed":
        admitted = tuple((offset, 1 + offset % 2) for offset in range(first, first + count))
        runs = ((first, min(count, 2)),) if count else ()
        requests = (KeyedLeaseRequest(**lease, runs=runs, admitted=admitted),)
        keyed = pops.KeyedPop(**pop, lease_requests=requests)
        return pops.PopKeyedMessages(stamped_ms=now_ms, pops=(keyed,))
    requests = (LeaseRequest(**lease, runs=((first, count),) if count else ()),)
    return pops.PopMessages(stamped_ms=now_ms, pops=(pops.Pop(**pop, lease_requests=requests),))


def draw_settlement(random, state, topic, now_ms):
    """Acknowledge, renew, release or fail a message, or pop if none is in flight."""
    key = GROUP, topic, 0
    if (queue := state.pops.get(key)) is None:
        return draw_pop(random, state, topic, now_ms)
    handles = [(*pop_id, checkpoint.lowest) for pop_id, checkpoint in queue.checkpoints.items()]
    handles += [(offset, held.pop_ms, offset) for offset, held in queue.order.held.items()]
    *pop_id, offset = random.choice(handles)
    acks, changes = ((*key, *pop_id, ((offset, 1),)),), ((*key, *pop_id, offset, 3),)
    return random.choice(
        [
            pops.AcknowledgeMessages(stamped_ms=now_ms, acks=acks, changes=()),
            pops.AcknowledgeMessages(stamped_ms=now_ms, acks=(), changes=changes),
            pops.ReleaseMessages(stamped_ms=now_ms, changes=changes),
            pops.FailMessages(stamped_ms=now_ms, changes=changes),
        ]
    )


def draw_interference(random, state, topic, now_ms):
    """Return a command of an operator, a pull consumer or retention."""
    offset = random.randrange(MESSAGES // 2)
    subject = {"stamped_ms": now_ms, "group": GROUP, "topic": topic}
    if GROUP not in state.groups and random.random() < 0.7:
        return topics_and_groups.EnsureGroups(stamped_ms=now_ms, groups=(GroupConfig(name=GROUP),))
    return random.choice(
        [
            offsets.ResetOffsets(**subject, queues=((0, offset),)),
            offsets.EndResets(**subject, queues=((0, offset),)),
            offsets.StartQueue(**subject, queue_id=0, offset=offset),
            offsets.Unsubscribe(**subject),
            offsets.CommitOffsets(stamped_ms=now_ms, commits=((GROUP, topic, 0, offset - 1),)),
            PurgeMessages(**subject | {"topic": TOPIC}, pull_retries=True, scheduled=False),
            TrimLog(stamped_ms=now_ms, index=now_ms, position=now_ms, queues=((topic, 0, offset),)),
            topics_and_groups.DeleteGroup(stamped_ms=now_ms, name=GROUP, clean_offsets=offset < 3),
        ]
    )


def initial_state(topic):
    state = ReplicatedState()
    state.feature_level.number = HIGHEST
    topics = tuple(TopicConfig(name=name) for name in (TOPIC, RETRY_TOPIC))
    for command in (
        topics_and_groups.EnsureTopics(stamped_ms=1, topics=topics),
        topics_and_groups.EnsureGroups(stamped_ms=1, groups=(GroupConfig(name=GROUP),)),
    ):
        state.apply(Entry(0, encode_command(command)))
    state.apply(Entry(0, encode_put_messages(1, [(topic, 0, 0, b"x")] * MESSAGES)))
    return state


def check_seed(seed, topic):
    random, state, restored = Random(seed), initial_state(topic), initial_state(topic)
    for now_ms in range(2, 2 + STEPS):
        draw = random.choice([draw_pop, draw_settlement, draw_interference, draw_interference])
        command = draw(random, state, topic, now_ms)
        print(seed, command)  # The output shows the sequence after a failure.
        entry = Entry(100 * now_ms, encode_command(command))
        assert state.apply(entry) == restored.apply(entry)
        assert contents_of(state) == contents_of(restored)
        restored, _point = restore_snapshot(encode_snapshot(state, AT))


@pytest.mark.parametrize("topic", [TOPIC, RETRY_TOPIC])
def test_a_member_that_restarts_after_every_command_keeps_the_same_state(topic, sample):
    for seed in sample(range(200), 40):
        check_seed(seed, topic)


def test_an_old_commit_is_ignored_after_a_purge_has_moved_a_pending_reset():
    state, key = initial_state(RETRY_TOPIC), (GROUP, RETRY_TOPIC, 0)
    for command in (
        offsets.ResetOffsets(stamped_ms=2, group=GROUP, topic=RETRY_TOPIC, queues=((0, 4),)),
        PurgeMessages(stamped_ms=3, group=GROUP, topic=TOPIC, pull_retries=True, scheduled=False),
        offsets.CommitOffsets(stamped_ms=4, commits=((*key, 4),)),
    ):
        state.apply(Entry(100, encode_command(command)))

    assert MESSAGES == state.offsets.get(*key)
