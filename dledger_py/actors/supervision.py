"""Supervisors, which start children in order, restart crashed ones, and stop them in reverse order.

Invariants:
- Each child starts only after the previous one is ready. This has to be enforced, because Trio
  starts tasks in random order.
- A crash during startup is treated like any other crash: the child is restarted, and the
  restart counts towards the limit.
- After more than `max_restarts` restarts in `period_s` seconds, the supervisor stops its children
  and raises `RestartsExhausted` to its own supervisor. The limits of nested supervisors multiply,
  so deep trees need small limits.
- Restarts are immediate. Work that may pause after a crash is a chore (see `chores`).
- A child that raises `FailStop` is never restarted, even if the error is inside an exception group.
  Its siblings are cancelled immediately, because draining them would hit the same failure. Each
  supervisor then unwraps and re-raises the error, up to the top of the tree.

A supervisor is itself an actor, so trees can be nested. `serve` runs the outermost supervisor, and
cancelling it stops the tree gracefully.

See also: `incarnation` runs the incarnations of one child.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from typing import Any, Never

import structlog
import trio
from attrs import define, field, frozen

from dledger_py.actors.actors import Inbox, Mailbox
from dledger_py.actors.incarnation import (
    Child,
    Restart,
    Slot,
    State,
    TreeNode,
    fail_stop_in,
)

log = structlog.get_logger()

RESTARTS_MAX = 3
"""The number of restarts allowed per period.

This limit tolerates a transient fault, but not a fault that recurs immediately.
"""

PERIOD_S = 60.0


class RestartsExhausted(Exception):
    """A child crashed more often than its supervisor's restart limit allows.

    The parent supervisor treats this like any other crash.
    """

    def __init__(self, supervisor: str, child: str, *, max_restarts: int, period_s: float) -> None:
        reason = "it cannot be restarted alone"
        if max_restarts:
            reason = f"more than {max_restarts} restarts in {period_s:g} s"
        super().__init__(f"supervisor {supervisor!r} gave up on child {child!r}: {reason}")


@frozen(kw_only=True)
class SupervisorStatistics:
    """A supervisor's counters. `restarts` covers only the supervisor's current incarnation."""

    children: int
    running: int
    restarts: int


@define(eq=False, repr=False)
class BaseSupervisor(ABC):
    """The nursery, restart limit and shutdown logic that all kinds of supervisor share."""

    name: str
    max_restarts: int = field(default=RESTARTS_MAX, kw_only=True)
    period_s: float = field(default=PERIOD_S, kw_only=True)
    _restarts: int = field(default=0, init=False)
    _slots: dict[str, Slot] = field(factory=dict, init=False)
    _stopping: bool = field(default=False, init=False)
    _nursery: trio.Nursery = field(init=False)
    _restart_times: deque[float] = field(factory=deque, init=False)
    _fatal: BaseException | None = field(default=None, init=False)
    _exhausted: RestartsExhausted | None = field(default=None, init=False)
    _scope: trio.CancelScope = field(factory=trio.CancelScope, init=False)

    @abstractmethod
    async def _supervise(self, inbox: Inbox[Never]) -> None:
        """Start and restart the children."""

    async def run(self, inbox: Inbox[Never]) -> None:
        """Run `_supervise`, and then stop all children.

        `_supervise` runs until it returns, a stop is requested, or a child fails permanently.
        """
        try:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(inbox.cancel_when_closed, self._scope)
                try:
                    with self._scope:
                        await self._supervise(inbox)
                finally:
                    self._stopping = True
                    try:
                        # If the inbox is open, the whole tree was cancelled from outside, and the
                        # children should still stop gracefully. If the inbox is closed, a graceful
                        # stop is already in progress, and the cancellation aborts that stop.
                        with trio.CancelScope(shield=not inbox.closed):
                            await self._stop_all()
                    finally:
                        self._cancel_all()
                        self._nursery.cancel_scope.cancel()
        finally:
            if self._fatal is not None:
                raise self._fatal
        if self._exhausted is not None:
            raise self._exhausted

    def _is_fatal(self, slot: Slot) -> bool:
        """Check whether `slot` failed with a fatal error, and if so, cancel all children."""
        if slot.error is None:
            return False
        fatal = fail_stop_in(slot.error)
        if fatal is None and isinstance(slot.error, Exception):
            return False
        if self._fatal is None:
            self._fatal = fatal or slot.error
        self._stopping = True
        self._scope.cancel()
        self._cancel_all()
        return True

    def _may_restart(self, slot: Slot) -> bool:
        """Record one restart. If the limit is exceeded, stop supervising and return False."""
        now = trio.current_time()
        while self._restart_times and self._restart_times[0] <= now - self.period_s:
            self._restart_times.popleft()
        if len(self._restart_times) >= self.max_restarts:
            self._exhausted = RestartsExhausted(
                self.name, slot.child.name, max_restarts=self.max_restarts, period_s=self.period_s
            )
            self._exhausted.__cause__ = slot.error
            self._stopping = True
            self._scope.cancel()
            return False
        self._restart_times.append(now)
        self._restarts += 1
        return True

    def statistics(self) -> SupervisorStatistics:
        running = sum(slot.state is State.RUNNING for slot in self._slots.values())
        return SupervisorStatistics(
            children=len(self._slots), running=running, restarts=self._restarts
        )

    def tree(self) -> TreeNode:
        """Return the current state of this supervisor and all its descendants."""
        failure = self._fatal or self._exhausted
        return TreeNode(
            name=self.name,
            state=State.STOPPING if self._stopping else State.RUNNING,
            incarnations=1,
            mailbox_length=0,
            mailbox_length_max=0,
            messages_taken=0,
            last_error=None if failure is None else repr(failure),
            statistics=self.statistics(),
            children=tuple(slot.node() for slot in self._slots.values()),
        )

    async def _stop_all(self) -> None:
        for slot in reversed(list(self._slots.values())):
            await slot.stop()

    def _cancel_all(self) -> None:
        for slot in self._slots.values():
            slot.cancel()


@define(eq=False, repr=False)
class Supervisor(BaseSupervisor):
    """Supervises a fixed list of children, given in dependency order, and restarts each alone.

    With `max_restarts=0` the children live and die together, which suits those that share state.
    """

    _children: Sequence[Child[Any]]
    _pending_starts: set[Slot] = field(factory=set, init=False)
    _exited_slots: deque[Slot] = field(factory=deque, init=False)
    _child_exited: trio.Event = field(factory=trio.Event, init=False)

    def __attrs_post_init__(self) -> None:
        for child in self._children:
            if child.name in self._slots:
                raise ValueError(f"supervisor {self.name!r} has two children named {child.name!r}")
            self._slots[child.name] = Slot(child, self.name, self._on_end)

    async def serve(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run as the outermost supervisor, and report `started` once every child is ready.

        Cancelling this task stops the tree in reverse order, within the children's grace periods.

        **Raises** `FailStop` if a child raises it, and `RestartsExhausted` if a child crashes too
        often.
        """
        started = False

        def report_ready() -> None:
            nonlocal started
            if not started:
                started = True
                task_status.started()

        mailbox = Mailbox[Never](self.name, 1)
        try:
            await self.run(mailbox.open(report_ready))
        finally:
            mailbox.end(closed=True)

    async def _supervise(self, inbox: Inbox[Never]) -> None:
        """Handle children that have exited, and start the pending children in order."""
        self._pending_starts = set(self._slots.values())
        while True:
            if self._exited_slots:
                await self._handle_exit(self._exited_slots.popleft())
                continue
            next_slot = next(
                (slot for slot in self._slots.values() if slot in self._pending_starts),
                None,
            )
            if next_slot is not None:
                await trio.lowlevel.checkpoint_if_cancelled()  # A child may have failed fatally.
                self._pending_starts.discard(next_slot)
                await next_slot.start(self._nursery)
                continue
            inbox.ready()
            self._child_exited = trio.Event()
            await self._child_exited.wait()

    def _on_end(self, slot: Slot) -> None:
        if self._is_fatal(slot) or self._stopping or slot.stop_requested:
            return
        self._exited_slots.append(slot)
        self._child_exited.set()

    async def _handle_exit(self, exited_slot: Slot) -> None:
        if exited_slot.child.restart is Restart.NEVER:
            return
        if not self._may_restart(exited_slot):
            await trio.sleep_forever()  # The enclosing scope has been cancelled.
        log.info("actor.restarted", supervisor=self.name, actor=exited_slot.child.name)
        self._pending_starts.add(exited_slot)


