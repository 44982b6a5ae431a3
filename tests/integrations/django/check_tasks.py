"""`make suite NAME=django`: tests the backend for `django.tasks`, which needs Django 6."""

import sys
from datetime import UTC, datetime, timedelta
from functools import partial
from importlib import import_module
from zoneinfo import ZoneInfo

import anyio
import pytest
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.tasks import TaskResultStatus, signals
from django.tasks.exceptions import InvalidTask
from django.test import override_settings

from dledger_py.admin import Admin
from dledger_py.client import AccessDenied, ConsumerFailed, deadlines
from dledger_py.client.pop import postponements
from dledger_py.client.produce import topic_creation
from dledger_py.client.sync import connect
from dledger_py.integrations.django import handle_tasks, prepare_worker, schedule_task
from dledger_py.integrations.django.tasks import DledgerBackend
from dledger_py.worker import Worker
from tests.integrations.topic_shapes import shapes
from tests.polling import block_until

BACKEND = "dledger_py.integrations.django.tasks.DledgerBackend"
JOBS = "tests.integrations.django.jobs"
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)


def backend(**parameters):
    return override_settings(TASKS={"default": {"BACKEND": BACKEND, **parameters}})


@pytest.fixture
def jobs(project):
    with backend(QUEUES=["default", "mail"]):
        module = import_module(JOBS)
        module.calls.clear()
        yield module


@pytest.fixture
def work(jobs, rocketmq_worker):
    """Return a function that starts a worker."""

    def start(*queues, loop="asyncio", **options):
        app = Worker()
        handle_tasks(app, *(queues or ["default"]), **options)
        return rocketmq_worker(prepare_worker(app), backend=loop)

    return start


@pytest.fixture
def events():
    """The signals that have been sent, as `(name, status, attempts)`."""
    seen, names = [], {}

    def receive(sender, signal, task_result, **_):
        assert sender is DledgerBackend
        seen.append((names[signal], task_result.status.value, task_result.attempts))
        raise RuntimeError("a failing receiver does not affect the task")

    for name in ("enqueued", "started", "finished"):
        signal = getattr(signals, f"task_{name}")
        names[signal] = name
        signal.connect(receive)
    yield seen
    for signal in names:
        signal.disconnect(receive)


def test_a_task_receives_its_arguments_and_sends_the_signals(jobs, work, events, rocketmq):
    result = jobs.record.enqueue((1, "é"), b"x", 2**70, key={1: None})
    assert (TaskResultStatus.READY, "default") == (result.status, result.backend)
    with work():
        rocketmq.assert_delivered(
            "tasks-default", key=result.id, tag=f"{JOBS}.record", to="tasks-default"
        )
    assert [([1, "é"], "x", 2**70, {"key": {"1": None}})] == jobs.calls
    assert [
        ("enqueued", "READY", 0),
        ("started", "RUNNING", 1),
        ("finished", "SUCCESSFUL", 1),
    ] == events
    assert not result.task.get_backend().supports_get_result
    with pytest.raises(NotImplementedError):
        result.refresh()


@pytest.mark.not_awkward("groups", reason="priorities apply only within one broker group")
def test_every_priority_is_distinct_also_after_a_delay(jobs, work, rocketmq):
    later = rocketmq.clock.now() + timedelta(hours=1)
    for priority in (0, -100, 99, 1, -99):
        jobs.record.using(priority=priority).enqueue(priority)
    for priority in (-1, 100):
        jobs.record.using(priority=priority, run_after=later).enqueue(priority)
    jobs.record.using(priority=50, run_after=later - timedelta(days=1)).enqueue(50)
    rocketmq.clock.advance(hours=1, seconds=1)
    with work(concurrency=1) as worker:
        worker.wait_idle()
    assert [100, 99, 50, 1, 0, -1, -99, -100] == jobs.calls


@pytest.mark.parametrize("use_tz", [True, False])
def test_a_task_does_not_run_before_run_after(jobs, work, rocketmq, use_tz):
    due = rocketmq.clock.now() + timedelta(hours=2)
    if not use_tz:
        due = due.astimezone(ZoneInfo("America/Chicago")).replace(tzinfo=None)  # Django's default
    with override_settings(USE_TZ=use_tz):
        jobs.record.using(run_after=due).enqueue("due")
        with work():
            rocketmq.clock.advance(hours=1, minutes=59)
            assert [] == jobs.calls
            rocketmq.clock.advance(minutes=2)
    assert ["due"] == jobs.calls


