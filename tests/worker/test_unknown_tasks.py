"""Tests that a worker leaves the tasks that it does not know for another worker."""

from itertools import islice
from queue import SimpleQueue
from threading import Event

import pytest

from dledger_py.client.pop import postponements
from dledger_py.client.pop.consumer import PopConsumer
from dledger_py.client.sync import Message, connect
from dledger_py.client.worker_consumer import postpone
from dledger_py.worker import Worker
from dledger_py.worker.outcomes import UnknownTask
from tests.polling import PATIENCE_S


def test_the_hour_of_a_retry_starts_when_it_first_meets_an_old_worker(rocketmq, rocketmq_worker):
    app, calls = Worker(), []

    @app.handler("Tasks", group="workers", attempts=2, backoff="2h")
    async def run(body: bytes) -> None:
        calls.append(body)
        raise UnknownTask("no such task") if calls[1:] else ConnectionError("the bank is down")

    with rocketmq_worker(app) as worker:
        worker.client.send("Tasks", b"x")
        rocketmq.clock.advance(hours=2, minutes=50)
        assert (True, 0) == (len(calls) > 10, worker.statistics().handlers["run"].dead_lettered)
        rocketmq.clock.advance(minutes=15)
        assert "no such task" == rocketmq.assert_dead_letter("workers").dead_letter_reason


def test_a_flood_returns_slowly_enough_for_the_worker_to_reach_other_tasks():
    spacing = postponements._Spacing()
    delays_s = [spacing.next_s() for _ in range(40_000)]

    assert delays_s[19] < 0.5
    assert 50 < delays_s[2999] < 61
    assert pytest.approx(postponements.SPACING_TOTAL_S_MAX) == delays_s[-1]


def billing(tags, seen, gate=None, **options):
    app = Worker()

    @app.handler("Orders", group="billing", tags=tags, **options)
    def bill(message: Message) -> None:
        if gate is not None:
            gate.wait(PATIENCE_S)
        seen.append((message.text, message.delivery_attempt))

    return app


@pytest.mark.parametrize(("new_tags", "ordered"), [("a || b", False), ("*", False), ("b", True)])
def test_an_old_worker_leaves_a_new_tag_for_the_new_workers(
    rocketmq, rocketmq_worker, new_tags, ordered
):
    rocketmq.create_topic("Orders", queues=1)
    old_seen, new_seen, gate = [], [], Event()
    with (
        rocketmq_worker(billing("a", old_seen, ordered=ordered)) as old,
        rocketmq_worker(billing(new_tags, new_seen, gate, ordered=ordered, concurrency=1)),
    ):
        for number in range(12):
            tag = "ab"[number % 3 > 0]
            old.client.send(
                "Orders", f"{tag}{number:02}", tag=tag, group="key" if ordered else None
            )
        gate.set()  # Until now, only the old worker was asking for messages.
        for _ in range(60):
            if len(old_seen + new_seen) < 12:
                rocketmq.clock.advance(seconds=2)

    assert {"a"} >= {text[0] for text, _ in old_seen}
    assert list(range(12)) == sorted(int(text[1:]) for text, _ in old_seen + new_seen)
    assert {1} == {attempt for _, attempt in old_seen + new_seen}
    assert not ordered or new_seen == sorted(new_seen)


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("absent_minutes", [4, 7], ids=["restarted", "removed"])
def test_a_tag_stays_in_force_for_five_minutes(
    rocketmq, rocketmq_worker, caplog, ordered, absent_minutes
):
    rocketmq.create_topic("Orders", queues=1)
    old_seen, new_seen = [], []
    with rocketmq_worker(billing("a || b", new_seen, ordered=ordered)):
        pass
    with rocketmq_worker(billing("a", old_seen, ordered=ordered)) as old:
        for tag in "ba":
            old.client.send("Orders", tag, tag=tag, group="key" if ordered else None)
        rocketmq.clock.advance(minutes=absent_minutes)
        is_blocked = not old_seen
    with rocketmq_worker(billing("a || b", new_seen, ordered=ordered)):
        rocketmq.clock.advance(minutes=2)

    is_restart = absent_minutes < 5
    assert (ordered and is_restart) == is_blocked == (not old_seen)
    assert is_restart == (("b", 1) in new_seen)
    assert 1 == caplog.text.count("messages with the tag 'b'")


