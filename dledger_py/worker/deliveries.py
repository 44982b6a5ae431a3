"""Decodes messages, calls one handler, and reports the outcome.

Invariants:

* A message is acknowledged only after its handler has returned without having been cancelled.
* A handler's own `nack` or `reject` is treated like raising `Retry` or `Reject` for that message.
* A message whose handler is cancelled is returned to the broker without counting an attempt.
  If an ordered call leaves a thread running, it is retried after `EXIT_WAIT_S` instead.
* An ordered call that exceeds its time limit fails only when its thread has finished.
* A message that has used up its attempts by killing its consumers is rejected without a call.
* A thread that exceeds its time limit keeps its slot until it returns, so the number of threads
  never exceeds the handler's concurrency.
"""

import asyncio
import logging
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from time import perf_counter
from typing import Any, Final

import anyio

from dledger_py.client import Message
from dledger_py.client.failures import Failure, FailureReport
from dledger_py.client.logs import escaping_logger, short_traceback, shorten
from dledger_py.client.messages import as_reason
from dledger_py.client.worker_consumer import (
    acknowledge_unsettled,
    postpone,
    proven_deaths,
    report_failure,
    was_acknowledged,
)
from dledger_py.worker.abandoned import AbandonedThreads
from dledger_py.worker.calls import Caller
from dledger_py.worker.cancellation import AsyncCall
from dledger_py.worker.handlers import Handler
from dledger_py.worker.outcomes import Reject, Retry, TimeLimitExceeded, UnknownTask, describe
from dledger_py.worker.statistics import Counters
from dledger_py.worker.watchdog import Watchdog

logger = escaping_logger(__name__)

EXIT_WAIT_S: Final = 45.0
"""How long a key waits for a thread that outlives the drain.

`dledger worker` ends its process at most `SHUTDOWN_TIMEOUT_S` plus `EXIT_MARGIN_S` after the drain.
"""


