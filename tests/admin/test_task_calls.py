"""Tests how a message is read as the call of a task."""

from types import SimpleNamespace

from dledger_py.admin.messages.task_calls import TASK_START, task_call
from tests.admin.task_bodies import celery, django

TASK = "shop.tasks.remind"


def call_of(body):
    return task_call(SimpleNamespace(tag=TASK, stored_body=body.encode(), sys_flag=0))


def test_a_task_is_shown_with_its_arguments():
    for body, call in [
        (django(TASK), "remind()"),
        (django(TASK, 4711, to="Ada"), "remind(4711, to='Ada')"),
        (django(TASK, "x" * 100_000), f"remind('{'x' * 99}…)"),
        (celery(TASK, "()"), "remind()"),
        (celery(TASK, "(4711,)", "{'to': 'Ada'}"), "remind(4711, to='Ada')"),
        (celery(TASK, "[[1], 2]"), "remind([1], 2)"),
        (celery(TASK, "<hidden>"), "remind(<hidden>)"),
        (celery(TASK, None, None), "remind(…)"),
    ]:
        assert call == call_of(body)
        assert TASK_START.search(body[:256])


def test_other_and_malformed_bodies_are_not_tasks():
    for body in [
        "",
        "[" * 100_000,
        '{"body": "hello", "headers": 5}',
        f'{{"task": "{TASK}", "args": "ab", "kwargs": {{}}}}',
        django("another.task"),
        django(TASK, 4711)[:-5],
    ]:
        assert call_of(body) is None
