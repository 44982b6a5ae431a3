"""Whoever fills a replicated table is refused, and the others are still served."""

from itertools import count, takewhile

import pytest

from dledger_py.access.policies import PolicyRule
from dledger_py.access.users import User
from dledger_py.broker.pop import keyed_selection
from dledger_py.broker.state import (
    groups,
    locks,
    pops,
    positions,
    recalls,
    request_modes,
    resets,
    topics,
)
from dledger_py.broker.state.commands import lite
from dledger_py.broker.state.commands.locks import LockQueues
from dledger_py.broker.state.commands.offsets import ResetOffsets
from dledger_py.broker.state.commands.pops import SetRequestMode
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups, PutTopic
from dledger_py.broker.state.feature_level import FAIR_SHARES
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.replies import Done
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.commands.send import RecallMessage
from tests.broker.harness import BROKER, header
from tests.broker.pop.ordering_harness import PARENT, OrderingHarness
from tests.broker.transaction.transaction_requests import half_send, verdict

LIMIT = 40
SHARE_OF_RESERVE = 5
HOUR_MS = 3_600_000


@pytest.fixture
def harness(tmp_path):
    harness = OrderingHarness(tmp_path).populate()
    for name in "ab":
        harness.create_topic(name, "", queues=2 * LIMIT)
        harness.apply(EnsureGroups(stamped_ms=1, groups=(GroupConfig(name=name),)))
    return harness


def fill(add, harness, owner):
    """Add rows for an owner until it is refused, and return their number."""
    return len(list(takewhile(lambda number: add(harness, owner, number), range(3 * LIMIT))))


def pop(harness, owner, number):
    harness.send_with(owner, b"job", {})
    return harness.pop(consumer_group=owner, topic=owner, init_mode=0).bodies


def lock(harness, owner, number):
    queues = ((owner, number),)
    return harness.apply(LockQueues(stamped_ms=1, group=owner, owner="c", queues=queues)).queues


def reset(harness, owner, number):
    command = ResetOffsets(stamped_ms=1, group=owner, topic=owner, queues=((number, 0),))
    return isinstance(harness.apply(command), Done)


def set_mode(harness, owner, number):
    harness.create_topic(topic := f"t{number}", "")
    command = SetRequestMode(stamped_ms=1, topic=topic, group=owner, mode="POP", pop_share_queues=0)
    return isinstance(harness.apply(command), Done)


def subscribe_lite(harness, owner, number):
    harness.create_topic(PARENT, "+message.type=LITE")
    harness.set_attributes({"+lite.bind.topic": PARENT}, owner)
    return harness.subscribe(f"client-{owner}", f"lite{number}", group=owner).code == 0


REPLICATED = [
    (pops, "CHECKPOINTS_MAX", pop, "pops_in_flight"),
    (locks, "LOCKS_MAX", lock, "queue_locks"),
    (resets, "RESETS_MAX", reset, "offset_resets"),
    (request_modes, "MODES_MAX", set_mode, "request_modes"),
    (lite, "SUBSCRIPTIONS_MAX", subscribe_lite, "lite_subscriptions"),
]


