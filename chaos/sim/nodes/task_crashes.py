"""Raises exceptions in the children of a member's supervision tree, as a bug would.

The children are found in the tree, so a new one is covered without a change here. The product has
no hook for this: the exception appears at the `await` at which a task waits, or in the code of a
chore that another task has called back.
"""

import inspect
from collections.abc import Iterator
from random import Random
from types import FrameType
from typing import Any, Final

import trio
from trio.lowlevel import Task

from chaos.sim.nodes.scheduling import child_tasks, raise_in
from dledger_py.actors import Chore, ChoreTask, Signal, TreeNode
from dledger_py.actors.incarnation import State
from dledger_py.broker.app import Broker

CALLBACK_WAIT_S: Final = 1.0
"""How long to wait for a callback. Many chores have none, or are rarely called."""

REPEAT_INTERVAL_S: Final = 0.15
POLL_INTERVAL_S: Final = 0.005
ATTEMPTS_MAX: Final = 200


class InjectedCrash(Exception):
    """The exception of an imaginary bug."""


def is_injected(error: object) -> bool:
    """Check whether an error is nothing but an `InjectedCrash` or its consequence."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_injected, error.exceptions))
    return isinstance(error, InjectedCrash) or (
        isinstance(error, BaseException) and is_injected(error.__cause__)
    )


def children_of(broker: Broker) -> dict[str, TreeNode]:
    """Return all children in a member's tree by name, including the branches."""

    def below(node: TreeNode) -> Iterator[TreeNode]:
        for child in node.children:
            yield child
            yield from below(child)

    return {node.name: node for node in below(broker.supervisor.tree())}


def chores_of(broker: Broker) -> dict[str, Chore[Any]]:
    """Return the chores in a member's tree by name."""
    names = children_of(broker)
    chores = (part for part in vars(broker.parts).values() if isinstance(part, Chore))
    return {chore.name: chore for chore in chores if chore.name in names}


async def crash_task(broker: Broker, name: str, random: Random) -> bool:
    """Raise an exception in a child, and return False if that is not running.

    In a chore, the exception appears in any of its tasks. In the core it appears in the outermost
    task, because the inner ones serve requests, whose exceptions only fail that request.
    """
    for _ in range(ATTEMPTS_MAX):  # A task cannot be interrupted while it waits for a thread.
        if (outermost := _task_of(broker, name)) is None:
            return False
        tasks = list(_working_tasks(outermost)) if name in chores_of(broker) else []
        if raise_in(random.choice(tasks or [outermost]), InjectedCrash(name)):
            return True
        await trio.sleep(POLL_INTERVAL_S)
    return False


async def crash_callback(chore: Chore[Any], wait_s: float = CALLBACK_WAIT_S) -> bool:
    """Raise an exception in a chore's code when a signal or the ledger next calls it.

    Return False if there is no such call in time. This does not rely on `ChoreTask.guarded`, so it
    also finds the callbacks that lack it.
    """
    task, has_crashed = chore.current, trio.Event()
    if "__getattribute__" in vars(original := type(task)):
        return False  # Another fault is waiting for the same callback.

    def get_attribute(self: ChoreTask, name: str) -> object:
        frame = inspect.currentframe()
        assert frame is not None
        if not has_crashed.is_set() and _is_callback_of(self, frame.f_back):
            has_crashed.set()
            raise InjectedCrash(chore.name)
        return object.__getattribute__(self, name)

    namespace = {"__slots__": (), "__getattribute__": get_attribute}
    task.__class__ = type(original.__name__, (original,), namespace)
    try:
        with trio.move_on_after(wait_s):
            await has_crashed.wait()
    finally:
        task.__class__ = original
    return has_crashed.is_set()


async def keep_crashing(
    broker: Broker, name: str, random: Random, for_s: float, *, in_callbacks: bool = False
) -> None:
    """Crash a chore once, and then each of its successors that starts within `for_s`."""
    until_s, chore = trio.current_time() + for_s, chores_of(broker)[name]
    while True:
        if not (in_callbacks and await crash_callback(chore)):
            await crash_task(broker, name, random)
        await trio.sleep(REPEAT_INTERVAL_S)
        if trio.current_time() >= until_s:
            return


def _is_callback_of(task: ChoreTask, frame: FrameType | None) -> bool:
    """Check whether a frame is in the task's own code, and a signal or the ledger has called it."""
    if frame is None or frame.f_locals.get("self") is not task or _is_in(frame, "actors"):
        return False
    while (frame := frame.f_back) is not None:
        caller = frame.f_locals.get("self")
        if _is_in(frame, "remoting") or (isinstance(caller, ChoreTask) and caller is not task):
            return False  # The exception would belong to a request, or to another chore.
        if isinstance(caller, Signal) or _is_in(frame, "ledger"):
            return True
    return False


def _is_in(frame: FrameType, package: str) -> bool:
    return bool(frame.f_globals["__name__"].startswith(f"dledger_py.{package}."))


def _task_of(broker: Broker, name: str) -> Task | None:
    node = children_of(broker).get(name)
    if node is None or node.state is not State.RUNNING:
        return None
    tasks = list(broker.supervisor._nursery.child_tasks)
    while tasks:
        if (task := tasks.pop()).name.endswith(f"/{name}#{node.incarnations}"):
            return task
        tasks += child_tasks(task)
    return None


def _working_tasks(parent: Task) -> Iterator[Task]:
    """Yield a chore's tasks, but not those of its inbox or of its connections to other servers."""
    for task in child_tasks(parent):
        if not task.name.startswith(("dledger_py.actors.actors.", "connection to ")):
            yield task
            yield from _working_tasks(task)
