"""Tests of which queues a pop searches."""

import pytest

from dledger_py.broker.pop.search import SEARCH_MS_MAX
from dledger_py.broker.pop.selection import PopSelection
from dledger_py.remoting.commands.pop import PopMessage
from dledger_py.remoting.commands.topics import CreateTopic
from tests.broker.pop.pop_harness import PopHarness, PopResult, pop

MANY = 65_536


@pytest.fixture
def harness(tmp_path) -> PopHarness:
    return PopHarness(tmp_path).populate()


def resize(harness: PopHarness, queues: int) -> None:
    harness.ask(
        CreateTopic(
            topic="orders", read_queue_nums=queues, write_queue_nums=queues, perm=6, order=False
        )
    )


def looked_at(harness: PopHarness, request: PopMessage) -> list[int]:
    return sorted(query.group_queue[2] for query in harness.pop_queues.queries(request, None))


def test_a_pop_searches_only_queues_with_messages(harness) -> None:
    resize(harness, MANY)
    for queue_id in (3, 40_000):
        harness.send(b"%d" % queue_id, queue_id=queue_id)

    assert [3, 40_000] == looked_at(harness, pop())
    assert {b"3", b"40000"} == set(harness.pop(max_msg_nums=2).bodies)


def test_a_pop_skips_removed_queues(harness) -> None:
    for queue_id in range(4):
        harness.send(b"x", queue_id=queue_id)
    resize(harness, 2)

    assert [0, 1] == looked_at(harness, pop())


def test_a_pop_skips_fully_consumed_queues(harness) -> None:
    for queue_id in range(2):
        harness.send(b"x", queue_id=queue_id)
    for handle in harness.pop(max_msg_nums=2).handles:
        harness.ack(handle)

    assert [] == looked_at(harness, pop())
    harness.send(b"new", queue_id=1)
    assert [1] == looked_at(harness, pop())


def test_a_long_search_yields_to_other_requests_and_continues(harness, monkeypatch) -> None:
    resize(harness, 40)
    for queue_id in range(40):
        harness.send(b"other", queue_id=queue_id, tag="b")
    harness.send(b"wanted", queue_id=5, tag="a")
    choose, searched = PopSelection.select, []

    def slow(choice, query, *limits):
        harness.ticks_ms += SEARCH_MS_MAX
        searched.append(query.group_queue[2])
        return choose(choice, query, *limits)

    monkeypatch.setattr(PopSelection, "select", slow)
    answer = harness.ask(pop(exp_type="TAG", exp="a", max_msg_nums=1))
    while answer is None:
        assert harness.held_pops.resume_one(), "the search has stalled"
        harness.end_iteration()
        answer = harness.client.answers[-1] if harness.client.answers[-1].body else None

    assert [b"wanted"] == PopResult(answer).bodies
    assert len(searched) == len(set(searched)), "the search restarted"