def test_a_waiting_task_is_cancelled_with_its_recall_handle(jobs, work, rocketmq):
    rocketmq.clock.advance(days=1)
    later = jobs.record.using(run_after=datetime.now(UTC) + timedelta(hours=1))
    cancelled, _ = later.enqueue("cancelled"), later.enqueue("kept")
    assert jobs.record.enqueue("now").recall_handle is None
    with connect(rocketmq.address) as mq:
        mq.recall(cancelled.recall_handle)
    with work():
        rocketmq.clock.advance(hours=2)
    assert ["now", "kept"] == jobs.calls


def test_a_task_with_an_idempotency_key_is_enqueued_once(jobs, work, rocketmq):
    later = datetime.now(UTC) + timedelta(minutes=1)
    for key in "abcdef":
        task = jobs.record.using(idempotency_key=key).using(priority=1)
        results = [task.enqueue(key), task.enqueue("again"), task.using(run_after=later).enqueue(0)]
        assert 1 == len({result.id for result in results})
    other = jobs.query.using(idempotency_key="a").enqueue()
    with work():
        rocketmq.clock.advance(minutes=2)
    assert sorted([*"abcdef", other.id]) == sorted(jobs.calls)


@pytest.mark.parametrize("loop", ["asyncio", "trio"])
def test_a_scheduled_task_runs_once_per_tick(jobs, rocketmq, rocketmq_worker, loop):
    app, hour = Worker(), (rocketmq.clock.now().hour + 12) % 24
    handle_tasks(app, "default")
    with override_settings(TIME_ZONE="Asia/Tokyo"):
        schedule_task(app, jobs.record, cron=f"0 {hour} * * *", args=["x"], kwargs={"n": 1})
    with rocketmq_worker(prepare_worker(app), backend=loop), rocketmq_worker(app):
        rocketmq.clock.advance(hours=4)  # Tokyo is nine hours ahead.
        assert [("x", {"n": 1})] == jobs.calls
        rocketmq.clock.advance(days=1)
    assert 2 == len(jobs.calls)


@pytest.fixture
def environments(jobs, rocketmq):
    """Set the clock to a minute past an hour, and define a backend for each of two prefixes."""
    now = rocketmq.clock.now()
    rocketmq.clock.advance((now.replace(minute=1) - now) % timedelta(hours=1))
    backends = {
        name: {"BACKEND": BACKEND, "OPTIONS": {"TOPIC_PREFIX": f"{name}-"}}
        for name in ("default", "staging")
    }
    with override_settings(TASKS=backends):
        yield


def scheduling(jobs, alias):
    handle_tasks(app := Worker(), backend=alias)
    schedule_task(app, jobs.record.using(backend=alias), every="10m", args=[alias], name="report")
    return prepare_worker(app)


def test_each_prefix_has_its_own_periodic_job(jobs, environments, rocketmq, rocketmq_worker):
    with rocketmq_worker(scheduling(jobs, "default")), rocketmq_worker(scheduling(jobs, "staging")):
        rocketmq.clock.advance(hours=1)
    assert 6 * ["default"] + 6 * ["staging"] == sorted(jobs.calls)


def test_another_task_cannot_take_the_name_of_a_running_job(jobs, environments, rocketmq_worker):
    schedule_task(other := Worker(), jobs.fail, every="10m", args=[1], name="report")
    refusal = pytest.raises(ConsumerFailed, match=r"owner='default:.*\.record'")
    with rocketmq_worker(scheduling(jobs, "default")), refusal, rocketmq_worker(other):
        pass


def test_a_mistake_in_a_scheduled_task_raises_immediately(jobs):
    schedule_task(Worker(), jobs.fail, every=5, args=[1])
    for task, options, complaint in [
        (jobs.not_a_task, {}, "with @task"),
        (jobs.fail, {}, "missing a required argument"),
        (jobs.record, {"args": "Ada"}, "list or a tuple"),
        (jobs.record, {"args": [object()]}, "Unsupported type"),
    ]:
        with pytest.raises(TypeError, match=complaint):
            schedule_task(Worker(), task, every=5, **options)


