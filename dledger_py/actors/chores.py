"""Chores, which are tasks that a server can do without for a while, and their supervisor.

Invariants:
- A chore's crash affects no other task, unless it raises `FailStop`.
- A chore that has crashed is replaced by a new object, which starts after a pause. The pause
  doubles with each crash, and the supervisor never gives up.

See also: `crash_series` has the pauses, and says when a chore counts as failing.
"""

from collections.abc import Callable, Sequence
from typing import Any, Never

import structlog
import trio
from attrs import define, evolve, field

from dledger_py.actors.actors import Inbox
from dledger_py.actors.chore_tasks import ChoreTask
from dledger_py.actors.crash_series import CrashSeries
from dledger_py.actors.incarnation import Child, Slot, State, TreeNode
from dledger_py.actors.supervision import BaseSupervisor

log = structlog.get_logger()


class Chore[TaskT: ChoreTask]:
    """The place of one chore in a tree. Code that calls the task holds this, and uses `current`."""

    def __init__(self, name: str, make: Callable[[], TaskT]) -> None:
        self.name = name
        self._make = make
        self._crashes = CrashSeries()
        self.current = self._new_task()
        """The task that is running, or that will run next."""

    @property
    def is_failing(self) -> bool:
        return self._crashes.is_failing

    def call[ResultT](self, function: Callable[[TaskT], ResultT], default: ResultT) -> ResultT:
        """Call the task on behalf of the core, for which an exception would be fatal.

        An exception crashes the chore instead, and `default` is returned.
        """
        task, results = self.current, [default]
        task.guarded(lambda: results.append(function(task)))()
        return results[-1]

    def replace_crashed(self) -> float:
        """Replace the task with a new one, and return the pause before that may start."""
        self._crashes.record_crash()
        self.current = self._new_task()
        return self._crashes.pause_s

    def _new_task(self) -> TaskT:
        task = self._make()
        task.subscribe()
        return task


@define(eq=False, repr=False)
class ChoreSupervisor(BaseSupervisor):
    """Runs chores, and restarts each of them alone. It can run only once."""

    _chores: Sequence[Chore[Any]]
    _on_crash: Callable[[], None] = lambda: None
    """Called after a crash, when `Chore.is_failing` is up to date."""
    _crashed: dict[str, trio.Event] = field(factory=dict, init=False)

    def __attrs_post_init__(self) -> None:
        for chore in self._chores:
            self._slots[chore.name] = Slot(_child_for(chore), self.name, self._on_end)
            self._crashed[chore.name] = trio.Event()

    async def _supervise(self, inbox: Inbox[Never]) -> None:
        async with trio.open_nursery() as nursery:
            for chore in self._chores:
                await self._slots[chore.name].start(self._nursery)
                nursery.start_soon(self._restart_after_crashes, chore)
            inbox.ready()
            await trio.sleep_forever()

    def _on_end(self, slot: Slot) -> None:
        if not (self._is_fatal(slot) or self._stopping):
            self._crashed[slot.child.name].set()

    async def _restart_after_crashes(self, chore: Chore[Any]) -> None:
        slot = self._slots[chore.name]
        while True:
            await self._crashed[chore.name].wait()
            self._crashed[chore.name] = trio.Event()
            pause_s = chore.replace_crashed()
            slot.state = State.BACKING_OFF
            self._restarts += 1
            log.info("actor.backing_off", supervisor=self.name, actor=chore.name, pause_s=pause_s)
            self._on_crash()
            await trio.sleep(pause_s)
            slot.spawn(self._nursery)

    def tree(self) -> TreeNode:
        node = super().tree()
        children = (
            evolve(child, is_failing=chore.is_failing)
            for child, chore in zip(node.children, self._chores, strict=True)
        )
        return evolve(node, children=tuple(children))


def chore_branch(
    name: str, children: Sequence[Chore[Any]], on_crash: Callable[[], None] = lambda: None
) -> Child[Never]:
    """Return a branch of a tree that consists of chores. Its parent must not restart it."""
    return Child(name, lambda: ChoreSupervisor(name, children, on_crash))


def _child_for(chore: Chore[Any]) -> Child[Never]:
    return Child(chore.name, lambda: chore.current)
