"""Tests of periodic jobs."""

import sys
import threading
import time
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta, tzinfo
from functools import wraps
from itertools import pairwise
from types import ModuleType

import anyio
import anyio.lowlevel
import pytest
import trio

from dledger_py.admin import Admin, job_actions, jobs
from dledger_py.broker.clients.subscriptions import Consumer, Subscriptions
from dledger_py.client import ClientError, ConsumerFailed
from dledger_py.client.sync import Client, connect
from dledger_py.remoting.commands.heartbeats import ConsumerData, SubscriptionData
from dledger_py.remoting.commands.job_owners import JobOwner
from dledger_py.worker import Worker, periodic
from dledger_py.worker.job_owners import with_owners
from dledger_py.worker.periodic_schedules import parse_schedule
from tests.polling import PATIENCE_S, block_until


def job(ticks, **schedule):
    app = Worker()

    @app.periodic("report", **schedule)
    def report(tick: datetime) -> None:
        ticks.append(tick)

    return app


def minutes(ticks):
    return [tick.minute for tick in ticks]


def count_ticks(rocketmq, name):
    return sum(message.tag == "tick" for message in rocketmq.messages(f"periodic-{name}"))


def set_clock(rocketmq, minute):
    """Advance the clock to 20 s after the given minute of an hour."""
    now = rocketmq.clock.now()
    rocketmq.clock.advance((now.replace(minute=minute, second=20) - now) % timedelta(hours=1))


@pytest.mark.parametrize("loop", ["asyncio", "trio"])
def test_several_workers_run_each_tick_once_and_none_from_before_their_start(
    rocketmq, rocketmq_worker, loop
):
    ticks = []
    set_clock(rocketmq, 1)
    with rocketmq_worker(job(ticks, every="20m"), backend=loop):
        with rocketmq_worker(job(ticks, every="20m"), backend=loop):
            rocketmq.clock.advance(minutes=40)
        rocketmq.clock.advance(minutes=20)
    assert [20, 40, 0] == minutes(ticks)


def test_a_daily_job_runs_once_although_workers_started_hours_apart(rocketmq, rocketmq_worker):
    ticks, hour = [], (rocketmq.clock.now().hour + 12) % 24
    app = job(ticks, cron=f"0 {hour} * * *", timezone="Asia/Kolkata")
    for _ in range(2):
        with rocketmq_worker(app):
            rocketmq.clock.advance(hours=2)  # The key of the timer expires.
    with rocketmq_worker(app):
        rocketmq.clock.advance(hours=44)
    assert [f"{hour:02}:00+0530"] * 2 == [f"{tick:%H:%M%z}" for tick in ticks]
    assert timedelta(days=1) == ticks[1] - ticks[0]


@pytest.mark.parametrize(
    ("every", "outage", "count", "skips"),
    [("10m", 25, 2, False), ("10m", 124, 5, True), ("1h", 60 * 48, 1, True), (1, 5, 60, True)],
)
def test_the_newest_and_the_recent_missed_ticks_are_run_and_others_are_skipped(
    rocketmq, rocketmq_worker, caplog, every, outage, count, skips
):
    ticks = []
    set_clock(rocketmq, 55 if every == "1h" else 1)
    with rocketmq_worker(job([], every=every)) as worker:
        worker.wait_idle()
    rocketmq.clock.advance(minutes=outage)
    restarted_at = rocketmq.clock.now()
    with rocketmq_worker(job(ticks, every=every)) as worker:
        if every == 1:  # This worker may never be idle.
            block_until(lambda: ticks and ticks[-1] >= restarted_at)
            assert restarted_at - ticks[0] <= timedelta(seconds=count)
        else:
            worker.wait_idle()
            assert count == len(ticks)
            assert restarted_at - ticks[-1] < timedelta(hours=1)
    assert len({later - earlier for earlier, later in pairwise(ticks)}) <= 1
    assert skips == ("skips the ticks that were missed" in caplog.text)


