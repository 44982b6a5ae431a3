"""Tests running workers against an embedded broker."""

import asyncio
import logging
import threading
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial, wraps
from itertools import pairwise
from unittest.mock import AsyncMock, Mock

import anyio
import pytest

from dledger_py.admin import Admin
from dledger_py.client import Client, ConsumerFailed, Message, NoNameServer, Sql, connect, sync
from dledger_py.client.transport.heartbeats import Heartbeats
from dledger_py.worker import Reject, Retry, Worker
from dledger_py.worker import app as app_module
from dledger_py.worker import running as running_module
from dledger_py.worker.deliveries import HandlerRunner
from tests.polling import wait_until

WAIT_S = 30


@dataclass
class Order:
    id: int


def on_loops(*backends):
    """Run an async test on each of the event loops, with the topic `Orders` created."""

    def decorate(test):
        async def limited(rocketmq):
            with anyio.fail_after(WAIT_S):
                await test(rocketmq.awaitable)

        @pytest.mark.parametrize("backend", backends)
        def run(rocketmq, backend):
            rocketmq.create_topic("Orders", queues=1)
            anyio.run(limited, rocketmq, backend=backend)

        return run

    return decorate


on_asyncio = on_loops("asyncio")
on_both_loops = on_loops("asyncio", "trio")


def counters(running, name):
    return running.statistics().handlers[name]


async def reasons(rocketmq, *bodies):
    letters = [await rocketmq.assert_dead_letter("billing", body) for body in bodies]
    return [letter.dead_letter_reason for letter in letters]


@on_both_loops
async def test_earlier_messages_are_decoded_and_acknowledged(rocketmq):
    app, seen = Worker(), []

    @app.handler("Orders", group="billing", tags="paid")
    async def bill(order: Order, message: Message, mq: Client):
        seen.append((order, message.tag))
        await mq.send("Reminders", json=order, delay=7200)

    async with connect(rocketmq.address) as mq:
        await mq.send("Orders", json=Order(1), tag="new")
        await mq.send("Orders", b'{"id": "two"}', tag="paid")
        await mq.send("Orders", json=Order(3), tag="paid")
    async with app.running(rocketmq.address) as running:
        await rocketmq.assert_delivered("Orders", b'{"id":3}', to="billing")
        [reason] = await reasons(rocketmq, b'{"id": "two"}')
    await rocketmq.assert_delivered("Reminders", b'{"id":3}', within=timedelta(hours=3))

    assert [(Order(3), "paid")] == seen
    assert reason.startswith("cannot decode the body")
    assert "`$.id`" in reason
    bills = counters(running, "bill")
    assert (1, 0, 1) == (bills.succeeded, bills.retried, bills.dead_lettered)
    assert 1 == sum(bills.duration_counts)


async def test_failures_follow_the_backoff_and_leave_the_last_error(rocketmq, caplog):
    app, times = Worker(), []

    @app.handler("Orders", group="billing", attempts=5, backoff=[100, timedelta(seconds=1000)])
    async def bill(message: Message):
        times.append(rocketmq.clock.now())
        if message.delivery_attempt == 3:
            raise Retry(after=300)
        raise KeyError(message.delivery_attempt)

    await rocketmq.create_topic("Orders")
    async with app.running(rocketmq.address) as running:
        await running.client.send("Orders", "a")
        await rocketmq.assert_dead_letter("billing", within=timedelta(hours=1))

    pauses = [round((later - earlier).total_seconds(), -2) for earlier, later in pairwise(times)]
    assert [100, 1000, 300, 1000] == pauses
    assert ["KeyError: 5"] == await reasons(rocketmq, b"a")
    records = [record for record in caplog.records if record.name.startswith("dledger_py.worker")]
    assert [logging.WARNING] * 3 + [logging.ERROR] == [
        record.levelno for record in records if record.exc_info
    ]


