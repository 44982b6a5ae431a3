"""The top of the tree in a server's process. A broker replaces its members in `broker.node`.

    process
    ├─ helpers   chores that serve the whole process, such as the metrics endpoint
    └─ server    a core and its chores, which a crash of the core replaces with a new object

Invariant: If the server has to be replaced too often, the process exits with a `FailStop`.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, Never

import trio
from attrs import frozen

from dledger_py.actors.actors import Inbox
from dledger_py.actors.chores import Chore, chore_branch
from dledger_py.actors.incarnation import Child, FailStop, TreeNode, first_cause
from dledger_py.actors.supervision import RestartsExhausted, Supervisor

REPLACEMENTS_MAX: Final = 5
REPLACEMENT_PERIOD_S: Final = 600.0
"""A core that crashes more often has a lasting fault, which the process's manager should see."""


def process_supervisor(helpers: Sequence[Chore[Any]], *servers: Child[Never]) -> Supervisor:
    """Return the outermost supervisor of a process. Run it with `serve_process`."""
    return Supervisor(
        "process",
        [chore_branch("helpers", helpers), *servers],
        max_restarts=REPLACEMENTS_MAX,
        period_s=REPLACEMENT_PERIOD_S,
    )


async def serve_process(
    supervisor: Supervisor, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Run a process's tree until cancelled. **Raises** FailStop if the tree gives up."""
    try:
        await supervisor.serve(task_status=task_status)
    except RestartsExhausted as error:
        raise FailStop(
            f"the server crashed more than {REPLACEMENTS_MAX} times in "
            f"{REPLACEMENT_PERIOD_S / 60:g} minutes, most recently with {_cause_of(error)!r}; "
            "see actor.crashed in its log"
        ) from error


@frozen
class Core:
    """Runs a server's supervisor, which restarts nothing, as a child of another supervisor."""

    _supervisor: Supervisor

    async def run(self, inbox: Inbox[Never]) -> None:
        with raising_cause():
            await self._supervisor.run(inbox)

    def tree(self) -> TreeNode:
        return self._supervisor.tree()


@contextmanager
def raising_cause() -> Iterator[None]:
    """Replace `RestartsExhausted` with the child's exception, which tells an operator more."""
    try:
        yield
    except RestartsExhausted as error:
        cause = _cause_of(error)
    else:
        return
    raise cause


def _cause_of(error: RestartsExhausted) -> BaseException:
    return first_cause(error.__cause__ or error)
