"""One child of a supervisor: its specification, and the slot in which its incarnations run.

An incarnation is one run of the child's actor, from its start until it exits.

Invariants:
- Every incarnation runs in its own shielded cancel scope. Cancelling a tree from outside therefore
  reaches only the supervisor, which stops the children in order.
- A stop is first attempted gracefully: the mailbox is closed, and the actor drains it and returns.
  After `grace_s`, the actor's scope is cancelled.
- A crash is logged here, once, with its traceback. `supervision` decides how to react to it.
"""

import enum
import math
from collections.abc import Callable
from typing import Any, Protocol, runtime_checkable

import structlog
import trio
from attrs import define, field, frozen

from dledger_py.actors.actors import MAILBOX_LENGTH_MAX, Actor, Mailbox, Ref

log = structlog.get_logger()

GRACE_PERIOD_S = 5.0
"""The default grace period.

It is long enough for a final batch and its fdatasync on a busy disk, and short enough that an
operator does not resort to SIGKILL (init systems wait tens of seconds).
"""

EXIT_FAIL_STOP = 70
"""The exit code after a `FailStop`.

The value is EX_SOFTWARE from sysexits.h, and is not used by Python or by shells.
"""


class FailStop(Exception):
    """A fatal error, raised when this process cannot continue without breaking a guarantee.

    Supervisors never restart a child that raises this error. They propagate the error to the top of
    the supervision tree. The message is shown to an operator on one line, so it should name the
    file or command and describe the problem.
    """

    exit_code = EXIT_FAIL_STOP
    is_recoverable = False
    """Whether the process can continue by starting a new supervision tree."""


def fail_stop_in(error: BaseException) -> FailStop | None:
    """Return the first `FailStop` in `error`, which may be an exception group of any depth."""
    if isinstance(error, FailStop):
        return error
    if isinstance(error, BaseExceptionGroup):
        for part in error.exceptions:
            if (fail_stop := fail_stop_in(part)) is not None:
                return fail_stop
    return None