@on_both_loops
async def test_unusual_exceptions_fail_only_their_message(rocketmq):
    app = Worker()
    errors = {"a": Reject("no stock"), "b": SystemExit(3), "c": asyncio.CancelledError()}

    @app.handler("Orders", group="billing", concurrency=1, attempts=1)
    async def bill(name: str):
        raise errors[name]

    async with app.running(rocketmq.address) as running:
        await running.client.send_batch("Orders", [b"a", b"b", b"c"])
        assert ["no stock", "SystemExit: 3", "asyncio.exceptions.CancelledError"] == await reasons(
            rocketmq, b"a", b"b", b"c"
        )


@on_both_loops
async def test_plain_handlers_exceed_the_default_thread_limit_and_can_send(rocketmq):
    app, barrier = Worker(), threading.Barrier(45)

    @app.handler("Orders", group="billing", concurrency=barrier.parties)
    def bill(message: sync.Message, mq: sync.Client):
        if barrier.wait(WAIT_S) == 0:
            mq.send("Invoices", message.body)

    async with app.running(rocketmq.address) as running:
        await running.client.send_batch("Orders", [b"a"] * barrier.parties)
        await wait_until(lambda: counters(running, "bill").succeeded == barrier.parties)

    await rocketmq.assert_delivered("Invoices", b"a")


@on_asyncio
async def test_an_async_handler_inside_a_plain_decorator_is_awaited(rocketmq):
    app = Worker()

    async def bill(text: str, mq: Client):
        await mq.send("Invoices", text)

    app.handler("Orders", group="billing")(wraps(bill)(lambda *arguments: bill(*arguments)))
    async with app.running(rocketmq.address) as running:
        await running.client.send("Orders", "a")
        await rocketmq.assert_delivered("Invoices", b"a")


@on_asyncio
async def test_handlers_share_a_group_and_keep_their_own_concurrency(rocketmq):
    app, seen, release = Worker(), [], anyio.Event()

    async def record(name, text: str):
        seen.append((name, text))
        if name == "paid":
            await release.wait()

    app.handler("Orders", group="billing", tags="paid", concurrency=1)(partial(record, "paid"))
    app.handler("Orders", group="billing", tags=["new", "old"])(partial(record, "other"))
    app.handler("Refunds", group="billing")(partial(record, "refund"))
    async with app.running(rocketmq.address) as running:
        for tag in ("paid", "paid", "ignored", "new"):
            await running.client.send("Orders", tag, tag=tag)
        await running.client.send("Refunds", "late")  # This creates the topic.
        with anyio.fail_after(15):  # The routes of existing topics are checked only every 20 s.
            await wait_until(lambda: {("other", "new"), ("refund", "late")} <= set(seen))
        assert 3 == len(seen)
        release.set()

    assert 2 == seen.count(("paid", "paid"))


@on_asyncio
async def test_a_failing_message_delays_only_its_own_key(rocketmq):
    app, seen = Worker(), []

    @app.handler("Orders", group="billing", ordered=True, backoff=100, attempts=2)
    async def bill(text: str):
        seen.append(text)
        if text == "a1":
            raise Retry

    async with app.running(rocketmq.address) as running:
        for text in ("a1", "a2", "b1"):
            await running.client.send("Orders", text, group=text[0])
        await wait_until(lambda: "b1" in seen)
        await rocketmq.assert_delivered("Orders", b"a2", to="billing", within=timedelta(hours=1))

    assert ["a1", "b1", "a1", "a2"] == seen
    assert ["retried by the handler"] == await reasons(rocketmq, b"a1")


@on_both_loops
async def test_batches_are_full_omit_invalid_bodies_and_are_flushed_by_a_stop(rocketmq):
    app, batches = Worker(), []

    @app.handler("Orders", group="billing", batch=3, batch_wait_s=600, concurrency=2)
    def bill(numbers: list[int], messages: list[sync.Message]):
        assert numbers == [int(message.body) for message in messages]
        batches.append(numbers)

    async with app.running(rocketmq.address) as running:
        await running.client.send_batch("Orders", [b"1", b"x", b"3", b"4", b"5", b"6", b"7"])
        await rocketmq.assert_dead_letter("billing", b"x")
        await wait_until(
            lambda: (
                [m.message.body for m in running._groups[0].consumer._in_progress.values()]
                == [b"7"]
            )
        )

    assert [[1, 3], [4, 5, 6], [7]] == sorted(batches)
    await rocketmq.assert_delivered("Orders", b"7", to="billing")


