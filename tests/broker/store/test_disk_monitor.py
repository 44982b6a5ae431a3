"""Tests of what a member accepts and rejects when its disk is nearly full, and how it recovers."""

from types import SimpleNamespace

import pytest
from attrs import evolve

from dledger_py.broker.errors import PERMANENT_FIELD
from dledger_py.broker.store.disk_monitor import Space
from dledger_py.monitoring.disk_space import Holder, Holdings
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from tests.broker.harness import BrokerHarness

SEND = SendMessage(producer_group="pg", topic="orders", queue_id=0)


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    """Return a broker that requires 100 bytes of free space and has one message stored."""
    harness = BrokerHarness(tmp_path)
    harness.ask(CreateTopic(topic="orders", read_queue_nums=1, write_queue_nums=1, perm=6))
    harness.ask(SEND, b"x")
    return harness


def with_free(harness: BrokerHarness, free_bytes: int) -> BrokerHarness:
    harness.free_bytes = free_bytes
    harness.disk.check()
    return harness


def test_sends_are_rejected_with_the_free_space_figures_when_the_disk_is_low(harness) -> None:
    answer = with_free(harness, 99).ask(SEND, b"x")

    assert 14 == answer.code  # Every client retries on this code.
    assert "disk is nearly full" in answer.remark
    assert PERMANENT_FIELD in answer.fields
    assert 1 == harness.machine.queues.next_offset("orders", 0)


def test_consumers_continue_when_disk_space_is_low(harness) -> None:
    with_free(harness, 10)
    harness.ask(
        PullMessage(
            consumer_group="DEFAULT_CONSUMER",
            topic="orders",
            queue_id=0,
            queue_offset=0,
            max_msg_nums=1,
            sys_flag=CARRIES_SUBSCRIPTION,
            subscription="*",
        )
    )
    commit = UpdateConsumerOffset(
        consumer_group="DEFAULT_CONSUMER", topic="orders", queue_id=0, commit_offset=1
    )

    assert 0 == harness.ask(commit).code
    assert 1 == harness.machine.offsets.get("DEFAULT_CONSUMER", "orders", 0)


@pytest.mark.parametrize(
    ("free_bytes", "code"),
    [(100, 14), (109, 14), (110, 0)],  # The margin above the minimum prevents flapping.
)
def test_sends_are_accepted_again_once_there_is_space(harness, free_bytes: int, code: int) -> None:
    with_free(harness, 99)

    assert code == with_free(harness, free_bytes).ask(SEND, b"x").code


def test_a_member_gives_up_leadership_below_half_the_minimum_free_space(harness) -> None:
    for free_bytes in (1000, 60, 50, 49, 30, 56, 57, 52):
        with_free(harness, free_bytes)

    assert [False, True] == harness.electable


@pytest.mark.parametrize(
    ("free_bytes", "refuses", "leads"), [(100, False, True), (99, True, True), (49, True, False)]
)
def test_operators_can_see_the_restrictions_caused_by_low_disk_space(
    harness, free_bytes, refuses, leads
) -> None:
    seen = with_free(harness, free_bytes).disk

    assert (free_bytes, 100) == (seen.free_bytes, seen.floor_bytes)
    assert (refuses, leads) == (seen.low_on_space, seen.electable)


def test_a_member_measures_how_fast_its_disk_fills(harness) -> None:
    assert harness.disk.growth_per_s() is None
    for second in range(200):
        with_free(harness, 10_000 - 7 * second)

    assert 7 == harness.disk.growth_per_s()


@pytest.mark.parametrize(("free_bytes", "code"), [(70, 0), (60, 14)])
def test_a_failed_message_can_be_returned_while_sends_are_rejected(harness, free_bytes, code):
    topic = "%RETRY%DEFAULT_CONSUMER"
    harness.ask(CreateTopic(topic=topic, read_queue_nums=1, write_queue_nums=1, perm=6))

    assert code == with_free(harness, free_bytes).ask(evolve(SEND, topic=topic), b"x").code


@pytest.mark.parametrize(
    ("own_room_bytes", "rooms", "down", "code"),
    [
        (900, {"n1": -10, "n2": 0}, (), 0),
        (900, {"n1": -10, "n2": -10}, (), 14),
        (900, {"n1": -10}, ("n2",), 14),
        (900, {"n1": -10}, (), 0),
        (900, {"n1": 0, "n7": -10}, ("n2",), 0),
        (-10, {"n1": 0, "n2": 0}, (), 0),
        (-10, {"n1": 0, "n7": 0}, (), 14),
    ],
    ids=["one", "two", "one down", "one unknown", "learner", "leader", "leader and unknown"],
)
def test_sends_are_rejected_only_if_no_majority_of_the_voters_has_room(
    harness, own_room_bytes, rooms, down, code
) -> None:
    members = SimpleNamespace(voters=("n0", "n1", "n2"), names=("n0", "n1", "n2", "n7"))
    harness.disk.ledger = SimpleNamespace(members=members, committed_position=0, first_position=0)
    with_free(harness, 1000)
    harness.disk.set_other_spaces({node: Space(room, 0) for node, room in rooms.items()}, down=down)
    harness.disk.set_other_spaces({}, down=down)  # A missed response changes nothing.

    assert code == with_free(harness, 100 + own_room_bytes).ask(SEND, b"x").code


@pytest.mark.parametrize(("appended_bytes", "code"), [(300, 14), (1, 0)], ids=["shared", "foreign"])
def test_the_others_are_assumed_to_lose_the_space_that_the_log_can_explain(
    harness, appended_bytes, code
) -> None:
    members = SimpleNamespace(voters=("n0", "n1", "n2"), names=("n0", "n1", "n2"))
    ledger = SimpleNamespace(members=members, committed_position=0, first_position=0)
    harness.disk.ledger = ledger
    with_free(harness, 990)
    harness.disk.set_other_spaces(dict.fromkeys(("n1", "n2"), Space(890, 0)))
    ledger.committed_position = appended_bytes

    assert code == with_free(harness, 90).ask(SEND, b"x").code


@pytest.mark.parametrize(("enforces", "is_named"), [(False, True), (True, False)])
def test_a_rejection_does_not_name_another_teams_backlog(harness, enforces, is_named) -> None:
    disk = with_free(harness, 99).disk
    holder = Holder(kind="backlog", size_bytes=50, topic="salaries", groups=("payroll",))
    disk.holdings = Holdings(holders=(holder,))
    config = SimpleNamespace(disk_floor_bytes=100, access=SimpleNamespace(enforces=enforces))
    disk.settings = SimpleNamespace(config=config)

    assert is_named == ("of salaries for payroll" in harness.ask(SEND, b"x").remark)


@pytest.mark.parametrize(
    ("free_bytes", "available_bytes", "freed_bytes"),
    [(200, 500, 0), (190, 500, 10), (150, 20, 0), (95, 20, 20), (60, 20, 0)],
)
def test_a_deletion_must_restore_twice_the_floor_or_end_the_rejection(
    harness, free_bytes, available_bytes, freed_bytes
) -> None:
    disk = with_free(harness, free_bytes).disk

    assert freed_bytes == disk.bytes_to_free(available_bytes=available_bytes)