def test_a_missed_nightly_tick_runs_once_however_late_its_timers_arrive(rocketmq, rocketmq_worker):
    ticks = []
    tick = (rocketmq.clock.now() + timedelta(minutes=10)).replace(second=0, microsecond=0)
    app = job(ticks, cron=f"{tick.minute} {tick.hour} * * *")
    with rocketmq_worker(app) as worker:
        worker.wait_idle()
    rocketmq.clock.advance(minutes=70)
    with rocketmq_worker(app) as worker, connect(rocketmq.address) as mq:
        worker.wait_idle()
        assert [tick] == ticks
        rocketmq.clock.advance(hours=2)  # The key of the tick expires.
        for timer in (int(tick.timestamp()), periodic.StartRequest("cut off", 4 * 3600)):
            mq.send("periodic-report", json=timer, tag="timer", group="timer")
        worker.wait_idle()
        assert [tick] == ticks
        rocketmq.clock.advance(hours=22)
    assert [tick, tick + timedelta(days=1)] == ticks


def test_a_new_schedule_replaces_the_old_one_from_its_deployment(rocketmq, rocketmq_worker):
    ticks = []
    set_clock(rocketmq, 1)
    with rocketmq_worker(job(ticks, cron="10,20,40 * * * *")):
        rocketmq.clock.advance(minutes=15)
    rocketmq.clock.advance(minutes=20)
    with rocketmq_worker(job(ticks, cron="5,30,40 * * * *")):
        rocketmq.clock.advance(hours=1)
    assert [10, 30, 40, 5, 30] == minutes(ticks)  # The tick at :30 replaces the one at :20.


@pytest.mark.parametrize(
    ("new_minute", "changes_before_outage", "expected"),
    [(50, False, [20, 50]), (10, False, [20, 10]), (30, False, [30]), (50, True, [50])],
)
def test_a_tick_that_was_missed_before_the_schedule_changed_runs_once(
    rocketmq, rocketmq_worker, new_minute, changes_before_outage, expected
):
    ticks = []
    old, new = (job(ticks, cron=f"{minute} * * * *") for minute in (20, new_minute))
    set_clock(rocketmq, 1)
    for app in (old, new) if changes_before_outage else (old,):
        with rocketmq_worker(app) as worker:
            worker.wait_idle()
    rocketmq.clock.advance(minutes=35)
    with rocketmq_worker(new):
        rocketmq.clock.advance(minutes=35)
    assert expected == minutes(ticks)


def application(ticks, path, groups=(), owner=None):
    def cleanup(tick: datetime) -> None:
        ticks.append(tick)

    def handle(body: bytes) -> None: ...

    app = Worker()
    cleanup.__module__, cleanup.__qualname__ = path.split(".")
    app.periodic("cleanup", every="10m", owner=owner)(cleanup)
    for group in groups:
        app.handler("Orders", group=group)(handle)
    return app


@pytest.mark.parametrize(
    ("first", "second", "is_refused"),
    [
        (("shop.cleanup",), ("billing.cleanup",), True),
        (("main.cleanup", ["shop"]), ("main.cleanup", ["billing"]), True),
        (("shop.cleanup", ["shop"]), ("jobs.tidy", ["shop", "mail"]), False),
        (("shop.cleanup",), ("shop.cleanup", ["mail"]), False),
        (("shop.cleanup", ["shop"]), ("jobs.tidy", ["mail"], "shop.cleanup"), False),
    ],
)
def test_a_second_application_with_the_same_job_is_refused_while_the_first_runs(
    rocketmq, rocketmq_worker, first, second, is_refused
):
    ticks, others = [], []
    refusal = pytest.raises(ConsumerFailed, match=f"another name.*owner='{first[0]}'")
    set_clock(rocketmq, 1)
    with rocketmq_worker(application(ticks, *first)):
        with refusal if is_refused else nullcontext(), rocketmq_worker(application([], *second)):
            assert not is_refused
        rocketmq.clock.advance(minutes=10)
    with rocketmq_worker(application(others, *second)):
        rocketmq.clock.advance(minutes=10)
    assert ([10], [20]) == (minutes(ticks), minutes(others))


def test_the_later_application_loses_the_job_whichever_heartbeat_arrives_first():
    def worker(name, since_ms):
        job = SubscriptionData(topic="job", sub_version=since_ms, job_owner=JobOwner(name=name))
        data = ConsumerData(group_name="job", subscription_data_set=(job,))
        return Consumer.of(data, is_proxied=False)

    consumers, shop, billing = Subscriptions(), worker("shop", 1), worker("billing", 2)
    consumers.record("b", billing)
    assert "" == consumers.job_error("job", shop)
    consumers.record("s", shop)
    assert "owner='shop'" in consumers.job_error("job", billing)