@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize("kind", ["batch", "thread", "block"])
async def test_a_nack_follows_the_attempts_and_the_backoff(rocketmq, kind, ordered):
    app, times = Worker(), []

    def fail(message):
        if message.body == b"a":
            times.append(rocketmq.clock.now())
            message.nack(300 if len(times) == 2 else None, reason="no stock")
            message.nack()  # Only the first outcome counts.

    async def batch(messages: list[Message]):
        for message in messages:
            fail(message)

    def thread(message: sync.Message):
        fail(message)

    async def block(message: Message):
        if message.body == b"a":
            times.append(rocketmq.clock.now())
            async with message.ack_on_success(300 if len(times) == 2 else None):
                raise KeyError("no stock")
            raise KeyError("too late")

    options = {"attempts": 3, "backoff": 100, "batch": 5 if kind == "batch" else None}
    app.handler("Orders", group="billing", ordered=ordered, **options)(locals()[kind])
    await rocketmq.create_topic("Orders")
    async with app.running(rocketmq.address) as running:
        await running.client.send_batch("Orders", [b"a", b"b"], group="key")
        letter = await rocketmq.assert_dead_letter("billing", b"a", within=timedelta(minutes=10))
        await rocketmq.assert_delivered("Orders", b"b", to="billing")

    pauses = [round((later - earlier).total_seconds(), -2) for earlier, later in pairwise(times)]
    assert [100, 300] == pauses
    assert "no stock" in letter.dead_letter_reason
    assert (kind == "block") == bool(letter.dead_letter_traceback)
    counts = counters(running, kind)
    assert (1, 2, 1) == (counts.succeeded, counts.retried, counts.dead_lettered)


@on_asyncio
async def test_a_message_that_its_handler_rejects_is_counted_as_a_dead_letter(rocketmq):
    app = Worker()

    @app.handler("Orders", group="billing")
    async def bill(message: Message):
        message.reject("no stock")

    async with app.running(rocketmq.address) as running:
        await running.client.send("Orders", b"a")
        assert ["no stock"] == await reasons(rocketmq, b"a")

    counts = counters(running, "bill")
    assert (0, 0, 1) == (counts.succeeded, counts.retried, counts.dead_lettered)


@on_asyncio
async def test_a_partial_batch_is_handled_after_its_wait_and_fails_as_a_whole(rocketmq):
    app = Worker()

    @app.handler("Orders", group="billing", batch=100, batch_wait_s=0.01, attempts=1)
    async def bill(texts: list[str]):
        raise OSError("disk full")

    async with app.running(rocketmq.address) as running:
        await running.client.send_batch("Orders", [b"a", b"b"])
        assert ["OSError: disk full"] * 2 == await reasons(rocketmq, b"a", b"b")


@on_both_loops
async def test_a_time_limit_cancels_a_task_and_lets_a_thread_decide_its_outcome(rocketmq):
    app, release = Worker(), threading.Event()
    limited = partial(app.handler, "Orders", group="billing", timeout_s=0.01, attempts=1)

    @limited(tags="task", concurrency=1)
    async def task(body: bytes):
        await anyio.sleep_forever()

    @limited(tags="thread", concurrency=1)
    def thread(body: bytes):
        release.wait(WAIT_S)

    async with app.running(rocketmq.address) as running:
        for tag in ("task", "thread"):
            await running.client.send("Orders", tag, tag=tag)
        assert ["the time limit of 0.01 s was exceeded"] == await reasons(rocketmq, b"task")
        await wait_until(lambda: not running.is_live)
        release.set()
        await rocketmq.assert_delivered("Orders", b"thread", to="billing")
        assert running.is_live

    counts = counters(running, "thread")
    assert (1, 1, 0) == (counts.timed_out, counts.succeeded, counts.dead_lettered)


@on_asyncio
async def test_a_long_handler_keeps_its_message_invisible(rocketmq):
    app, attempts = Worker(invisible_s=2), []

    @app.handler("Orders", group="billing")
    async def bill(message: Message):
        attempts.append(message.delivery_attempt)
        await mq.send("Timer", "expired", delay=2.5)
        await rocketmq.assert_delivered("Timer")

    async with app.running(rocketmq.address) as running:
        mq = running.client
        await mq.send("Orders", "a")
        await wait_until(lambda: counters(running, "bill").succeeded)

    assert [1] == attempts
    await rocketmq.assert_delivered("Orders", to="billing")


