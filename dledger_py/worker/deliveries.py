"""Decodes messages, calls one handler, and reports the outcome.

Invariants:

* A message is acknowledged only after its handler has returned without having been cancelled.
* A handler's own `nack` or `reject` is treated like raising `Retry` or `Reject` for that message.
* A message whose handler is cancelled is returned to the broker without counting an attempt.
* Unless it has succeeded, a call keeps its messages and its slot until its threads have returned or
  their process has ended. It therefore never runs beside its retry or the next message of its key.
* A message that has used up its attempts by killing its consumers is rejected without a call.
* The frames of a failed call, with their local variables, are freed before its slot is used again.
"""

import inspect
import logging
import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from time import perf_counter
from typing import Any, Final

import anyio

from dledger_py.client import Message
from dledger_py.client.failures import Failure, FailureReport, drop_tracebacks
from dledger_py.client.left_messages import PoppedMessage, fail_left_message, leave_message
from dledger_py.client.logs import escaping_logger
from dledger_py.client.messages import as_reason
from dledger_py.client.worker_consumer import (
    WorkerConsumer,
    acknowledge_unsettled,
    is_ordered,
    postpone,
    postpone_on_request,
    report_failure,
    was_acknowledged,
)
from dledger_py.worker.calls import Caller
from dledger_py.worker.cancellation import CLEAN_UP_S, AsyncCall
from dledger_py.worker.handlers import Handler
from dledger_py.worker.host import EXIT_WAIT_S, Host, LeftCall
from dledger_py.worker.interceptors import fatal_reason
from dledger_py.worker.outcomes import (
    Postpone,
    Reject,
    Retry,
    TimeLimitExceeded,
    UnknownTask,
    check_returned,
    describe,
    is_requested_retry,
    unwrap_outcome,
)
from dledger_py.worker.statistics import Counters
from dledger_py.worker.tracking import CallScope, new_scope, record_in_span

logger = escaping_logger(__name__)

THREAD_CHECK_INTERVAL_S: Final = 0.05
"""How often a call looks whether its threads have ended. They do not know the event loop."""

LOG_WAIT_S: Final = 1.0
"""How long a failed call keeps its slot while its log entry waits for the broker's decision."""