@define(eq=False)
class ChildSet:
    """The children that a `DynamicSupervisor` should run. The set survives its restarts."""

    by_name: dict[str, Child[Any]] = field(factory=dict, init=False)
    changed: trio.Event = field(factory=trio.Event, init=False)

    def add(self, child: Child[Any]) -> None:
        """Add a child, in place of any that has the same name."""
        self.by_name[child.name] = child
        self.changed.set()

    def remove(self, name: str) -> None:
        del self.by_name[name]
        self.changed.set()


@define(eq=False, repr=False)
class DynamicSupervisor(BaseSupervisor):
    """Follows a set of children that changes at runtime, and restarts each independently."""

    _children: ChildSet

    async def _supervise(self, inbox: Inbox[Never]) -> None:
        inbox.ready()
        while True:
            self._children.changed = trio.Event()
            wanted = dict(self._children.by_name)
            for name, slot in list(self._slots.items()):
                if wanted.get(name) is not slot.child:
                    await slot.stop()
                    del self._slots[name]
            for name, child in wanted.items():
                if name not in self._slots:
                    self._slots[name] = Slot(child, self.name, self._on_end)
                    await self._slots[name].start(self._nursery)
            await self._children.changed.wait()

    def _on_end(self, slot: Slot) -> None:
        if self._is_fatal(slot) or self._stopping or slot.stop_requested:
            return
        if slot.child.restart is Restart.ALWAYS and self._may_restart(slot):
            log.info("actor.restarted", supervisor=self.name, actor=slot.child.name)
            slot.spawn(self._nursery)
