"""Supervised actors and tasks, the building blocks of a server process.

- `actors` provides mailboxes and addresses.
- `tasks` provides supervised work that has no mailbox.
- `signals` lets tasks subscribe to changes.
- `supervision` provides the trees that start, restart and stop actors and tasks.
- `chores` provides the branches whose tasks (`chore_tasks`) restart alone, after a pause.
- `processes` provides the top of the tree in a server's process.
"""

from dledger_py.actors.actors import Actor, ActorDown, Inbox, Ref
from dledger_py.actors.chore_tasks import ChoreTask, FunctionTask
from dledger_py.actors.chores import Chore, chore_branch
from dledger_py.actors.crash_series import CrashSeries
from dledger_py.actors.incarnation import (
    Child,
    FailStop,
    Restart,
    TreeNode,
    fail_stop_in,
    first_cause,
)
from dledger_py.actors.signals import Signal
from dledger_py.actors.supervision import (
    ChildSet,
    DynamicSupervisor,
    RestartsExhausted,
    Supervisor,
    SupervisorStatistics,
)
from dledger_py.actors.tasks import SharedNursery, SupervisedTask

__all__ = [
    "Actor",
    "ActorDown",
    "Child",
    "ChildSet",
    "Chore",
    "ChoreTask",
    "CrashSeries",
    "DynamicSupervisor",
    "FailStop",
    "FunctionTask",
    "Inbox",
    "Ref",
    "Restart",
    "RestartsExhausted",
    "SharedNursery",
    "Signal",
    "SupervisedTask",
    "Supervisor",
    "SupervisorStatistics",
    "TreeNode",
    "chore_branch",
    "fail_stop_in",
    "first_cause",
]