class HandlerRunner:
    """Runs one handler. The caller limits how many deliveries are in progress."""

    def __init__(self, handler: Handler, caller: Caller, host: Host | None) -> None:
        self.handler = handler
        self.counters = Counters(
            name=handler.name,
            topic=handler.topic,
            group=handler.group,
            concurrency=handler.concurrency,
        )
        self._caller = caller
        self._host = host
        self._watchdog = host.watchdog if host else None
        self._signature = handler.signature
        self._decode = handler.signature.decode
        self._undecided: dict[int, CallScope] = {}
        """The scope of each running call's messages, by `id`, until their outcome is reported."""

    async def handle(self, message: Message) -> None:
        """Deliver one message."""
        async with message.ack_on_success():  # Only the first outcome of a delivery takes effect.
            may_be_fatal = message.reconsume_times and self.handler.interceptor is None
            if may_be_fatal and self._reject_if_fatal(message):
                return
            try:
                body = self._decode(message) if self._decode else None
            except Exception as error:
                self._reject_undecodable(message, error)
            else:
                await self._run(body, message, (message,))

    async def handle_batch(self, messages: Sequence[Message]) -> None:
        """Deliver the messages that can be decoded in one call."""
        bodies, decoded = [], []
        for message in messages:
            if message.reconsume_times and self._reject_if_fatal(message):
                continue
            try:
                bodies.append(self._decode(message) if self._decode else None)
                decoded.append(message)
            except Exception as error:
                self._reject_undecodable(message, error)
        if decoded:
            await self._run(bodies, decoded.copy(), decoded)  # The handler may change its list.
        for message in decoded:
            acknowledge_unsettled(message)

    def amend(self, message: Message, report: FailureReport) -> FailureReport:
        """Treat the handler's own `nack` or `reject` like the exception `Retry` or `Reject`."""
        if (scope := self._undecided.pop(id(message), None)) is None:
            return report
        error_type = Reject if report.attempts_max == 0 else Retry
        error = error_type() if report.reason is None else error_type(report.reason)
        if isinstance(error, Retry):
            error.after_s = report.delay_s
        else:
            scope.capture(error, (message,))
        return self._failure_report(message, error, report.reason, scope)

    def fail_left_call(self, call: LeftCall, consumer: WorkerConsumer) -> None:
        """Report the time-out of a call whose process has ended."""
        self.counters.timed_out += 1
        error = self._time_limit_error()
        for popped in call.messages:
            scope = new_scope(self.handler, (popped.message,))  # That process has sent the event.
            report = self._failure_report(popped.message, error, describe(error), scope)
            fail_left_message(consumer, popped, report)

    def record_release(self, message: Message) -> None:
        """Count a message that the handler or the worker returns without counting an attempt."""
        self._undecided.pop(id(message), None)
        self.counters.released += 1

    def _count_acknowledged(self, messages: Sequence[Message]) -> list[Message]:
        """Count the *messages* that a failed call has acknowledged, and return the others."""
        others = [message for message in messages if not was_acknowledged(message)]
        self.counters.succeeded += len(messages) - len(others)
        return others

    def _reject_if_fatal(self, message: Message) -> bool:
        """Reject *message* if its consumer died on its last attempt, and return whether it did."""
        if (reason := fatal_reason(self.handler, message)) is None:
            return False
        message.reject(reason=reason)
        self.counters.dead_lettered += 1
        scope = new_scope(self.handler, (message,))
        scope.capture(Reject(reason))
        with scope.muted():
            logger.error(
                "message %s of handler %s becomes a dead letter: %s",
                message.message_id,
                self.handler.name,
                reason,
            )
        return True

    async def _run(self, body: object, argument: Any, messages: Sequence[Message]) -> None:
        """Call the handler, and report a failure. The caller acknowledges the messages."""
        counters, started_at = self.counters, perf_counter()
        counters.in_progress += 1
        scope = new_scope(self.handler, messages)
        for message in messages:
            self._undecided[id(message)] = scope
        if self._watchdog is not None and counters.in_progress == 1:
            self._watchdog.add(self.handler)
        try:
            with scope.active():
                if (interceptor := self.handler.interceptor) is None:
                    error = await self._call(argument, messages, body)
                else:
                    call = partial(self._call, argument, messages)
                    error = await interceptor.intercept(self.handler, body, argument, call)
        except anyio.get_cancelled_exc_class():
            self._count_acknowledged(self._take_undecided(messages))
            raise
        finally:
            undecided = self._take_undecided(messages)
            counters.in_progress -= 1
            if self._watchdog is not None and not counters.in_progress:
                self._watchdog.remove(self.handler)
            counters.record_duration(perf_counter() - started_at)
        if error is None:
            counters.succeeded += len(undecided)
        elif isinstance(error, Postpone):
            self._postpone(undecided, error)
        elif (logged := self._report(undecided, error, scope)) is not None:
            with anyio.move_on_after(LOG_WAIT_S):
                await logged.wait()

    async def _call(
        self, argument: Any, messages: Sequence[Message], body: object
    ) -> BaseException | None:
        """Call the handler, and return its outcome or error. Its time limit starts now."""
        if self._signature.is_async:
            function = partial(self._signature.call, body, argument, self._caller.client)
            call = AsyncCall(function, self.handler.timeout_s)
            error = await self._call_async(call, messages, perf_counter())
        else:
            error = await self._call_plain(body, argument, messages, perf_counter())
        return None if error is None else unwrap_outcome(error)

    async def _call_async(
        self, call: AsyncCall, messages: Sequence[Message], started_at: float
    ) -> BaseException | None:
        """Run *call*, and return the exception with which it failed."""
        try:
            await call.run()
            if call.error is None and not call.is_timed_out:
                return None  # It has given up on its threads on purpose.
        except anyio.get_cancelled_exc_class():
            if call.error is not None and not isinstance(unwrap_outcome(call.error), Postpone):
                logger.warning(
                    "handler %s failed while it was being cancelled: %s",
                    self.handler.name,
                    describe(call.error),
                    exc_info=call.error,
                )
            await self._wait_threads(call.threads, messages, started_at + CLEAN_UP_S)
            raise
        if call.error is None:
            self.counters.timed_out += 1
            drop_tracebacks(call.raised)
        await self._wait_threads(call.threads, messages, started_at + CLEAN_UP_S)
        return self._time_limit_error() if call.error is None else call.error

    async def _call_plain(
        self, body: object, argument: Any, messages: Sequence[Message], started_at: float
    ) -> BaseException | None:
        """Call the handler in a thread, and return the exception that it raised."""
        call = self._caller.start_in_thread(self._signature, body, argument)
        limit_s = self.handler.timeout_s
        try:
            if limit_s is None:
                await call.done.wait()
            else:
                with anyio.move_on_after(limit_s):
                    await call.done.wait()
                if not call.done.is_set():
                    self.counters.timed_out += 1
        except anyio.get_cancelled_exc_class():
            if self._caller.threads.withdraw(call):
                raise
        if not call.done.is_set():
            await self._wait_threads([call.done.is_set], messages, started_at)
        if call.result is None:
            return call.error
        if not inspect.isawaitable(call.result):
            try:
                check_returned(call.result)
            except TypeError as error:
                return error
            return None
        # The handler is a decorator that has returned the call of an async function.
        left_s = None if limit_s is None else started_at + limit_s - perf_counter()
        return await self._call_async(AsyncCall(lambda: call.result, left_s), messages, started_at)

    async def _wait_threads(
        self, threads: Iterable[Callable[[], bool]], messages: Sequence[Message], since: float
    ) -> None:
        """Keep *messages* until the *threads* have finished. The time limit starts at *since*.

        The wait can be cancelled only if the worker has a host, which then ends the threads.
        """
        if not (checks := list(threads)):  # Those that are added later belong to background tasks.
            return
        host, is_overdue = self._host, False
        overdue_at = since + (self.handler.timeout_s or math.inf)
        self.counters.overdue += 1
        try:
            with anyio.CancelScope(shield=host is None):
                while not all(is_finished() for is_finished in checks):
                    if not is_overdue and perf_counter() >= overdue_at:
                        is_overdue = True
                        self._announce_overdue(messages[0])
                    await anyio.sleep(THREAD_CHECK_INTERVAL_S)
        except anyio.get_cancelled_exc_class():
            if host is not None:
                if is_overdue:
                    self._capture_time_out(messages)
                # The replacement reports a time-out, and may still have to start.
                lease_s = EXIT_WAIT_S + (2 * host.startup_s if is_overdue else 0)
                left = await _leave_messages(messages, lease_s)
                host.leave(
                    LeftCall(handler_name=self.handler.name, messages=left, is_overdue=is_overdue)
                )
            raise
        finally:
            self.counters.overdue -= 1
            if host is not None and is_overdue:
                host.overdue_calls -= 1

    def _capture_time_out(self, messages: Sequence[Message]) -> None:
        """Send the event of a call that this process leaves, because its scope ends with it."""
        if undecided := [message for message in messages if id(message) in self._undecided]:
            self._undecided[id(undecided[0])].capture(self._time_limit_error(), undecided)

    def _announce_overdue(self, message: Message) -> None:
        logger.warning(
            "handler %s has exceeded its time limit of %g s with message %s, %s",
            self.handler.name,
            self.handler.timeout_s,
            message.message_id,
            "so this process ends after its other calls"
            if self._host
            else "which it keeps until its thread returns",
        )
        if self._host is not None:
            self._host.overdue_calls += 1
            self._host.replace()

    def _take_undecided(self, messages: Sequence[Message]) -> list[Message]:
        """Return the *messages* whose outcome is still to be reported, which the caller must do."""
        return [message for message in messages if self._undecided.pop(id(message), None)]

    def _time_limit_error(self) -> TimeLimitExceeded:
        return TimeLimitExceeded(f"the time limit of {self.handler.timeout_s:g} s was exceeded")

    def _reject_undecodable(self, message: Message, error: Exception) -> None:
        cause = str(error) if type(error) is ValueError else describe(error)
        # A later release may be able to decode it, so its key must not continue without it.
        is_retried = is_ordered(message) and self.handler.kind == "message"
        error_type = ValueError if is_retried else Reject
        scope = new_scope(self.handler, (message,))
        self._report((message,), error_type(f"cannot decode the body: {cause}"), scope)

    def _postpone(self, messages: Sequence[Message], request: Postpone) -> None:
        for message in self._count_acknowledged(messages):
            postpone_on_request(message, request.after_s, str(request))
            self.counters.postponed += 1
            logger.debug(
                "handler %s has postponed message %s by %g s: %s",
                self.handler.name,
                message.message_id,
                request.after_s,
                str(request) or "no reason was given",
            )
        drop_tracebacks(request)

    def _report(
        self, messages: Sequence[Message], error: BaseException, scope: CallScope
    ) -> anyio.Event | None:
        """Report a failure. If its traceback is still to be logged, return an event for that."""
        record_in_span(error)
        reason = describe(error)
        traceback = None if isinstance(error, Reject | Retry) else error
        if traceback is not None or error.__cause__ is not None:
            reason = Failure.of(reason, error)
        messages = self._count_acknowledged(messages)
        if not is_requested_retry(error):
            scope.capture(error, messages)
        if not messages:
            with scope.muted():
                logger.warning(
                    "handler %s failed after it had settled its message: %s",
                    self.handler.name,
                    reason,
                    exc_info=traceback,
                )
        logged = anyio.Event() if messages and traceback is not None else None
        for index, message in enumerate(messages):
            if isinstance(error, UnknownTask) and postpone(message, reason):
                outcome = "is left for another worker without counting the attempt"
                with scope.muted():
                    self._log_failure(logging.INFO, message, outcome, error, None)
            else:  # One traceback is enough for a batch.
                report = self._failure_report(
                    message, error, reason, scope, None if index else logged
                )
                report_failure(message, report)
        if logged is None:
            drop_tracebacks(error)
        return logged

    def _failure_report(
        self,
        message: Message,
        error: BaseException,
        reason: str | None,
        scope: CallScope,
        logged: anyio.Event | None = None,
    ) -> FailureReport:
        """Return a report with the handler's limit and delay, which logs the broker's decision.

        With *logged*, the entry includes the traceback, and the event is then set.
        """

        def on_decided(is_dead_letter: bool) -> None:
            if is_dead_letter:
                self.counters.dead_lettered += 1
                level, outcome = logging.ERROR, "becomes a dead letter"
            else:
                self.counters.retried += 1
                level = logging.INFO if is_requested_retry(error) else logging.WARNING
                outcome = "will be retried"
            if is_dead_letter and is_requested_retry(error):  # Other failures have their event.
                scope.capture(error, (message,))
            with scope.muted():
                self._log_failure(level, message, outcome, error, None if logged is None else error)
            if logged is not None:
                drop_tracebacks(error)
                logged.set()

        delay_s = error.after_s if isinstance(error, Retry) else None
        if delay_s is None:
            delay_s = self.handler.retry_delay_s(message.delivery_attempt)
        return FailureReport(
            reason=as_reason(reason),
            attempts_max=0 if isinstance(error, Reject) else self.handler.attempts,
            delay_s=delay_s,
            on_decided=on_decided,
        )

    def _log_failure(
        self,
        level: int,
        message: Message,
        outcome: str,
        error: BaseException,
        traceback: BaseException | None,
    ) -> None:
        logger.log(
            level,
            "handler %s failed on attempt %d of message %s, which %s: %s",
            self.handler.name,
            message.delivery_attempt,
            message.message_id,
            outcome,
            describe(error),
            exc_info=traceback,
        )


async def release(messages: Sequence[Message], cancellation: BaseException) -> None:
    """Return the unsettled *messages* without counting an attempt, and raise *cancellation*."""
    async with AsyncExitStack() as stack:
        for message in messages:
            await stack.enter_async_context(message.ack_on_success())
        raise cancellation


async def _leave_messages(messages: Sequence[Message], lease_s: float) -> list[PoppedMessage]:
    """Hide the unsettled *messages* until this process has ended, and return their deliveries."""
    left = []

    async def leave(message: Message) -> None:
        if popped := await leave_message(message, lease_s):
            left.append(popped)

    with anyio.CancelScope(shield=True):
        async with anyio.create_task_group() as tasks:
            for message in messages:
                tasks.start_soon(leave, message)
    return left