def test_a_worker_runs_only_its_queues(jobs, work):
    jobs.record.enqueue("default")
    jobs.record.using(queue_name="mail").enqueue("mail")
    with work("mail") as worker:
        worker.wait_idle()
        assert ["tasks-mail"] == list(worker.statistics().handlers)
    assert ["mail"] == jobs.calls


@pytest.mark.parametrize("loop", ["asyncio", "trio"])
def test_an_async_task_can_use_the_database(jobs, work, loop):
    result = jobs.query.enqueue()
    with work(loop=loop) as worker:
        worker.wait_idle()
    assert [result.id] == jobs.calls


def test_a_failed_task_is_not_retried_by_default(jobs, work, rocketmq):
    jobs.fail.enqueue(1)
    with work():
        letter = rocketmq.assert_dead_letter("tasks-default")
    assert ("KeyError: 'price'", [1]) == (letter.dead_letter_reason, jobs.calls)


def test_a_task_has_failed_only_after_its_last_attempt(jobs, work, events, rocketmq):
    jobs.fail.enqueue(2)
    with work(attempts=2, backoff=5):
        rocketmq.clock.advance(minutes=1)
        rocketmq.assert_dead_letter("tasks-default")
    assert [1, 2] == jobs.calls
    assert [("finished", "READY", 1), ("finished", "FAILED", 2)] == events[2::2]


def test_a_return_value_that_is_not_json_does_not_repeat_the_task(jobs, work, events, rocketmq):
    jobs.charge.enqueue()
    with work(attempts=3):
        rocketmq.clock.advance(minutes=5)
    assert (["charged"], ("finished", "SUCCESSFUL", 1)) == (jobs.calls, events[-1])


def test_a_unique_key_is_refused_without_the_table(jobs):
    with pytest.raises(InvalidTask, match="needs the TableBackend"):
        jobs.record.using(unique_key="a").enqueue(1)


def test_a_rejected_task_fails_immediately(jobs, work, events, rocketmq):
    jobs.reject.enqueue()
    with work(attempts=5):
        assert "unknown customer" == rocketmq.assert_dead_letter("tasks-default").dead_letter_reason
    assert ("finished", "FAILED", 1) == events[-1]


def test_a_message_can_call_only_a_task_and_imports_nothing(jobs, work, rocketmq, monkeypatch):
    monkeypatch.setattr(postponements, "WAIT_S_MAX", 1)
    jobs.record.enqueue("good")
    good = rocketmq.assert_delivered("tasks-default").json()
    names = ("not_a_task", "lazy", "computed", "record.func", "calls.append", "task")
    paths = [*(f"{JOBS}.{name}" for name in names), "this.s", "builtins.print", "", "."]
    bad = [*({"task": path} for path in paths), {"priority": 101}, {"args": "x"}]
    with work() as worker:
        for change in bad:
            worker.client.send("tasks-default", json=good | change)
        worker.wait_idle()
        rocketmq.clock.advance(minutes=5)
    reasons = [letter.dead_letter_reason for letter in rocketmq.dead_letters()]
    assert len(bad) == len(reasons)
    assert len(paths) == sum("is not a task" in reason for reason in reasons)
    assert ["good"] == jobs.calls
    assert "this" not in sys.modules


def test_new_tasks_wait_for_a_worker_that_knows_them(jobs, work, rocketmq, monkeypatch):
    due = rocketmq.clock.now() + timedelta(hours=3)
    for number in range(20):
        jobs.record.using(run_after=due if number % 2 else None).enqueue(number)
    jobs.fail.enqueue(0)
    rocketmq.clock.advance(hours=2, minutes=59, seconds=59)  # No worker has seen the backlog yet.
    with monkeypatch.context() as old_release:
        old_release.delattr(jobs, "record")
        old_release.delattr(jobs, "fail")
        with work() as worker:
            rocketmq.clock.advance(seconds=2)
            assert 21 <= worker.statistics().handlers["tasks-default"].released
    with work():
        rocketmq.clock.advance(seconds=30)  # The old worker's last pop may delay some tasks.
    assert [] == list(rocketmq.dead_letters())
    assert sorted([*range(20), 1]) == sorted(jobs.calls)  # `fail` records its attempt.