@pytest.mark.parametrize("module", ["shop", "store.shop"])
def test_a_script_has_the_same_owner_as_its_imported_module(module, tmp_path, monkeypatch):
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / "__init__.py").touch()
    script = ModuleType("script")
    script.__file__ = str(tmp_path / f"{module.replace('.', '/')}.py")
    monkeypatch.setitem(sys.modules, "script", script)
    ticks, _timers = with_owners(application([], "script.cleanup").handlers)
    assert f"{module}.cleanup" == ticks.job_owner.name


def test_a_job_whose_parameter_cannot_hold_a_tick_is_refused():
    def report(tick: int) -> None: ...

    with pytest.raises(TypeError, match="annotate that parameter as datetime"):
        Worker().periodic("report", every=5)(report)


def test_a_timer_that_went_to_an_old_worker_is_replaced(rocketmq, rocketmq_worker, monkeypatch):
    ticks, send = [], periodic.Scheduler._send_timer

    async def lose_the_first_request(self, mq, timer, *, key, **options):
        if key is not None:
            await send(self, mq, timer, key=key, **options)

    monkeypatch.setattr(periodic.Scheduler, "_send_timer", lose_the_first_request)
    monkeypatch.setattr(periodic, "REPAIR_INTERVAL_S", 0.05)
    set_clock(rocketmq, 1)
    with rocketmq_worker(job(ticks, every="10m")) as worker:
        block_until(lambda: worker.statistics().handlers["periodic-report.timer"].succeeded)
        monkeypatch.setattr(periodic, "REPAIR_INTERVAL_S", 60)
        rocketmq.clock.advance(minutes=10)
    assert [10] == minutes(ticks)


def test_a_new_job_catches_up_if_its_broker_group_was_down(
    rocketmq, rocketmq_worker, monkeypatch, caplog
):
    ticks, failures, send = [], [], periodic.Scheduler._send_timer

    async def fail_for_a_while(self, mq, timer, *, key, **options):
        if not failures or failures[-1] - failures[0] < 2.5:
            failures.append(time.monotonic())
            raise ClientError("the broker group is down")
        if key is None:  # The client has been retrying this request since the worker started.
            timer = periodic.StartRequest(timer.client_id, 0.0)
        await send(self, mq, timer, key=key, **options)

    monkeypatch.setattr(periodic.Scheduler, "_send_timer", fail_for_a_while)
    monkeypatch.setattr(periodic, "RETRY_PAUSE_S", 0.1)
    rocketmq.clock.advance(days=2)  # The worker's own clock is of no use.
    before = rocketmq.clock.now()
    with rocketmq_worker(job(ticks, every=1)):
        after = rocketmq.clock.now()
        block_until(lambda: len(ticks) >= 6)
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert 1 == sum("cannot schedule" in warning for warning in warnings)
    assert before - timedelta(seconds=0.5) < ticks[0] <= after + timedelta(seconds=1.5)
    assert {timedelta(seconds=1)} == {later - earlier for earlier, later in pairwise(ticks)}


def test_the_jobs_of_a_starting_worker_wait_for_their_broker_group_together(
    rocketmq_worker, monkeypatch
):
    app, waiting, counts = Worker(), set(), []

    async def time_out(self, *_arguments, **_options):
        waiting.add(self.topic)
        with anyio.move_on_after(5):
            while len(waiting) < 3:
                await anyio.lowlevel.checkpoint()
        counts.append(len(waiting))
        raise ClientError("the broker group is down")

    monkeypatch.setattr(periodic.Scheduler, "_send_timer", time_out)
    for name in "abc":
        app.periodic(name, every="1h")(lambda: None)
    with rocketmq_worker(app):
        assert [3, 3, 3] == counts[:3]