@on_both_loops
async def test_a_stop_finishes_the_handlers_between_the_hooks(rocketmq):
    app, events = Worker(), []

    @app.lifespan
    async def resources():
        async with anyio.create_task_group():
            events.append("open")
            yield
            events.append("close")

    @app.on_startup
    def start(mq: sync.Client):
        events.append("start")
        mq.send("Orders", "a")

    @app.on_shutdown
    async def end(mq: Client):
        await mq.send("Audit", "stopped")
        events.append("end")

    @app.handler("Orders", group="billing")
    async def bill(text: str):
        await wait_until(lambda: not running.is_ready)
        events.append("handled")

    async def fail_during_a_handler():
        nonlocal running
        async with app.running(rocketmq.address) as running:
            await wait_until(lambda: counters(running, "bill").in_progress)
            raise LookupError

    running = None
    with pytest.raises(LookupError):
        await fail_during_a_handler()

    assert ["open", "start", "handled", "end", "close"] == events
    await rocketmq.assert_delivered("Orders", to="billing")


@on_both_loops
async def test_an_interrupted_handler_does_not_use_an_attempt(rocketmq):
    app, attempts, hooks = Worker(drain_timeout_s=0.01), [], []
    app.on_shutdown(lambda: hooks.append("end"))

    @app.handler("Orders", group="billing")
    async def single(message: Message):
        attempts.append(message.delivery_attempt)
        await anyio.sleep_forever()

    @app.handler("Orders", group="archive", batch=1)
    async def batch(messages: list[Message]):
        await single(messages[0])

    async with app.running(rocketmq.address) as running:
        await running.client.send("Orders", "a")
        await wait_until(lambda: len(attempts) == 2)
    await rocketmq.clock.advance(seconds=2)
    app.drain_timeout_s = 600
    with anyio.CancelScope() as scope:
        async with app.running(rocketmq.address):
            await wait_until(lambda: len(attempts) == 4)
            scope.cancel()
            await anyio.sleep_forever()

    assert [1] * 4 == attempts
    assert ["end"] * 2 == hooks


@pytest.fixture
def _late_filter_check(monkeypatch):
    """Let an invalid filter fail the first pop, as if no broker had been available at the start."""
    monkeypatch.setattr("dledger_py.client.consume.filter_check.INVALID_FILTER_CODES", ())


@pytest.mark.usefixtures("_late_filter_check")
@on_both_loops
async def test_a_refused_consumer_stops_the_worker_and_is_raised(rocketmq):
    app = Worker()

    @app.handler("Orders", group="billing", tags=Sql("amount >"))
    async def bill(body: bytes): ...

    async def run():
        async with app.running(rocketmq.address) as running:
            with pytest.raises(ConsumerFailed):
                await running.wait()
            assert (False, False) == (running.is_live, running.is_ready)

    with pytest.raises(ConsumerFailed, match="rejected the filter"):
        await run()


@pytest.mark.usefixtures("_late_filter_check")
async def test_the_first_error_is_raised_and_a_further_one_is_logged(rocketmq, caplog):
    app = Worker()
    await rocketmq.create_topic("Orders", queues=1)

    @app.handler("Orders", group="billing", tags=Sql("amount >"))
    async def bill(body: bytes): ...

    @app.on_shutdown
    async def close():
        raise LookupError("the pool is already closed")

    with pytest.raises(ConsumerFailed):
        async with app.running(rocketmq.address) as running:
            await running.wait()
    assert "LookupError: the pool is already closed" in caplog.text


@on_both_loops
async def test_a_failing_or_cancelled_start_up_releases_its_resources(rocketmq):
    app, events, scope = Worker(), [], anyio.CancelScope()

    @app.handler("Orders", group="billing")
    async def bill(body: bytes): ...

    @app.lifespan
    async def resources():
        yield
        events.append("close")

    @app.on_startup
    async def start():
        if not events:
            raise LookupError
        scope.cancel()
        await anyio.sleep_forever()

    app.on_shutdown(lambda: events.append("end"))
    with pytest.raises(LookupError):
        await app.running(rocketmq.address).__aenter__()
    with scope:
        await app.running(rocketmq.address).__aenter__()

    assert scope.cancelled_caught
    assert ["close"] * 2 == events