def test_a_task_that_no_worker_knows_becomes_a_dead_letter(jobs, work, rocketmq, monkeypatch):
    jobs.record.enqueue(1)
    monkeypatch.delattr(jobs, "record")
    with work() as worker:
        rocketmq.clock.advance(minutes=59)
        assert [] == list(rocketmq.dead_letters())
        rocketmq.clock.advance(minutes=3)
        reason = rocketmq.assert_dead_letter("tasks-default").dead_letter_reason
        assert worker.statistics().handlers["tasks-default"].released < 150
    assert f"'{JOBS}.record' is not a task in a module that the worker has imported" == reason


def test_what_a_worker_could_not_run_is_refused_by_enqueue(jobs, rocketmq):
    with pytest.raises(InvalidTask, match="could not find the task"):
        jobs.misnamed.enqueue()
    with pytest.raises(TypeError):
        jobs.record.enqueue(UTC)
    for value in (float("nan"), "\ud800"):
        with pytest.raises(ValueError):
            jobs.record.enqueue(value)
    rocketmq.assert_not_delivered("tasks-default")


@pytest.mark.parametrize("options", [{}, {"priority": -100}, {"run_after": LONG_AGO}], ids=str)
def test_a_deleted_topic_is_created_again_with_its_levels(jobs, work, rocketmq, options):
    jobs.record.enqueue("before")
    with work() as worker:
        worker.wait_idle()
        anyio.run(partial(Admin(rocketmq.address).delete_topic, "tasks-default", force=True))
        jobs.record.using(**options).enqueue("after")
        block_until(lambda: ["before", "after"] == jobs.calls)
    assert {(201, "PRIORITY")} == shapes(rocketmq.address, "tasks-default")


def test_the_tools_show_django_s_priorities(jobs, work, rocketmq):
    def shown(topic):
        queues = anyio.run(Admin(rocketmq.address).topic_status, topic)
        return [queue.priority for queue in queues if not queue.is_empty_level]

    rocketmq.create_topic("tasks-mail", queues=201, type="PRIORITY")  # As release 0.9.0 does.
    for queue in ("default", "mail"):
        jobs.record.using(queue_name=queue, priority=-3).enqueue(1)
    with work("mail") as worker:
        worker.wait_idle()
    assert [-3] == shown("tasks-default") == shown("tasks-mail")


def test_the_steps_of_enqueue_share_one_timeout(jobs, monkeypatch):
    limits = []
    monkeypatch.setattr(
        "dledger_py.tasks.topics.keep_priority_topic",
        lambda client, *_: limits.append(deadlines.remaining_s() / client._timeout_s),
    )
    jobs.record.enqueue(1)
    assert 0 < limits[0] <= 1


def test_a_topic_with_too_few_levels_is_converted(jobs, rocketmq):
    rocketmq.create_topic("tasks-default")
    jobs.record.enqueue(1)
    assert {(201, "PRIORITY")} == shapes(rocketmq.address, "tasks-default")


def test_a_conversion_that_is_denied_is_explained(jobs, rocketmq, monkeypatch):
    async def deny(*_):
        raise AccessDenied(rocketmq.address, "the user may not create topics", "shop")

    rocketmq.create_topic("tasks-default")
    monkeypatch.setattr(topic_creation, "_create_on", deny)
    with pytest.raises(ImproperlyConfigured, match="-t tasks-default --priority-levels 201"):
        jobs.record.enqueue(1)


def test_the_system_checks_find_mistakes_in_the_settings(django_set_up):
    with backend(QUEUES=["a b", "x" * 120, "fine"], OPTIONS={"PREFIX": "x"}):
        found = sorted(error.id.removeprefix("dledger.") for error in checks.run_checks())
    assert ["E001", "E002", "E003", "E003"] == found
    with (
        backend(OPTIONS={"TOPIC_PREFIX": "shop-"}),
        override_settings(DLEDGER={"NAME_SERVERS": "a"}),
    ):
        assert [] == checks.run_checks()
        handle_tasks(app := Worker())
        assert ["shop-default"] == [handler.topic for handler in app.handlers]


@pytest.mark.parametrize(
    ("parameters", "queues", "text"),
    [
        ({}, ["mail"], "has no queue 'mail'"),
        ({"QUEUES": []}, [], "name the queues"),
        ({"BACKEND": "django.tasks.backends.dummy.DummyBackend"}, [], "not DummyBackend"),
    ],
)
def test_handle_tasks_explains_an_unsuitable_backend(django_set_up, parameters, queues, text):
    with backend(**parameters), pytest.raises(ImproperlyConfigured, match=text):
        handle_tasks(Worker(), *queues)