def test_a_repair_does_not_send_a_tick_again(rocketmq_worker, monkeypatch):
    """A broker group to which the job has moved would not know the tick's key."""
    ticks, timers, causes = [], [], []
    handle, send = periodic.Scheduler._handle_timer, periodic.Scheduler._send_tick

    @wraps(handle)
    async def record_timer(self, timer, message, mq):
        timers.append(timer)  # The timer of a repair is None.
        await handle(self, timer, message, mq)

    async def record_cause(self, mq, tick_s, *, key):
        causes.append(timers[-1])
        await send(self, mq, tick_s, key=key)

    monkeypatch.setattr(periodic.Scheduler, "_handle_timer", record_timer)
    monkeypatch.setattr(periodic.Scheduler, "_send_tick", record_cause)
    monkeypatch.setattr(periodic, "REPAIR_INTERVAL_S", 0.3)
    with rocketmq_worker(job(ticks, every=1)):
        block_until(lambda: len(ticks) >= 4 and None in timers[:-1])
    assert None not in causes
    assert sorted(set(ticks)) == ticks


def test_a_tick_is_sent_with_a_current_route(rocketmq, rocketmq_worker, monkeypatch):
    # A worker keeps the old route if the lookup is slow, which it is in a stalled test process.
    monkeypatch.setattr("dledger_py.client.worker_consumer.ROUTE_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr("dledger_py.client.transport.routes.LOOKUP_TIMEOUT_S", PATIENCE_S)
    ticks = []
    set_clock(rocketmq, 1)
    with rocketmq_worker(job(ticks, every="10m")) as worker:
        rocketmq.clock.advance(minutes=10)
        routes = worker.client._client._services.routes
        old_route = routes.get_cached("periodic-report")
        rocketmq.clock.advance(minutes=10)
        assert old_route is not routes.get_cached("periodic-report")


def test_a_cancelled_timer_is_replaced(rocketmq, rocketmq_worker, monkeypatch):
    async def list_timers():
        return (await jobs.list_jobs(Admin(rocketmq.address), "periodic-report", "scheduled")).jobs

    ticks = []
    monkeypatch.setattr(periodic, "REPAIR_INTERVAL_S", 1)  # The worker must be idle in between.
    set_clock(rocketmq, 1)
    with rocketmq_worker(job(ticks, every="10m")):
        block_until(lambda: trio.run(list_timers))
        (timer,) = trio.run(list_timers)
        trio.run(job_actions.cancel, Admin(rocketmq.address), "periodic-report", timer.id)
        rocketmq.clock.advance(minutes=10)
        block_until(lambda: trio.run(list_timers))
        rocketmq.clock.advance(minutes=10)
    assert [20] == minutes(ticks)[-1:]


def test_a_worker_whose_clock_is_two_days_behind_runs_a_tick_on_time(rocketmq, rocketmq_worker):
    ticks = []
    rocketmq.clock.advance(days=2)
    set_clock(rocketmq, 1)
    with rocketmq_worker(job(ticks, every="1h")):
        rocketmq.clock.advance(minutes=58)
        assert [] == ticks
        rocketmq.clock.advance(minutes=1)
    assert [rocketmq.clock.now().replace(minute=0, second=0, microsecond=0)] == ticks


def test_ticks_are_enqueued_during_a_long_run_and_wait_for_it(rocketmq, rocketmq_worker):
    apps, calls, finish = (Worker(), Worker()), [], threading.Event()
    for app in apps:

        @app.periodic("slow", every=1)
        def slow() -> None:
            calls.append(finish.is_set())
            finish.wait()

    with rocketmq_worker(apps[0]):
        try:
            block_until(lambda: count_ticks(rocketmq, "slow") >= 3)
            with rocketmq_worker(apps[1]):
                block_until(lambda: count_ticks(rocketmq, "slow") >= 5)
        finally:
            finish.set()
        block_until(lambda: len(calls) >= 5)
    assert [False, True, True, True, True] == calls[:5]


def test_a_failed_run_becomes_a_dead_letter_and_the_job_continues(rocketmq, rocketmq_worker):
    app, calls = Worker(), []

    @app.periodic("report", every="10m")
    def report(mq: Client) -> None:
        calls.append(mq)
        assert len(calls) > 1

    set_clock(rocketmq, 1)
    with rocketmq_worker(app):
        rocketmq.clock.advance(minutes=20)
    assert (2, 1) == (len(calls), len(rocketmq.dead_letters("periodic-report")))


def test_each_tick_runs_once_through_a_failover(rocketmq_cluster, rocketmq_worker):
    cluster, ticks = rocketmq_cluster, []
    set_clock(cluster, 1)
    with rocketmq_worker(job(ticks, every="10m")):
        cluster.clock.advance(minutes=10)
        cluster.kill_leader()
        with rocketmq_worker(job(ticks, every="10m")):
            cluster.clock.advance(minutes=20)
    assert [10, 20, 30] == minutes(dict.fromkeys(ticks))  # A run itself may be repeated.
    assert 3 == count_ticks(cluster, "report")


class PytzZone(tzinfo):
    """Like an instance of a pytz zone, this has a name but only one offset."""

    zone = "Europe/Berlin"

    def utcoffset(self, _time):
        return timedelta(hours=1)

    def dst(self, _time):
        return timedelta()


@pytest.mark.parametrize("zone", ["Europe/Berlin", PytzZone()])
@pytest.mark.parametrize(
    ("cron", "start", "expected"),
    [
        ("30 2 * * *", "2027-03-27T12:00", ["28 03:00+0200", "29 02:30+0200"]),
        ("30 2 * * *", "2027-10-30T12:00", ["31 02:30+0200", "01 02:30+0100"]),
        ("30 2 * * *", "2027-10-31T01:10", ["01 02:30+0100"]),
        ("30 * * * *", "2027-03-28T00:00", ["28 01:30+0100", "28 03:30+0200"]),
        ("30 * * * *", "2027-10-31T00:00", ["31 02:30+0200", "31 02:30+0100", "31 03:30+0100"]),
    ],
)
def test_a_fixed_time_occurs_once_when_daylight_saving_time_changes(cron, start, expected, zone):
    schedule = parse_schedule(cron, zone, None)
    tick_s = datetime.fromisoformat(start).replace(tzinfo=UTC).timestamp()
    for text in expected:
        tick_s = schedule.tick_after(tick_s)
        assert text == f"{datetime.fromtimestamp(tick_s, schedule.zone):%d %H:%M%z}"
        assert tick_s == schedule.tick_after(tick_s - 1)


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        ({}, "needs either"),
        ({"cron": "* * * * *", "every": 5}, "needs either"),
        ({"cron": "* * * * * *"}, "five fields"),
        ({"cron": "61 * * * *"}, "Bad minute"),
        ({"cron": "0 0 30 2 *"}, "Bad day-of-month"),
        ({"cron": "0 0 */31 * 1#2"}, "never matches"),
        ({"cron": "* * * * *", "timezone": "Europe"}, "unknown time zone"),
        ({"every": 5, "timezone": "UTC"}, "only to cron"),
        ({"every": 0.5}, "between 1 and"),
        ({"every": 1.5}, "whole number"),
        ({"every": 5, "attempts": 0}, "attempts"),
        ({"every": 5, "name": "a.b"}, "invalid job name"),
        ({"every": 5, "name": "a" * 112}, "more than 111"),
        ({"every": 5, "owner": ""}, "owner must be"),
        ({"name": print}, "needs a name"),
        ({"every": 5, "name": "report"}, "already has"),
    ],
)
def test_a_mistake_in_a_declaration_raises_immediately(arguments, complaint):
    app = job([], every=5)
    with pytest.raises((TypeError, ValueError), match=complaint):
        app.periodic(**{"name": "other", **arguments})(lambda: None)


def test_running_the_timer_by_hand_adds_one_run_and_keeps_the_schedule(rocketmq, rocketmq_worker):
    async def run_timer():
        admin = Admin(rocketmq.address)
        (timer,) = (await jobs.list_jobs(admin, "periodic-report", "scheduled")).jobs
        await job_actions.run_now(admin, "periodic-report", timer.id)

    ticks = []
    set_clock(rocketmq, 1)
    with rocketmq_worker(job(ticks, every="20m")):
        rocketmq.clock.advance(minutes=5)
        trio.run(run_timer)
        block_until(lambda: ticks)
        rocketmq.clock.advance(minutes=20)
    assert ticks[0].minute < 20
    assert [20] == minutes(ticks[1:])
