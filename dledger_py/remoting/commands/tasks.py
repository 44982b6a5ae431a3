"""The request for a server's supervision tree. This is an extension."""

from collections.abc import Mapping
from typing import Final

from attrs import frozen

from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body, encode_body
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request

_FAILING_KEY: Final = "dledgerFailingChores"


@frozen(kw_only=True)
class GetTaskTree(Request[None]):
    """Get the `TaskList` of a broker or name server. Code 59260."""

    code = RequestCode.GET_TASK_TREE


@frozen(kw_only=True)
class TaskState:
    """The state of one task, or of one branch, in a server's supervision tree."""

    name: str
    """The name of the task."""
    parents: tuple[str, ...] = ()
    """The names of the branches that contain the task, starting with the outermost one."""
    state: str = ""
    """`running`, `backing off`, `waiting`, `starting`, `stopping`, `stopped`, `returned` or
    `crashed`.
    """
    restarts: int = 0
    """How often the task has been restarted since its branch started."""
    is_failing: bool = False
    """Whether the task is a chore that keeps crashing."""
    last_error: str = ""
    """The exception of the latest crash, or only its type if the user may not see more."""

    @property
    def path(self) -> str:
        """The names of the branches and of the task, separated by slashes."""
        return "/".join((*self.parents, self.name))


@frozen(kw_only=True)
class TaskList:
    """The tasks of a server. Each branch is followed by its contents."""

    tasks: tuple[TaskState, ...] = ()

    def failing_to_table(self) -> dict[str, str]:
        """Return the failing chores as a part of the runtime statistics or the settings."""
        failing = tuple(task for task in self.tasks if task.is_failing)
        return {_FAILING_KEY: encode_body(TaskList(tasks=failing)).decode()} if failing else {}


def failing_chores_in(table: Mapping[str, str]) -> tuple[TaskState, ...]:
    """Read the failing chores from a broker's runtime statistics or a name server's settings."""
    try:
        return decode_body(TaskList, table[_FAILING_KEY].encode()).tasks
    except KeyError, MalformedBody:
        return ()
