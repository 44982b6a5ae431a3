"""Turns a supervision tree into a list of tasks for operators, and into metrics."""

import re
from collections.abc import Iterator
from itertools import islice
from typing import Final

from dledger_py.actors import TreeNode
from dledger_py.monitoring.samples import Samples
from dledger_py.remoting.commands.tasks import TaskList, TaskState

TASKS_MAX: Final = 500  # A member has fewer than a hundred.
ERROR_CHARS_MAX: Final = 300  # The server's log has the whole exception.

_EXCEPTION_TYPE: Final = re.compile(r"[\w.]{1,100}(?=\()")


def list_tasks(tree: TreeNode, *, with_error_texts: bool) -> TaskList:
    """Return the tasks below the root.

    An exception's text can contain any data that the server was handling. Without
    `with_error_texts`, only its type is reported.
    """
    tasks = (
        TaskState(
            name=node.name,
            parents=parents,
            state=node.state.value,
            restarts=max(node.incarnations - 1, 0),
            is_failing=node.is_failing,
            last_error=_describe(node.last_error, with_error_texts),
        )
        for parents, node in _walk(tree, ())
    )
    return TaskList(tasks=tuple(islice(tasks, TASKS_MAX)))


def collect_tasks(samples: Samples, tree: TreeNode) -> None:
    """Add the metrics of every task. A counter starts at 0, so that its first increase shows."""
    for task in list_tasks(tree, with_error_texts=False).tasks:
        out = samples.labelled(task=task.path)
        out.counter("dledger_task_restarts_total", "Restarts of a supervised task.", task.restarts)
        out.gauge("dledger_task_failing", "1 if the task keeps crashing.", task.is_failing)


def _walk(branch: TreeNode, parents: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], TreeNode]]:
    for child in branch.children:
        yield parents, child
        yield from _walk(child, (*parents, child.name))


def _describe(error: str | None, with_text: bool) -> str:
    if error is None:
        return ""
    if not with_text:
        exception_type = _EXCEPTION_TYPE.match(error)
        return exception_type[0] if exception_type else "an exception"
    if len(error) > ERROR_CHARS_MAX:
        error = error[: ERROR_CHARS_MAX - 1] + "…"
    # A name server's settings have one line for each value.
    return "".join(character if character.isprintable() else " " for character in error)