@on_asyncio
async def test_another_task_may_leave_the_block(rocketmq):
    app = Worker()

    @app.handler("Orders", group="billing")
    async def bill(body: bytes): ...

    context = app.running(rocketmq.address)
    running = await asyncio.create_task(context.__aenter__())
    await running.client.send("Orders", "a")
    await rocketmq.assert_delivered("Orders", to="billing")
    await asyncio.create_task(context.__aexit__(None, None, None))

    assert not running.is_ready


async def test_the_worker_waits_for_a_name_server(rocketmq, monkeypatch, caplog):
    app, refusals = Worker(), [1, 2, 3]

    @app.handler("Orders", group="billing")
    async def bill(body: bytes): ...

    @asynccontextmanager
    async def connect_late(address, **options):
        if refusals:
            refusals.pop()
            raise NoNameServer([address], address, hint="")
        async with connect(address, **options) as mq:
            yield mq

    monkeypatch.setattr(app_module, "connect", connect_late)
    monkeypatch.setattr(running_module, "RECONNECT_PAUSE_S", 0)
    with pytest.raises(NoNameServer):
        await app.running(rocketmq.address, connect_wait_s=0).__aenter__()
    async with app.running(rocketmq.address) as running:
        assert running.is_ready

    assert 1 == caplog.text.count("cannot connect and will keep trying")


@pytest.mark.parametrize(("attempts", "calls"), [(25, 25), ("default", 17)])
async def test_a_handlers_limit_replaces_that_of_its_group(rocketmq, caplog, attempts, calls):
    app = Worker()
    await rocketmq.create_topic("Orders")

    @app.handler("Orders", group="billing", attempts=attempts, backoff="0s")
    async def bill(order: str):
        raise Retry("the bank is down")

    async with app.running(rocketmq.address) as running:
        await running.client.send("Orders", "a")
        await wait_until(lambda: counters(running, "bill").dead_lettered)
        assert ["the bank is down"] == await reasons(rocketmq, b"a")
        assert calls - 1 == counters(running, "bill").retried

    [error] = [record.message for record in caplog.records if record.levelname == "ERROR"]
    assert f"failed on attempt {calls} " in error


async def test_a_message_cannot_forge_a_log_line(rocketmq, caplog):
    app = Worker()
    await rocketmq.create_topic("Orders")

    @app.handler("Orders", group="billing", attempts=1)
    async def bill(order: str):
        raise (Reject if order.startswith("reject") else ValueError)(order)

    async with app.running(rocketmq.address) as running:
        for kind in ("reject", "fail"):
            await running.client.send("Orders", f"{kind}\nFORGED\r\x1b[2J\x9b\u2028FORGED")
        await wait_until(lambda: counters(running, "bill").dead_lettered == 2)

    assert r"reject\nFORGED\r\x1b[2J\x9b\u2028FORGED" in caplog.text
    assert "Traceback" in caplog.text
    assert all(line.isprintable() for line in caplog.text.split("\n"))
    assert "\nFORGED" not in caplog.text


@on_both_loops
async def test_a_message_that_waits_for_its_handler_goes_to_an_idle_worker(rocketmq):
    attempts, release = [], anyio.Event()

    def worker(is_slow):
        async def bill(message: Message):
            attempts.append(message.delivery_attempt)
            if is_slow:
                await release.wait()

        app = Worker()
        app.handler("Orders", group="billing", tags="paid", concurrency=1)(bill)
        app.handler("Orders", group="billing", tags="new", concurrency=2)(bill)
        return app.running(rocketmq.address)

    async with worker(is_slow=True) as busy:
        for _ in range(3):
            await busy.client.send("Orders", "a", tag="paid")
        await wait_until(lambda: len(busy._groups[0].consumer._in_progress) == 3)
        async with worker(is_slow=False) as idle:
            await wait_until(lambda: counters(idle, "bill").succeeded == 2)
        release.set()

    assert [1, 1, 1] == attempts


