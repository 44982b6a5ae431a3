"""Runs one call of an async handler, and cancels it as code for its event loop expects.

A cancel scope cancels every `await` in its block, as in Trio. Code for asyncio expects a single
cancellation, and then awaits its clean-up, such as a rollback. `Task.cancel` provides that, but it
ignores AnyIO's shields, on which `anyio.to_thread.run_sync` relies. Under asyncio, a scope
therefore chooses the moment, and the call's task turns its request into one ordinary cancellation.

Invariants:

* A call has its own context variables and its own task, so nothing that the application does to
  the current task affects the worker or another call.
* Whether the worker has cancelled a call never depends on what the call raises or returns.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

import anyio
import anyio.lowlevel

from dledger_py.library_checks import check_internals
from dledger_py.worker.abandoned import Checks, abandoned_threads
from dledger_py.worker.outcomes import check_returned

CLEAN_UP_S: Final = 3.0
"""The time after which a handler's clean-up is cancelled too.

Together with the default drain, this fits into the 30 s that Kubernetes allows for a stop.
"""


class AsyncCall:
    """One call, which ends at its time limit or when the task that runs it is cancelled."""

    def __init__(self, function: Callable[[], Awaitable[object]], timeout_s: float | None) -> None:
        self.error: BaseException | None = None
        """What the function raised, other than the worker's cancellation."""
        self.raised: BaseException | None = None
        """What the function raised, which may be that cancellation."""
        self.threads: Checks = set()
        """The threads that the function has stopped waiting for."""
        self._function = function
        self._timeout_s = timeout_s
        self._scope = anyio.CancelScope()
        self._clean_up = anyio.CancelScope()

    @property
    def is_timed_out(self) -> bool:
        """Whether the time limit has cancelled the call, once `run` has returned."""
        return self._scope.cancel_called

    async def run(self) -> None:
        """Wait until the call has ended. If this task is cancelled, always raise that."""
        if anyio.get_cancelled_exc_class() is asyncio.CancelledError:
            await self._run_in_task()
        else:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._call)
            await anyio.lowlevel.checkpoint_if_cancelled()  # The call may have swallowed it.

    async def _run_in_task(self) -> None:
        task = _Task(self._call(), self._scope, self._clean_up)
        try:
            await task.wait_done()
        except asyncio.CancelledError:
            self._scope.cancel()
            with anyio.CancelScope(shield=True):
                await task.wait_done()
            raise
        try:
            task.result()
        except asyncio.CancelledError as error:  # It was cancelled before or after `_call`.
            self.error = self.error or error

    async def _call(self) -> None:
        abandoned_threads.set(self.threads)
        if self._timeout_s is not None:  # Other calls may have delayed the start of this task.
            self._scope.deadline = anyio.current_time() + self._timeout_s
        try:
            with self._scope, self._clean_up:
                try:
                    check_returned(await self._function())
                except BaseException as raised:
                    self.raised = raised
                    raise
        except (Exception, SystemExit) as error:
            self.error = error
        except asyncio.CancelledError as error:
            if not self._scope.cancel_called:
                self.error = error


class _Task(asyncio.Task[None]):
    """A task that *scope* cancels only once. The inner scope *clean_up* then shields it."""

    __slots__ = ("_clean_up", "_scope")

    def __init__(
        self, call: Coroutine[Any, Any, None], scope: anyio.CancelScope, clean_up: anyio.CancelScope
    ) -> None:
        super().__init__(call)
        self._scope, self._clean_up = scope, clean_up

    def wait_done(self) -> Awaitable[None]:
        """Wait without passing a cancellation on to this task. `asyncio.wait` is slower."""
        done = self.get_loop().create_future()
        self.add_done_callback(lambda _: None if done.cancelled() else done.set_result(None))
        return done

    def cancel(self, msg: object = None) -> bool:
        if _names_scope(msg, self._scope):
            self._clean_up.shield = True
            self._clean_up.deadline = self.get_loop().time() + CLEAN_UP_S
            msg = None  # Before AnyIO 4.16, a task group would mistake the exception for its own.
        return super().cancel(msg)


def _names_scope(message: object, scope: anyio.CancelScope) -> bool:
    """Check whether a cancellation comes from *scope*, which only AnyIO's message reveals."""
    return f"cancel scope {id(scope):x}" in str(message)


async def check_anyio() -> None:
    """Warn if, under asyncio, a call's task cannot recognise the cancellation of its scope."""
    if anyio.get_cancelled_exc_class() is not asyncio.CancelledError:
        return
    message = ""
    with anyio.CancelScope(shield=True) as scope:
        scope.cancel()
        try:
            await anyio.sleep_forever()
        except asyncio.CancelledError as error:
            message = str(error)
            raise

    def probe() -> None:
        if not _names_scope(message, scope):
            raise LookupError(f"the cancellation {message!r} does not name its scope")

    check_internals("AnyIO", probe, otherwise="a cancelled handler cannot await its clean-up")
