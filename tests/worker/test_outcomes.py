"""Tests outcomes that are raised in a task group, or returned by mistake."""

import anyio
import pytest

from dledger_py.tasks import TaskApp
from dledger_py.worker import Postpone, Reject, Retry
from dledger_py.worker.outcomes import unwrap_outcome


def group(*errors):
    return ExceptionGroup("errors", errors)


def test_a_group_of_one_kind_is_the_outcome_with_the_longest_delay():
    for longest, other in [(Postpone(after=60), Postpone(after=5)), (Retry(after=9), Retry())]:
        assert longest is unwrap_outcome(group(other, group(longest, other)))
    assert isinstance(unwrap_outcome(group(Reject(), Reject())), Reject)


@pytest.mark.parametrize("other", [KeyError(), Retry(), Postpone(after=1)])
def test_a_mixed_group_is_an_ordinary_failure(other):
    assert (mixed := group(Reject(), group(other))) is unwrap_outcome(mixed)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_handlers_and_tasks_have_the_same_rules(rocketmq, rocketmq_worker, backend):
    app = TaskApp("shop")

    async def helper():
        raise Postpone(after=600)

    async def awaited(text: str):
        if text == "group":
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(helper)
        return helper() if text == "coroutine" else Retry()

    def plain(text: str):
        if text == "group":
            raise group(Postpone(after=600))
        return Postpone

    reasons = {
        awaited: {"coroutine": "helper() was returned and never ran", "outcome": "raise it"},
        plain: {"outcome": "Postpone was returned"},
    }
    tasks = {function: app.task(attempts=1)(function) for function in reasons}
    for function in reasons:
        app.handler(function.__name__, group=function.__name__, attempts=1)(function)
    with rocketmq_worker(app, backend=backend) as worker:
        for function, task in tasks.items():
            for text in ("group", *reasons[function]):
                task.enqueue(text)
                worker.client.send(function.__name__, text)
        worker.wait_idle()
        handlers = worker.statistics().handlers.values()
        assert [(0, 1)] * 4 == [(handler.succeeded, handler.postponed) for handler in handlers]
    for function, task in tasks.items():
        for name in (task.topic, function.__name__):
            letters = "\n".join(letter.dead_letter_reason for letter in rocketmq.dead_letters(name))
            assert all(reason in letters for reason in reasons[function].values())
