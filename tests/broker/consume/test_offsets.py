"""Tests of consumer offsets and of the minimum and maximum offsets of queues."""

import pytest
from attrs import evolve

from dledger_py.ledger.errors import Busy, Indefinite, NotLeader
from dledger_py.remoting.commands.offsets import (
    GetEarliestTime,
    GetMaxOffset,
    GetMinOffset,
    QueryConsumerOffset,
    SearchOffset,
    UpdateConsumerOffset,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from tests.broker.harness import BrokerHarness

GROUP = "TOOLS_CONSUMER"


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    harness.ask(CreateTopic(topic="orders", read_queue_nums=2, write_queue_nums=2, perm=6))
    return harness


def query(group: str = GROUP, topic: str = "orders", zero: bool | None = None):
    return QueryConsumerOffset(
        consumer_group=group, topic=topic, queue_id=0, set_zero_if_not_found=zero
    )


def commit(offset: int, group: str = GROUP, topic: str = "orders", queue_id: int = 0):
    return UpdateConsumerOffset(
        consumer_group=group, topic=topic, queue_id=queue_id, commit_offset=offset
    )


def send(harness: BrokerHarness, count: int = 1, every_ms: int = 0) -> None:
    for _ in range(count):
        harness.ask(SendMessage(producer_group="p", topic="orders", queue_id=0), b"x")
        harness.now_ms += every_ms


def offset(harness: BrokerHarness, request) -> int | None:
    answer = harness.ask(request)
    return int(answer.fields["offset"]) if answer.code == 0 else -answer.code


@pytest.mark.parametrize(
    "messages, committed, zero, found",
    [
        (0, None, None, 0),
        (0, None, True, 0),
        (0, None, False, -22),
        (3, None, None, 0),
        (3, None, True, 0),
        (3, None, False, -22),
        (3, 2, False, 2),
        (3, 0, False, 0),
        (3, 99, None, 99),  # The offset is not checked against the end of the queue.
        (3, -1, False, -22),
    ],
)
def test_a_new_group_starts_at_the_first_message_or_at_the_end(
    harness, messages, committed, zero, found
) -> None:
    send(harness, messages)
    if committed is not None:
        assert 0 == harness.ask(commit(5)).code
        assert 0 == harness.ask(commit(committed)).code

    assert found == offset(harness, query(zero=zero))


def test_committing_the_result_of_a_failed_query_keeps_the_offset(harness) -> None:
    harness.ask(commit(5))

    assert (0, 5) == (harness.ask(commit(-2)).code, offset(harness, query()))


def test_a_consumer_that_starts_with_its_topic_gets_the_first_messages(harness) -> None:
    """The consumer queries its group's offset and, if there is none, the end of the queue."""
    starts = offset(harness, query())
    send(harness, 3)
    if starts < 0:
        starts = offset(harness, GetMaxOffset(topic="orders", queue_id=0))

    assert 0 == starts


def test_a_new_group_has_no_offset_in_a_trimmed_queue(harness) -> None:
    send(harness, 3)
    harness.machine.queues.trim([("orders", 0, 2)])
    harness.queues.trim("orders", 0, 2)

    assert -22 == offset(harness, query())


def test_an_unknown_topic_or_queue_has_no_offset(harness) -> None:
    assert -22 == offset(harness, query(topic="none"))
    for queue_id in (-1, 2):
        request = QueryConsumerOffset(consumer_group=GROUP, topic="orders", queue_id=queue_id)
        assert -22 == offset(harness, request)


@pytest.mark.parametrize(
    "request_, code",
    [
        (commit(1, group="none"), 26),
        (commit(1, topic="none"), 17),
        (commit(1, queue_id=2), 29),
        (commit(1, queue_id=-1), 29),
        (GetMaxOffset(topic="none", queue_id=0), 17),
        (GetMaxOffset(topic="orders", queue_id=2), 29),
        (GetMinOffset(topic="orders", queue_id=-1), 29),
    ],
)
def test_commits_for_missing_groups_and_queues_are_rejected(harness, request_, code) -> None:
    assert code == harness.ask(request_).code


def test_a_commit_by_the_python_client_creates_the_group(harness) -> None:
    send(harness, 2)

    assert 0 == harness.ask(evolve(commit(1, group="new"), by_consumer=False)).code
    assert 1 == offset(harness, query("new"))


@pytest.mark.parametrize("obstacle", ["setting", "limit", "name", "running consumer", "proxy"])
def test_a_commit_is_rejected_if_it_may_not_create_the_group(harness, monkeypatch, obstacle):
    request = evolve(commit(1, "not valid" if obstacle == "name" else "new"), by_consumer=False)
    if obstacle == "setting":
        harness.change_settings(auto_create_groups=False)
    elif obstacle == "limit":
        monkeypatch.setattr("dledger_py.broker.state.groups.GROUPS_MAX", 0)
    elif obstacle == "running consumer":  # A late commit must not restore a deleted group.
        request = evolve(request, by_consumer=True)
    elif obstacle == "proxy":
        request = evolve(request, by_consumer=None)

    assert 26 == harness.ask(request).code
    assert request.consumer_group not in harness.machine.groups
    assert harness.machine.offsets.get(request.consumer_group, "orders", 0) is None


def test_a_queue_reports_its_min_and_max_offsets(harness) -> None:
    send(harness, 4)

    assert (0, 4) == (
        offset(harness, GetMinOffset(topic="orders", queue_id=0)),
        offset(harness, GetMaxOffset(topic="orders", queue_id=0)),
    )
    assert 0 == offset(harness, GetMaxOffset(topic="orders", queue_id=1))


# --- commits ---


def test_one_way_commits_are_batched_into_one_entry(harness) -> None:
    before = harness.ledger.entries
    for number in range(10):
        harness.ask(commit(number), one_way=True)
    early = harness.ledger.entries - before
    harness.ticks_ms += 50
    harness.end_iteration()

    assert (0, 1) == (early, harness.ledger.entries - before)
    assert 9 == harness.machine.offsets.get(GROUP, "orders", 0)


def test_the_wall_clock_may_jump_while_commits_are_batched(harness) -> None:
    harness.ask(commit(7), one_way=True)
    harness.now_ms -= 3_600_000
    harness.ticks_ms += 50
    harness.end_iteration()

    assert 7 == harness.machine.offsets.get(GROUP, "orders", 0)


def test_an_offset_query_sees_pending_one_way_commits(harness) -> None:
    harness.put(commit(5), one_way=True)
    assert 5 == offset(harness, query())

    harness.put(commit(6), one_way=True)
    harness.commits.propose()  # The commit is in flight but not yet applied.
    harness.put(query())
    assert not harness.ledger.barriers
    harness.end_iteration()
    assert "6" == harness.client.answers[-1].fields["offset"]


@pytest.mark.parametrize(
    "error, code", [(NotLeader(None), 14), (Busy("full"), 14), (Indefinite("lost"), 1)], ids=str
)
def test_a_failed_commit_is_reported(harness, error, code) -> None:
    harness.put(commit(1))
    harness.commits.propose()
    harness.ledger.refuse(error)

    assert code == harness.client.answers[-1].code


@pytest.mark.parametrize("error", [NotLeader(None), Indefinite("lost")], ids=str)
@pytest.mark.parametrize("gathered", [False, True])
def test_an_unconfirmed_offset_query_makes_the_client_retry(harness, error, gathered) -> None:
    if gathered:
        harness.put(commit(1), one_way=True)
    harness.put(GetMaxOffset(topic="orders", queue_id=0))
    harness.ledger.refuse(error)

    assert 14 == harness.client.answers[-1].code


def test_followers_forward_offset_queries_that_must_be_current(harness) -> None:
    harness.leadership.leads = False
    for request in (commit(1), query(), GetMaxOffset(topic="orders", queue_id=0)):
        harness.ask(request)
    local = harness.ask(GetMinOffset(topic="orders", queue_id=0))

    assert [15, 14, 30] == [frame.code for frame in harness.leadership.relayed]
    assert 0 == local.code


# --- lookups by time ---


@pytest.mark.parametrize(
    "time_ms, boundary, found",
    [
        (-1, "LOWER", 0),
        (0, "lower", 0),
        (5, "LOWER", 1),
        (10, "", 1),
        (25, "LOWER", 3),
        (99, "LOWER", 3),
        (-1, "UPPER", 0),
        (15, "upper", 1),
        (99, "UPPER", 2),
        (25, "MIDDLE", 3),  # Apache's brokers treat an unknown value from a newer release as LOWER.
    ],
)
@pytest.mark.parametrize("cached", [True, False])
async def test_an_offset_is_found_by_timestamp(harness, time_ms, boundary, found, cached) -> None:
    start_ms = harness.now_ms
    send(harness, 3, every_ms=10)
    harness.ledger.cached = cached
    request = SearchOffset(
        topic="orders", queue_id=0, timestamp=start_ms + time_ms, boundary_type=boundary
    )

    assert found == (await harness.ask_async(request)).header.offset


async def test_a_queue_reports_its_earliest_store_time(harness) -> None:
    start_ms = harness.now_ms
    send(harness, 2, every_ms=10)

    assert [start_ms, -1] == [
        (
            await harness.ask_async(GetEarliestTime(topic="orders", queue_id=queue_id))
        ).header.timestamp
        for queue_id in (0, 1)
    ]