class HandlerRunner:
    """Runs one handler. The caller limits how many deliveries are in progress."""

    def __init__(self, handler: Handler, caller: Caller, watchdog: Watchdog | None) -> None:
        self.handler = handler
        self.counters = Counters(
            name=handler.name,
            topic=handler.topic,
            group=handler.group,
            concurrency=handler.concurrency,
        )
        self._caller = caller
        self._watchdog = watchdog
        self._signature = handler.signature
        self._decode = handler.signature.decode
        self._undecided: set[int] = set()
        """The `id` of each message that a running call has, until its outcome is reported."""

    async def handle(self, message: Message) -> None:
        """Deliver one message."""
        async with message.ack_on_success():  # Only the first outcome of a delivery takes effect.
            if message.reconsume_times and self._reject_if_fatal(message):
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
        if not self._take_undecided((message,)):
            return report
        error_type = Reject if report.attempts_max == 0 else Retry
        error = error_type() if report.reason is None else error_type(report.reason)
        if isinstance(error, Retry):
            error.after_s = report.delay_s
        return self._failure_report(message, error, report.reason, None)

    def record_release(self, message: Message) -> None:
        """Count a message that the handler or the worker returns without counting an attempt."""
        self._undecided.discard(id(message))
        self.counters.released += 1

    def _count_acknowledged(self, messages: Sequence[Message]) -> list[Message]:
        """Count the *messages* that a failed call has acknowledged, and return the others."""
        others = [message for message in messages if not was_acknowledged(message)]
        self.counters.succeeded += len(messages) - len(others)
        return others

    def _reject_if_fatal(self, message: Message) -> bool:
        """Reject *message* if its consumer died on its last attempt, and return whether it did."""
        attempts = self.handler.attempts
        if attempts is None or message.delivery_attempt <= attempts:
            return False
        if not (deaths := proven_deaths(message)):
            return False
        reason = f"its consumer died {deaths} times in a row while it held this message"
        message.reject(reason=reason)
        self.counters.dead_lettered += 1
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
        self._undecided.update(map(id, messages))
        if self._watchdog is not None and counters.in_progress == 1:
            self._watchdog.add(self.handler)
        try:
            if self.handler.ordered:
                error = await self._call_in_order(body, argument, messages)
            elif self._signature.is_async:
                error = await self._call_async(self._prepare(body, argument))
            elif self.handler.timeout_s is None:
                error = await self._call_plain(body, argument)
            else:
                return await self._run_thread_with_limit(body, argument, messages)
            self._report(self._take_undecided(messages), error)
        except anyio.get_cancelled_exc_class():
            self._count_acknowledged(self._take_undecided(messages))
            raise
        finally:
            self._undecided.difference_update(map(id, messages))
            counters.in_progress -= 1
            if self._watchdog is not None and not counters.in_progress:
                self._watchdog.remove(self.handler)
            counters.record_duration(perf_counter() - started_at)

    def _prepare(self, body: object, argument: Any) -> AsyncCall:
        function = partial(self._signature.call, body, argument, self._caller.client)
        return AsyncCall(function, self.handler.timeout_s)

    async def _call_async(self, call: AsyncCall) -> BaseException | None:
        """Run *call*, and return the exception with which it failed."""
        try:
            await call.run()
        except anyio.get_cancelled_exc_class():
            if call.error is not None:
                logger.warning(
                    "handler %s failed while it was being cancelled: %s",
                    self.handler.name,
                    describe(call.error),
                    exc_info=call.error,
                )
            raise
        return self._time_out() if call.error is None and call.is_timed_out else call.error

    async def _call_plain(self, body: object, argument: Any) -> BaseException | None:
        """Call the handler in a thread, and return the exception that it raised."""
        try:
            rest = await self._caller.call_in_thread(self._signature, body, argument)
        except (Exception, SystemExit) as error:
            return error
        except asyncio.CancelledError as error:
            is_cancellation = anyio.get_cancelled_exc_class() is asyncio.CancelledError
            if is_cancellation and ((task := asyncio.current_task()) is None or task.cancelling()):
                raise
            return error  # It comes from an event loop in the handler's thread.
        return None if rest is None else await self._call_async(AsyncCall(lambda: rest, None))

    async def _call_in_order(
        self, body: object, argument: Any, messages: Sequence[Message]
    ) -> BaseException | None:
        """Call the handler, and keep later messages from overtaking a thread that it leaves."""
        with AbandonedThreads() as threads:
            try:
                if self._signature.is_async:
                    error = await self._call_async(self._prepare(body, argument))
                else:  # It may be a decorator that returns the call of an async function.
                    error = await self._call_plain(body, argument)
                # A call that succeeded has given up on its threads on purpose.
                if error is not None and threads.are_running:
                    await self._wait_overdue(threads)
            except anyio.get_cancelled_exc_class():
                if threads.are_running:
                    self._retry_after_exit(messages)
                raise
        return error

    async def _wait_overdue(self, threads: AbandonedThreads) -> None:
        self.counters.overdue += 1
        try:
            await threads.wait_finished()
        finally:
            self.counters.overdue -= 1

    def _retry_after_exit(self, messages: Sequence[Message]) -> None:
        """Report a failure, because the delay of a release ends when its consumer leaves."""
        for message in self._count_acknowledged(self._take_undecided(messages)):
            message.nack(EXIT_WAIT_S, reason="the worker stopped while the handler was running")
            self.counters.retried += 1
            logger.warning(
                "a thread of handler %s is still running, so message %s and its key wait for %g s",
                self.handler.name,
                message.message_id,
                EXIT_WAIT_S,
            )

    async def _run_thread_with_limit(
        self, body: object, argument: Any, messages: Sequence[Message]
    ) -> None:
        is_overdue = False

        async def fail_at_limit() -> None:
            nonlocal is_overdue
            await anyio.sleep(self.handler.timeout_s or 0)
            is_overdue = True
            self.counters.overdue += 1
            self._report(self._take_undecided(messages), self._time_out())

        async with anyio.create_task_group() as timer:
            timer.start_soon(fail_at_limit)
            error = await self._call_plain(body, argument)
            timer.cancel_scope.cancel()
        if is_overdue:
            self.counters.overdue -= 1
        else:
            self._report(self._take_undecided(messages), error)

    def _take_undecided(self, messages: Sequence[Message]) -> list[Message]:
        """Return the *messages* whose outcome is still to be reported, which the caller must do."""
        undecided = [message for message in messages if id(message) in self._undecided]
        self._undecided.difference_update(map(id, undecided))
        return undecided

    def _time_out(self) -> TimeLimitExceeded:
        self.counters.timed_out += 1
        return TimeLimitExceeded(f"the time limit of {self.handler.timeout_s:g} s was exceeded")

    def _reject_undecodable(self, message: Message, error: Exception) -> None:
        cause = str(error) if type(error) is ValueError else describe(error)
        self._report((message,), Reject(f"cannot decode the body: {cause}"))

    def _report(self, messages: Sequence[Message], error: BaseException | None) -> None:
        if error is None:
            self.counters.succeeded += len(messages)
            return
        _record_in_span(error)
        reason = describe(error)
        traceback = None if isinstance(error, Reject | Retry) else error
        if traceback is not None or error.__cause__ is not None:
            reason = Failure.of(reason, error)
        if not (messages := self._count_acknowledged(messages)):
            logger.warning(
                "handler %s failed after it had settled its message: %s",
                self.handler.name,
                reason,
                exc_info=traceback,
            )
        for message in messages:
            if isinstance(error, UnknownTask) and postpone(message, reason):
                outcome = "is left for another worker without counting the attempt"
                self._log_failure(logging.INFO, message, outcome, error, traceback)
            else:
                report_failure(message, self._failure_report(message, error, reason, traceback))
            traceback = None  # One traceback is enough for a batch.

    def _failure_report(
        self,
        message: Message,
        error: BaseException,
        reason: str | None,
        traceback: BaseException | None,
    ) -> FailureReport:
        """Return a report with the handler's limit and delay, which logs the broker's decision."""

        def on_decided(is_dead_letter: bool) -> None:
            if is_dead_letter:
                self.counters.dead_lettered += 1
                level, outcome = logging.ERROR, "becomes a dead letter"
            else:
                self.counters.retried += 1
                is_requested = isinstance(error, Retry) and not isinstance(error, TimeLimitExceeded)
                level, outcome = (
                    logging.INFO if is_requested else logging.WARNING,
                    "will be retried",
                )
            self._log_failure(level, message, outcome, error, traceback)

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


def _record_in_span(error: BaseException) -> None:
    """Mark the current span as failed, if the application uses OpenTelemetry."""
    if "opentelemetry.trace" not in sys.modules:
        return
    from opentelemetry import trace  # This waits if another thread is still importing it.

    if (span := trace.get_current_span()).is_recording():
        text, traceback = shorten(str(error)), short_traceback(error)
        span.record_exception(error, {"exception.message": text, "exception.stacktrace": traceback})
        span.set_attribute("error.type", type(error).__qualname__)
        span.set_status(trace.StatusCode.ERROR, shorten(describe(error)))
