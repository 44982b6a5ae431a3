"""Tests tasks that are kept only in the broker."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import groupby
from typing import Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import anyio
import pydantic
import pytest

from dledger_py.admin import Admin
from dledger_py.admin.jobs import list_jobs
from dledger_py.admin.messages.task_calls import task_call
from dledger_py.tasks import Postpone, Reject, TaskApp, current_job
from tests.docs.pages import read


@dataclass
class Page:
    number: int


class Owner(pydantic.BaseModel):
    name: str


class Login(pydantic.BaseModel):
    token: pydantic.SecretStr | None = None
    user_id: int = pydantic.Field(0, serialization_alias="userId")
    tenant: str = pydantic.Field("public", exclude=True)
    owner: Owner | None = None
    id: UUID = pydantic.Field(default_factory=uuid4)


class Heir(Owner):
    share: int = 1


class Patch(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None


@pytest.fixture
def app():
    return TaskApp("docs")


@pytest.fixture
def calls():
    return []


@pytest.fixture
def note(app, calls):
    @app.task(concurrency=1)
    def note(value: int | str) -> None:
        calls.append(value)

    return note


def test_the_example_in_the_manual_passes(rocketmq, rocketmq_worker, capsys):
    shop, test, many, hook, *_ = read("docs/guide/applications/tasks.md").blocks("python")
    names = {}
    exec(shop + hook + re.sub("from shop .*", "", test), names)
    names["test_the_customer_is_reminded_after_two_hours"](rocketmq, rocketmq_worker, capsys)
    exec(many, names)
    assert 1001 == len(rocketmq.messages("shop-remind"))


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_task_receives_values_of_its_annotated_types(app, calls, rocketmq_worker, backend):
    @app.task
    async def store(page: Page, owner: Owner, *more: UUID, at: datetime, **rest: Decimal | None):
        calls.append((page, owner, more, at, rest))

    @app.task
    def keep(data: bytes, anything: Any, language: str = "en") -> None:
        calls.append((data, anything, language, current_job().id))

    at, owner = datetime(2030, 1, 1, tzinfo=UTC), Owner(name="é\0")
    with rocketmq_worker(app, backend=backend) as worker:
        store.enqueue(Page(1), owner, UUID(int=7), at=at, price=Decimal("1.10"), self=None)
        worker.wait_idle()
        job = keep.enqueue(b"\xff", anything={"a": [2**70]})
        worker.wait_idle()
    assert [
        (Page(1), owner, (UUID(int=7),), at, {"price": Decimal("1.10"), "self": None}),
        (b"\xff", {"a": [2**70]}, "en", job.id),
    ] == calls


@pytest.mark.parametrize(
    ("kind", "value", "where"),
    [
        (Login, Login(token="hunter2"), " at .token"),
        (list[Login], [Login(), Login(user_id=5)], r" at \[1\].user_id"),
        (Login, Login(tenant="acme"), " at .tenant"),
        (Login, Login(owner=Heir(name="Ada")), " at .owner"),
        (Owner | Patch, Patch(name="Ada"), ""),
        (float | None, float("nan"), ""),
        (dict[str, Any], {"page": Page(1)}, r" at \['page'\]"),
    ],
)
def test_an_argument_that_would_arrive_changed_is_refused(app, kind, value, where):
    @app.task
    def use(argument: kind) -> None: ...

    with pytest.raises(TypeError, match=f"'argument' of use.*value{where} would change") as raised:
        use.prepare(value)
    assert "hunter2" not in str(raised.value)


def test_equal_values_arrive_with_their_unset_fields(app, calls, rocketmq_worker):
    @app.task
    def use(login: Login, patch: Patch, numbers: Sequence[float], at: datetime) -> None:
        calls.extend([login.id, patch.model_dump(exclude_unset=True), numbers, at.timestamp()])

    at = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("UTC"))
    with rocketmq_worker(app) as worker:
        use.enqueue(login := Login(), Patch(name="x"), at=at, numbers=(1, 2.5))
        worker.wait_idle()
    assert [login.id, {"name": "x"}, [1, 2.5], at.timestamp()] == calls


async def test_async_code_enqueues_and_the_tools_show_the_call(app, note, calls, rocketmq):
    await note.using(delay="1h").aenqueue(value="late")
    await app.aenqueue_many(map(note.prepare, [1, 2]))
    assert ["note(value=1)", "note(value=2)"] == [
        *map(task_call, await rocketmq.messages(note.topic))
    ]


def test_jobs_run_by_priority_and_then_in_order(app, note, calls, rocketmq, rocketmq_worker):
    note.using(priority=5, delay=60).enqueue("delayed")
    note.using(priority=-5).enqueue("last")
    app.enqueue_many([*map(note.prepare, range(3)), note.using(priority=1).prepare("urgent")])
    note.using(priority=2, fair_key="acme").enqueue("keyed")
    rocketmq.clock.advance(minutes=2)
    with rocketmq_worker(app) as worker:
        worker.wait_idle()
    assert ["delayed", "keyed", "urgent", 0, 1, 2, "last"] == calls


def test_new_tenants_do_not_wait_for_the_backlogs_of_busy_ones(app, note, calls, rocketmq_worker):
    tenants = [f"busy-{number}" for number in range(10) for _ in range(30)] + ["new-1", "new-2"]
    for tenant, same in groupby(tenants):
        app.enqueue_many(map(note.using(fair_key=tenant).prepare, same))
    with rocketmq_worker(app) as worker:
        worker.wait_idle()
    assert (set(tenants), sorted(tenants)) == (set(calls[:24]), sorted(calls))


def test_a_bulk_enqueue_splits_what_one_batch_cannot_hold(app, note, rocketmq):
    jobs = app.enqueue_many(note.prepare(letter * 1_500_000) for letter in "abcd")
    assert [[job.id] for job in jobs] == [[*sent.keys] for sent in rocketmq.messages(note.topic)]


def test_a_job_can_be_cancelled_during_its_delay(app, note, calls, rocketmq, rocketmq_worker):
    cancelled, kept = (note.using(delay="1h").enqueue(name) for name in ("cancelled", "kept"))
    assert (True, False) == (cancelled.cancel(), note.enqueue("now").cancel())
    with rocketmq_worker(app):
        rocketmq.clock.advance(hours=2)
        assert not kept.cancel()
    assert ["now", "kept"] == calls


def test_an_idempotency_key_enqueues_once(app, note, calls, rocketmq_worker):
    with rocketmq_worker(app) as worker:
        jobs = [note.using(idempotency_key="17").enqueue(number) for number in range(2)]
        worker.wait_idle()
    assert ([0], 1) == (calls, len({job.id for job in jobs}))


def test_a_schedule_enqueues_its_call_at_each_tick(app, note, calls, rocketmq, rocketmq_worker):
    app.schedule(note.prepare("often"), every="10m")
    app.schedule(note.prepare("hourly"), cron="0 * * * *", name="hourly")
    with rocketmq_worker(app):
        rocketmq.clock.advance(hours=1)
    assert ["hourly", *6 * ["often"]] == sorted(calls)


@pytest.mark.parametrize(("late_s", "count"), [(30, 1), (90, 0)])
def test_a_scheduled_job_expires_counting_from_its_tick(app, note, rocketmq, late_s, count):
    app.schedule(note.using(expires=60).prepare("tick"), every="10m")
    [ticks] = [handler for handler in app.handlers if handler.kind == "tick"]
    ticks.function(tick := datetime.now(UTC) - timedelta(seconds=late_s))
    bodies = [message.json() for message in rocketmq.messages(note.topic)]
    lifetimes = [datetime.fromisoformat(body["expires_at"]) - tick for body in bodies]
    assert count * [60] == [lifetime.seconds for lifetime in lifetimes]


def test_the_hook_runs_after_the_last_attempt(app, calls, rocketmq, rocketmq_worker):
    @app.task
    def ocr(page: Page, language: str = "en") -> None:
        calls.append(current_job().attempt)
        if len(calls) < 4:
            raise Postpone(after=1)
        raise KeyError("font")

    @ocr.on_dead
    async def gave_up(error: str, page: Page, language: str) -> None:
        calls.append((error, page, language))

    with rocketmq_worker(app):
        ocr.enqueue(Page(3))
        rocketmq.clock.advance(hours=1)
        assert [1, 1, 1, 1, 2, 3, 4] == calls
        rocketmq.clock.advance(minutes=15)
    assert [5, ("KeyError: 'font'", Page(3), "en")] == calls[7:]


def test_a_job_that_cannot_start_in_time_fails_until_it_is_resent(
    app, note, calls, rocketmq, rocketmq_worker
):
    note.on_dead(lambda error, value: calls.append((error.partition(" at ")[0], value)))
    note.using(expires="1h").enqueue("stale")
    note.using(expires="1h", delay="90m").enqueue("due later")
    rocketmq.clock.advance(hours=2)
    with rocketmq_worker(app) as worker:
        worker.wait_idle()
        assert {"due later", ("the job expired", "stale")} == set(calls)
        anyio.run(Admin(rocketmq.address).resend_all_dead_letters, note.topic)
        worker.wait_idle()
    assert ["stale"] == calls[2:]


def test_a_job_expires_between_its_attempts(app, calls, rocketmq, rocketmq_worker):
    @app.task(expires="5m")
    def fail() -> None:
        calls.append(current_job().attempt)
        raise KeyError

    with rocketmq_worker(app):
        fail.enqueue()
        rocketmq.clock.advance(hours=2)
    assert [1, 2, 3] == calls
    assert "the job expired" in rocketmq.assert_dead_letter(fail.topic).dead_letter_reason


def test_a_worker_runs_only_the_selected_tasks(app, note, calls, rocketmq_worker):
    @app.task
    def reject() -> None:
        raise Reject("no")

    reject.on_dead(lambda error: calls.append(error))
    with rocketmq_worker(app, handlers=["reject"]) as worker:
        note.enqueue(1)
        reject.enqueue()
        worker.wait_idle()
    assert ["no"] == calls


def test_arguments_of_another_release_fail_only_the_attempt(note, calls, rocketmq, rocketmq_worker):
    old = TaskApp("docs")

    @old.task(name="note")
    def older_note() -> None: ...

    note.enqueue("new")
    with rocketmq_worker(old) as worker:
        worker.wait_idle()
    [job] = anyio.run(list_jobs, Admin(rocketmq.address), note.topic, "retrying").jobs
    assert "unexpected keyword argument 'value'" in job.last_error


@pytest.mark.parametrize(
    ("use", "error", "text"),
    [
        (lambda note: note.enqueue(), TypeError, "note.*missing a required argument"),
        (lambda note: note.enqueue([1]), TypeError, "argument 'value' of note"),
        (lambda note: note.enqueue(object()), TypeError, "cannot encode a value of type object"),
        (lambda note: note.enqueue("\ud800"), ValueError, "surrogate"),
        (lambda note: note.enqueue("x" * (2**22 - 500)), ValueError, "pass their ids"),
        (lambda note: note.using(priority=6), ValueError, "at most 5"),
        (lambda note: note.using(fair_key=7), TypeError, "fair_key must be a str"),
        (lambda note: note.using(fair_key="a\1"), ValueError, "none of which"),
        (lambda note: note.using(delay=datetime(2030, 1, 1)), ValueError, "no time zone"),  # noqa: DTZ001
        (lambda note: note.using(delay=timedelta(40_000)), ValueError, "delay must be between"),
        (lambda note: note.using(delay=1.8e9), ValueError, "delay=.* looks like a timestamp"),
        (lambda note: note.using(expires=1_800_000_000), ValueError, "looks like a timestamp"),
        (lambda note: note.using(delay=9, expires=datetime.now(UTC)).enqueue(1), ValueError, "due"),
        (lambda note: note.using(unique_key="a"), TypeError, "needs the table"),
        (lambda note: note.using(session=object()), TypeError, "needs the table"),
        (lambda note: note.job("a"), TypeError, "needs the table"),
        (lambda note: note.on_dead(lambda value, error: 0), TypeError, "must take the error"),
        (lambda note: note.on_dead(lambda error: 0), TypeError, "must take the error"),
        (lambda note: TaskApp("a").enqueue_many([note.prepare(1)]), ValueError, "not a task of"),
        (lambda note: TaskApp("a").schedule(note, every=5), TypeError, "task.prepare"),
        (lambda note: current_job(), LookupError, "only in a task"),
    ],
)
def test_a_mistake_is_refused_before_anything_is_sent(note, use, error, text):
    with pytest.raises(error, match=text):
        use(note)


def test_an_unsuitable_task_is_refused_on_import(app, note):
    def untyped(page): ...

    def opaque(admin: Admin) -> None: ...

    def returns_opaque() -> Admin: ...

    def generator():
        yield

    for function, text in [
        (untyped, "needs an annotation"),
        (opaque, "cannot be stored as JSON"),
        (returns_opaque, "return value"),
        (generator, "must not contain `yield`"),
    ]:
        with pytest.raises(TypeError, match=text):
            app.task(function)
    for name, text in [("note", "already has a task"), ("a-b", "invalid task name")]:
        with pytest.raises(ValueError, match=text):
            app.task(name=name)(lambda: None)
    assert ["note"] == [handler.name for handler in app.handlers]