def first_cause(error: BaseException) -> BaseException:
    """Return the first exception in `error` that is not an exception group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


class Restart(enum.Enum):
    """The policy for restarting a child that exited without being asked to."""

    ALWAYS = "always"
    NEVER = "never"


@define(eq=False)
class Child[M]:
    """The specification from which a supervisor creates an actor for each incarnation.

    `ref` is valid immediately and across restarts. `make` runs in the incarnation's task, so an
    exception in it counts as a crash. For nested supervisors, create the grandchildren's `Child`
    objects once, outside `make`, so that their refs also survive restarts. `grace_s` is the time
    between the stop request and cancellation. It does not apply to a supervisor, whose children
    have their own grace periods.
    """

    name: str
    make: Callable[[], Actor[M]]
    restart: Restart = field(default=Restart.ALWAYS, kw_only=True)
    mailbox: int = field(default=MAILBOX_LENGTH_MAX, kw_only=True)
    grace_s: float = field(default=GRACE_PERIOD_S, kw_only=True)
    _mailbox: Mailbox[M] = field(init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._mailbox = Mailbox(self.name, self.mailbox)

    @property
    def ref(self) -> Ref[M]:
        return Ref(self._mailbox)


class State(enum.Enum):
    """The state of a child."""

    WAITING = "waiting"
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    RETURNED = "returned"
    CRASHED = "crashed"
    BACKING_OFF = "backing off"
    STOPPED = "stopped"


ALIVE_STATES = frozenset({State.STARTING, State.RUNNING, State.STOPPING})


@frozen(kw_only=True)
class TreeNode:
    """The state of one child, for metrics and tests.

    `statistics` is the actor's own statistics record, if it has one.
    """

    name: str
    state: State
    incarnations: int
    mailbox_length: int
    mailbox_length_max: int
    messages_taken: int
    last_error: str | None
    """The cause of the latest crash, even if the child has been restarted since."""
    statistics: object | None
    children: tuple[TreeNode, ...]
    is_failing: bool = False
    """Whether the child keeps crashing (see `crash_series`)."""


@runtime_checkable
class Parent(Protocol):
    """An actor that has children.

    A parent has no grace period of its own, and waits until all its children have stopped. A
    child's failure is not logged again when the parent propagates it.
    """

    def tree(self) -> TreeNode: ...


@define(eq=False)
class Slot:
    """The runtime state of one child under its supervisor. It runs at most one incarnation."""

    child: Child[Any]
    supervisor: str
    on_end: Callable[[Slot], None]
    state: State = field(default=State.WAITING, init=False)
    incarnations: int = field(default=0, init=False)
    error: BaseException | None = field(default=None, init=False)
    last_error: str | None = field(default=None, init=False)
    stop_requested: bool = field(default=False, init=False)
    actor: Actor[Any] | None = field(default=None, init=False)
    _scope: trio.CancelScope = field(factory=trio.CancelScope, init=False)
    _started: trio.Event = field(factory=trio.Event, init=False)
    _exited: trio.Event = field(factory=trio.Event, init=False)

    def spawn(self, nursery: trio.Nursery) -> None:
        """Start an incarnation without waiting for it."""
        assert self.state not in ALIVE_STATES, f"{self.child.name!r} is {self.state.value}"
        self.state = State.STARTING
        self.incarnations += 1
        self.error = None
        self._scope, self._started, self._exited = (
            trio.CancelScope(shield=True),
            trio.Event(),
            trio.Event(),
        )
        nursery.start_soon(
            self._run, name=f"{self.supervisor}/{self.child.name}#{self.incarnations}"
        )

    async def start(self, nursery: trio.Nursery) -> None:
        """Start an incarnation and wait until it is ready or has exited. `state` shows which."""
        self.spawn(nursery)
        await self._started.wait()

    async def stop(self) -> None:
        """Request a stop, and cancel the incarnation after its grace period.

        If this call is cancelled, the incarnation continues to stop.
        """
        if self.state not in ALIVE_STATES:
            return
        self.state = State.STOPPING
        self.child._mailbox.close()
        grace_s = math.inf if isinstance(self.actor, Parent) else self.child.grace_s
        with trio.move_on_after(grace_s):
            await self._exited.wait()
        if not self._exited.is_set():
            log.warning(
                "actor.overstayed",
                actor=self.child.name,
                supervisor=self.supervisor,
                grace_s=grace_s,
            )
            self._scope.cancel()
            await self._exited.wait()

    def cancel(self) -> None:
        """Cancel the incarnation. It may keep running until its nursery has closed."""
        if self.state in ALIVE_STATES:
            self.state = State.STOPPING
            self.child._mailbox.close()
            self._scope.cancel()

    def node(self) -> TreeNode:
        actor, mailbox = self.actor, self.child._mailbox
        statistics = getattr(actor, "statistics", None)
        return TreeNode(
            name=self.child.name,
            state=self.state,
            incarnations=self.incarnations,
            mailbox_length=len(mailbox),
            mailbox_length_max=mailbox.length_max,
            messages_taken=mailbox.received_total,
            last_error=self.last_error,
            statistics=statistics() if statistics is not None else None,
            children=actor.tree().children if isinstance(actor, Parent) else (),
        )

    async def _run(self) -> None:
        inbox = self.child._mailbox.open(self._set_running)
        if self.state is State.STOPPING:  # The child was stopped before its task ran.
            self.child._mailbox.close()
        error: BaseException | None = None
        try:
            with self._scope:
                self.actor = self.child.make()
                await self.actor.run(inbox)
        except BaseException as caught_error:
            # `on_end` propagates errors that are not an Exception.
            error = caught_error
        self._end(error)

    def _set_running(self) -> None:
        if self.state is State.STARTING:
            self.state = State.RUNNING
        self._started.set()

    def _end(self, error: BaseException | None) -> None:
        self.stop_requested = self.state is State.STOPPING
        self.error = error
        if error is not None:
            self.state = State.CRASHED
            self.last_error = repr(first_cause(error))
            self._log_crash(error)
        else:
            self.state = State.STOPPED if self.stop_requested else State.RETURNED
        self.child._mailbox.end(closed=self.stop_requested)
        self.actor = None
        self._started.set()
        self._exited.set()
        self.on_end(self)

    def _log_crash(self, error: BaseException) -> None:
        context = {
            "actor": self.child.name,
            "supervisor": self.supervisor,
            "incarnation": self.incarnations,
        }
        stop = fail_stop_in(error)
        if stop is None:
            log.error("actor.crashed", **context, exc_info=error)
        elif not isinstance(self.actor, Parent):
            # Supervisors are skipped, because they only propagate errors that have been logged. If
            # the FailStop is part of an exception group, log the whole group.
            is_single_error = isinstance(error, FailStop)
            (log.warning if stop.is_recoverable else log.error)(
                "actor.stopped_its_tree" if stop.is_recoverable else "actor.stopped_the_process",
                **context,
                reason=str(stop),
                exc_info=None if is_single_error else error,
            )