@pytest.mark.parametrize(
    "module, constant, add, limit",
    REPLICATED,
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_group_that_fills_a_table_leaves_a_share_to_another(
    harness, monkeypatch, module, constant, add, limit
):
    monkeypatch.setattr(module, constant, LIMIT)
    assert LIMIT == fill(add, harness, "a")
    assert {limit: ["group a"]} == {
        name: [*by] for name, by in harness.context.limits.counts.items()
    }
    harness.restore_own_snapshot()

    assert not add(harness, "a", LIMIT)
    assert SHARE_OF_RESERVE == fill(add, harness, "b")


@pytest.mark.parametrize(
    "module, constant, add, limit",
    REPLICATED,
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_table_has_no_reserve_at_older_feature_levels(
    harness, monkeypatch, module, constant, add, limit
):
    monkeypatch.setattr(module, constant, LIMIT)
    harness.machine.feature_level.number = FAIR_SHARES - 1

    assert [LIMIT, 0] == [fill(add, harness, owner) for owner in "ab"]


def test_a_group_with_blocked_keys_leaves_a_look_ahead_to_another(harness, monkeypatch):
    monkeypatch.setattr(keyed_selection, "KEYED_MESSAGES_TOTAL_MAX", LIMIT)
    monkeypatch.setattr(keyed_selection, "KEYED_MESSAGES_MIN", 1)
    harness.send_keyed(" ".join(f"{chr(0x100 + key)}1" for key in range(2 * LIMIT)))
    for owner in "aaabb":
        harness.pop_keyed(32, consumer_group=owner, init_mode=0)

    assert {"a": LIMIT, "b": SHARE_OF_RESERVE} == harness.machine.pops.keyed_messages.by_owner


def test_subscriptions_to_missing_topics_are_shared(harness, monkeypatch):
    def subscribe(harness, owner, number):
        if allowed := positions.can_subscribe(harness.machine, owner, f"missing{number}"):
            harness.machine.subscribers.put(SubscriberRow(owner, f"missing{number}", 0))
        return allowed

    harness.machine.subscribers.by_pair.clear()
    monkeypatch.setattr(positions, "SPECULATIVE_ROWS_MAX", LIMIT)

    assert [LIMIT, SHARE_OF_RESERVE] == [fill(subscribe, harness, owner) for owner in "ab"]


def add_teams(harness):
    for team in ("team-a", "team-b"):
        entries = [
            PolicyRule(
                policy_type="Custom", resource=resource, actions=("All",), sources=(), allows=True
            )
            for resource in (f"Topic:{team}*", f"Group:{team}*", f"Topic:{team}1*", "Topic:*")
        ]
        harness.machine.users.put(User(name=team, encrypted_secret="x", entries=tuple(entries)))


def create_topic(harness, owner, number):
    return isinstance(harness.apply(PutTopic(stamped_ms=1, name=f"{owner}{number}")), Done)


def create_group(harness, owner, number):
    command = EnsureGroups(stamped_ms=1, groups=(GroupConfig(name=f"{owner}{number}"),))
    return isinstance(harness.apply(command), Done)


@pytest.mark.parametrize(
    "module, constant, add, limit",
    [
        (topics, "TOPICS_MAX", create_topic, "topics"),
        (topics, "TOPICS_MAX", create_group, "topics"),  # Each group has a retry topic.
        (groups, "GROUPS_MAX", create_group, "groups"),
    ],
)
def test_teams_share_the_topics_and_groups(harness, monkeypatch, module, constant, add, limit):
    add_teams(harness)
    monkeypatch.setattr(module, constant, 2 * LIMIT)
    fill(add, harness, "team-a")
    assert {limit: {"prefix team-a*": 1}} == harness.context.limits.counts
    harness.restore_own_snapshot()

    assert 2 * SHARE_OF_RESERVE == fill(add, harness, "team-b")
    assert not add(harness, "team-a", 999)


def begin_transaction(harness, owner, number):
    return harness.ask(half_send(owner, UNIQ_KEY=f"U{owner}{number}"), b"pay").code == 0


@pytest.mark.parametrize("add", [*(case[2] for case in REPLICATED), begin_transaction])
def test_the_many_names_of_one_team_leave_room_for_another_team(harness, monkeypatch, add):
    for module, constant, _add, _limit in REPLICATED:
        monkeypatch.setattr(module, constant, LIMIT)
    harness.halves.half_messages_max = LIMIT
    add_teams(harness)
    owners = [*(f"team-a{number}" for number in range(8)), "team-b"]
    for name in owners:
        harness.create_topic(name, "", queues=2 * LIMIT)
        harness.apply(EnsureGroups(stamped_ms=1, groups=(GroupConfig(name=name),)))

    assert LIMIT + SHARE_OF_RESERVE == sum(fill(add, harness, owner) for owner in owners[:-1])
    harness.restore_own_snapshot()
    assert 3 == fill(add, harness, "team-b")


def test_a_topic_with_open_transactions_leaves_a_share_to_another(harness):
    harness.halves.half_messages_max = LIMIT
    assert LIMIT + SHARE_OF_RESERVE == fill(begin_transaction, harness, "a")
    for number in range(LIMIT):
        request = half_send("b", UNIQ_KEY=f"U{number}")
        assert 0 == harness.ask(verdict(header(type(request), harness.ask(request, b"pay")))).code

    assert {"half_messages": {"topic a": 1}} == harness.context.limits.counts


@pytest.mark.parametrize("constant, step_ms", [("RECALLS_MAX", 1), ("MINUTES_MAX", 60_000)])
def test_a_topic_with_many_recalls_leaves_a_share_to_another(
    harness, monkeypatch, constant, step_ms
):
    due_ms = count(harness.now_ms + HOUR_MS, step_ms)

    def recall(harness, owner, number):
        handle = RecallHandle(
            topic=owner, broker_name=BROKER, deliver_ms=next(due_ms), unique_id="U"
        )
        return harness.ask(RecallMessage(topic=owner, recall_handle=handle.encode())).code == 0

    monkeypatch.setattr(recalls, constant, LIMIT)

    assert [LIMIT + SHARE_OF_RESERVE, 3] == [fill(recall, harness, owner) for owner in "ab"]
    assert {"topic a": 1, "topic b": 1} == harness.context.limits.counts["recalls"]