@on_asyncio
async def test_delayed_messages_of_a_priority_topic_end_prefetching(rocketmq):
    async with connect(rocketmq.address) as mq:
        await mq.create_topic("Jobs", queues=4, message_type="PRIORITY")
        await mq.send("Jobs", "later", delay=60)
        await rocketmq.clock.advance(minutes=2)
        async with mq.pop_consumer("billing", "Jobs") as messages:
            assert (await anext(messages)).priority is None
            await wait_until(lambda: messages._prefetch.is_limited)


@pytest.mark.parametrize("attempt, deaths, is_called", [(4, 8, False), (3, 7, True), (4, 5, True)])
async def test_a_batch_omits_a_message_that_has_killed_its_consumers(attempt, deaths, is_called):
    app = Worker()

    @app.handler("Orders", group="billing", attempts=3, batch=2)
    async def bill(messages: list[Message]): ...

    caller, properties = AsyncMock(), {"CONSUMER_DEATHS": str(deaths)}
    message = Mock(reconsume_times=attempt - 1, delivery_attempt=attempt, properties=properties)
    runner = HandlerRunner(app.handlers[0], caller, None)
    await runner.handle_batch([message])

    assert (is_called, not is_called) == (runner.counters.succeeded == 1, message.reject.called)
    assert int(not is_called) == runner.counters.dead_lettered


@pytest.fixture
def _patient_batches(monkeypatch):
    monkeypatch.setattr("dledger_py.worker.groups.COHORT_WAIT_S", 600)


@on_asyncio
@pytest.mark.usefixtures("_patient_batches")
async def test_suspects_share_a_batch(rocketmq):
    app, batches = Worker(), []

    @app.handler("Orders", group="billing", batch=2, batch_wait_s=600)
    async def bill(texts: list[str]):
        batches.append(sorted(texts))

    async with app.running(rocketmq.address) as running:
        for body in "ab":
            await running.client.send("Orders", body, properties={"CONSUMER_DEATHS": "2"})
        await rocketmq.assert_delivered("Orders", b"b", to="billing")

    assert [["a", "b"]] == batches


@on_asyncio
async def test_a_suspect_does_not_wait_for_its_batch_to_fill(rocketmq):
    app = Worker()

    @app.handler("Orders", group="billing", batch=100, batch_wait_s=600)
    async def bill(texts: list[str]): ...

    async with app.running(rocketmq.address) as running:
        await running.client.send("Orders", b"a", properties={"CONSUMER_DEATHS": "2"})
        await rocketmq.assert_delivered("Orders", b"a", to="billing")


@on_both_loops
async def test_no_consumer_group_waits_for_another_to_leave(rocketmq):
    app, leaving, left = Worker(), [], []

    @app.handler("Orders", group="billing")
    async def bill(body: bytes): ...

    @app.handler("Orders", group="archive")
    async def archive(body: bytes): ...

    async def leave_together(_membership, group):
        leaving.append(group)
        await wait_until(lambda: len(leaving) == 2)
        left.append(group)

    with pytest.MonkeyPatch.context() as patch:
        async with app.running(rocketmq.address) as running:
            patch.setattr(type(running.client._services.membership), "leave", leave_together)

    assert ["archive", "billing"] == sorted(left)


@on_both_loops
async def test_consumer_groups_share_their_first_heartbeats(rocketmq):
    app, heartbeats, encode = Worker(), [], Heartbeats._body
    names = [f"group{n}" for n in range(10)]
    for name in names:

        @app.handler("Orders", group=name)
        async def handle(body: bytes): ...

    def record(membership, groups):
        heartbeats.append([group.data.group_name for group in groups])
        return encode(membership, groups)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Heartbeats, "_body", record)
        async with app.running(rocketmq.address) as running:
            await running.client.send("Orders", b"a")
            for name in names:
                await rocketmq.assert_delivered("Orders", b"a", to=name)

    broker_groups = await Admin(rocketmq.address).masters(None, None)
    assert [names] * len(broker_groups) == [sorted(groups) for groups in heartbeats if groups]
