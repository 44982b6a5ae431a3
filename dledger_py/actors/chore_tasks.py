"""The tasks that run as chores. Their callbacks' exceptions count as their own crashes."""

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Never

import trio
from attrs import define, field

from dledger_py.actors.actors import Inbox
from dledger_py.actors.incarnation import FailStop
from dledger_py.actors.signals import Signal
from dledger_py.actors.tasks import SupervisedTask


@define(eq=False)
class ChoreTask(SupervisedTask):
    """A task that runs once. It keeps only state that a successor can derive or do without."""

    _subscriptions: ExitStack = field(factory=ExitStack, init=False, repr=False)
    _crash: Exception | None = field(default=None, init=False, repr=False)
    _crashed: trio.Event = field(factory=trio.Event, init=False, repr=False)

    def subscribe(self) -> None:
        """Call `listen` for the signals that the task needs. `Chore` calls this for a new task."""

    def listen[*Ts](self, signal: Signal[*Ts], callback: Callable[[*Ts], None]) -> None:
        """Call `callback` for each of the signal's changes, until the task exits."""
        subscriber = self.guarded(callback)
        signal.subscribe(subscriber)
        self._subscriptions.callback(signal.unsubscribe, subscriber)

    def guarded[*Ts](self, callback: Callable[[*Ts], None]) -> Callable[[*Ts], None]:
        """Wrap a callback that another task will call, so that its exception crashes this task.

        After a crash, the wrapper does nothing, because the task's state may be inconsistent.
        """

        def call(*arguments: *Ts) -> None:
            if self._crash is not None:
                return
            try:
                callback(*arguments)
            except FailStop:
                raise
            except Exception as error:
                self.crash(error)

        return call

    def crash(self, error: Exception) -> None:
        """Make `run` raise `error`."""
        self._crash = self._crash or error
        self._crashed.set()

    async def run(self, inbox: Inbox[Never]) -> None:
        """Run the task. The supervisor calls this method."""
        try:
            async with trio.open_nursery() as nursery:
                if self._crash is None:  # A callback may have crashed before the start.
                    nursery.start_soon(self.work)
                nursery.start_soon(inbox.cancel_when_closed, nursery.cancel_scope)
                inbox.ready()
                await self._crashed.wait()
                nursery.cancel_scope.cancel()
        except Exception as error:
            self.crash(error)
            raise
        finally:
            self._subscriptions.close()
        if self._crash is not None:
            raise self._crash


@define(eq=False)
class FunctionTask(ChoreTask):
    """A task that calls an async function, whose local variables are all the state that it has."""

    _function: Callable[[], Awaitable[None]]

    async def work(self) -> None:
        await self._function()