@pytest.mark.parametrize("ordered", [False, True])
def test_a_retry_with_a_tag_that_no_worker_handles_becomes_a_dead_letter(
    rocketmq, rocketmq_worker, ordered
):
    with connect(rocketmq.address) as mq:
        mq.send("Orders", "retried", tag="b")
        with mq.pop_consumer("billing", {"Orders": "a || b"}) as messages:
            next(messages).nack(retry_after=60)
    seen = []
    rocketmq.clock.advance(minutes=6)
    with rocketmq_worker(billing("a", seen, ordered=ordered)):
        rocketmq.clock.advance(minutes=0 if ordered else 70)
        assert "tag 'b'" in rocketmq.assert_dead_letter("billing").dead_letter_reason
    assert [] == seen


def test_unknown_tasks_of_a_higher_priority_do_not_starve_known_ones(rocketmq, monkeypatch):
    monkeypatch.setattr(postponements, "DELAY_S_MIN", 0)  # They return as fast as they leave.
    monkeypatch.setattr(postponements, "DELAY_S_MAX", 0)
    monkeypatch.setattr(postponements, "SPACING_TOTAL_S_MAX", 0)
    rocketmq.create_topic("Tasks", queues=2, type="PRIORITY")
    with connect(rocketmq.address) as mq:
        mq.send("Tasks", "known", priority=0)
        for _ in range(20):
            mq.send("Tasks", "unknown", priority=1)
        with mq.pop_consumer("workers", "Tasks", concurrency=1) as messages:
            for message in islice(messages, 100):
                if message.text == "known":
                    return
                messages._thread.call(postpone, message._delivered(), "no such task")
    pytest.fail("the known task was not delivered")


@pytest.mark.parametrize("order", [{}, {"ordered": True, "order_by": "message_group"}], ids=str)
def test_the_backlog_of_an_absent_tag_does_not_reach_the_consumer(rocketmq, monkeypatch, order):
    release, releases = PopConsumer._release, []
    rocketmq.create_topic("Orders", queues=1)
    with connect(rocketmq.address) as mq:
        with mq.pop_consumer("billing", {"Orders": "b"}, **order):
            pass
        for number, tag in enumerate("b" * 100 + "a"):
            mq.send("Orders", tag, tag=tag, group=str(number))
        monkeypatch.setattr(
            PopConsumer, "_release", lambda *how: releases.append(1) or release(*how)
        )
        with mq.pop_consumer("billing", {"Orders": "a"}, concurrency=1, **order) as messages:
            message = messages.receive(PATIENCE_S)
            message.ack()

    assert "a" == message.text
    assert not releases


def test_only_the_first_return_of_an_ordered_message_is_brief(rocketmq, monkeypatch):
    monkeypatch.setattr(postponements._Spacing, "next_s", lambda _self: 0)
    release, delays_s = PopConsumer._release, SimpleQueue()
    monkeypatch.setattr(PopConsumer, "_release", lambda *how: delays_s.put(how[2]) or release(*how))
    with connect(rocketmq.address) as mq:
        mq.create_topic("Orders", queues=1)
        with mq.pop_consumer("billing", {"Orders": "b"}, ordered=True):
            pass
        mq.send("Orders", "b", tag="b")
        with mq.pop_consumer("billing", {"Orders": "a"}, ordered=True):
            assert delays_s.get(timeout=PATIENCE_S) < 0.5
            rocketmq.clock.advance(seconds=1)
            assert delays_s.get(timeout=PATIENCE_S) >= 0.5
