"""Supervised actors and tasks, the building blocks of a server process.

- `actors` provides mailboxes and addresses.
- `tasks` provides supervised work that has no mailbox.
- `supervision` provides the trees that start, restart and stop actors and tasks.
"""

from dledger_py.actors.actors import Actor, ActorDown, Inbox, Ref
from dledger_py.actors.incarnation import Child, FailStop, Restart, TreeNode, fail_stop_in
from dledger_py.actors.supervision import (
    ChildSet,
    DynamicSupervisor,
    RestartsExhausted,
    Strategy,
    Supervisor,
    SupervisorStatistics,
)
from dledger_py.actors.tasks import SharedNursery, SupervisedTask

__all__ = [
    "Actor",
    "ActorDown",
    "Child",
    "ChildSet",
    "DynamicSupervisor",
    "FailStop",
    "Inbox",
    "Ref",
    "Restart",
    "RestartsExhausted",
    "SharedNursery",
    "Strategy",
    "SupervisedTask",
    "Supervisor",
    "SupervisorStatistics",
    "TreeNode",
    "fail_stop_in",
]
