"""Reports the outcomes of popped messages to the brokers, in the background.

Invariants:

* A report is repeated for as long as the message's invisible time lasts, so an outcome survives an
  outage of the brokers. If it still fails, the error is only logged, because the broker then
  redelivers the message.
* A report that has failed for `REPORT_TIMEOUT_S` is *stalled*. It does not occupy a slot of the
  consumer, so a broker group that is down does not stop the messages of the others.
"""

import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final

import anyio
from attrs import define, field

from dledger_py.client.errors import ClientError, ResponseError
from dledger_py.client.failures import FailureReport, traceback_of
from dledger_py.client.logs import escaping_logger
from dledger_py.client.pop.acks import REPORT_TIMEOUT_S, Acknowledger
from dledger_py.client.pop.failure_fallback import FallbackReport
from dledger_py.client.pop.handles import PoppedMessage
from dledger_py.client.transport import retry
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.tasks import Starter
from dledger_py.remoting.commands.pop import Outcome, ReportFailure
from dledger_py.remoting.retry_policies import DEFAULT_POLICY
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.retries import Retries

logger = escaping_logger(__name__)


FALLBACK_S: Final = 10.0
"""How long a broker group that has refused `ReportFailure` is assumed to lack it."""

_UNSUPPORTED_CODES: Final = (
    ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
    ResponseCode.NO_PERMISSION,  # Access control denies a request that it does not know.
)

_ATTEMPTS_MAX: Final = 2**31 - 1  # The protocol cannot express a higher limit.


@define(eq=False, kw_only=True)
class OutcomeReporter:
    """Sends one consumer's acknowledgements, failures and releases."""

    requester: QueueRequester
    tasks: Starter
    group: str
    invisible_s: float
    wait_changed: Callable[[], Awaitable[None]]
    """Waits for a change in the consumer's state, such as the end of a renewal."""
    on_reported: Callable[[], None]
    pending: int = field(default=0, init=False)
    """The number of reports that have not completed."""
    stalled: set[PoppedMessage] = field(factory=set, init=False)
    """The messages whose pending reports are stalled."""
    acknowledger: Acknowledger = field(init=False)
    _fallback_until: dict[str, float] = field(factory=dict, init=False)

    def __attrs_post_init__(self) -> None:
        self.acknowledger = Acknowledger(self.requester, self.tasks, self.group)

    def acknowledge(self, popped: PoppedMessage) -> None:
        """Report that a message was handled. This needs a task only if something goes wrong."""
        if popped.is_renewing:
            self._start(popped, self._ack)
            return
        self.pending += 1
        on_result = partial(self._on_ack_result, popped)
        self.acknowledger.submit(
            popped.message.queue, popped.handle, popped.order_key.lite_topic, on_result
        )

    def fail(self, popped: PoppedMessage, report: FailureReport) -> None:
        """Report a failed attempt or a rejection."""
        self._start(popped, self._fail, report)

    def release(
        self, unhandled: Iterable[PoppedMessage], after_s: float = 0.0, reason: str | None = None
    ) -> None:
        """Return messages to the broker without counting a delivery attempt."""
        for popped in unhandled:
            self._start(popped, self._release, after_s, reason)

    async def release_now(self, unhandled: Sequence[PoppedMessage]) -> None:
        """Release messages in the calling task, which may outlive the consumer's tasks."""
        self.pending += len(unhandled)
        async with anyio.create_task_group() as calls:
            for popped in unhandled:
                calls.start_soon(self._report, popped, self._release, (0.0, None))

    async def wait_reported(self) -> None:
        """Wait until no report is pending."""
        while self.pending:
            await self.wait_changed()

    def _start(
        self, popped: PoppedMessage, send: Callable[..., Awaitable[None]], *arguments: object
    ) -> None:
        self.pending += 1
        self.tasks.start_soon(self._report, popped, send, arguments)

    async def _report(
        self,
        popped: PoppedMessage,
        send: Callable[..., Awaitable[None]],
        arguments: tuple[object, ...],
    ) -> None:
        try:
            while popped.is_renewing:
                await self.wait_changed()
            await send(popped, *arguments)
        except ClientError as error:
            logger.warning(
                "consumer group %s could not report the outcome of message %s to the broker, so "
                "it will be redelivered: %s",
                self.group,
                popped.message.message_id,
                error,
            )
        finally:
            self.stalled.discard(popped)
            self._finish(popped)

    def _on_ack_result(self, popped: PoppedMessage, error: ClientError | None) -> None:
        if error is None:
            self._finish(popped)
        else:
            arguments = (self._ack_request(popped), error)
            self.tasks.start_soon(self._report, popped, self._repeat_after, arguments)

    def _finish(self, popped: PoppedMessage) -> None:
        self.pending -= 1
        popped.is_reported = True
        self.on_reported()

    async def _repeat[T](self, popped: PoppedMessage, request: Callable[[], Awaitable[T]]) -> T:
        """Repeat one *request* of a report. Each call of it takes `REPORT_TIMEOUT_S` to fail."""
        try:
            return await request()
        except ClientError as error:
            return await self._repeat_after(popped, request, error)

    async def _repeat_after[T](
        self, popped: PoppedMessage, request: Callable[[], Awaitable[T]], error: ClientError
    ) -> T:
        """Continue to repeat a *request* whose first call has failed with *error*."""

        def start_pause(_failures: int) -> float:
            self.stalled.add(popped)
            self.on_reported()
            return retry.SEND_BACK_OFF.pause_s(1, random.random())

        for_s = self.invisible_s - REPORT_TIMEOUT_S
        retries = Retries(ClientError, when=retry.is_transient, for_s=for_s, pause_s=start_pause)
        return await retries.run_after(error, request)

    def _ack(self, popped: PoppedMessage) -> Awaitable[None]:
        return self._repeat(popped, self._ack_request(popped))

    def _ack_request(self, popped: PoppedMessage) -> Callable[[], Awaitable[None]]:
        queue, lite_topic = popped.message.queue, popped.order_key.lite_topic
        return partial(self.acknowledger.acknowledge, queue, popped.handle, lite_topic)

    async def _fail(self, popped: PoppedMessage, report: FailureReport) -> None:
        is_dead_letter = False
        try:
            is_dead_letter = await self._send_failure(popped, report)
        finally:
            if report.on_decided is not None:
                report.on_decided(is_dead_letter)

    async def _send_failure(self, popped: PoppedMessage, report: FailureReport) -> bool:
        """Return whether the message has become a dead letter."""
        queue, now = popped.message.queue, anyio.current_time()
        has_refused = now < self._fallback_until.get(queue.broker, now)
        if not has_refused and not self.requester.is_apache(queue):
            request = self._failure_request(popped, report)
            send = partial(self.requester.request, queue, request, REPORT_TIMEOUT_S)
            try:
                return (await self._repeat(popped, send)).header.is_dead_letter
            except ResponseError as error:
                if error.code not in _UNSUPPORTED_CODES:
                    raise
                self._fallback_until[queue.broker] = now + FALLBACK_S
        fallback = FallbackReport(
            requester=self.requester,
            acknowledger=self.acknowledger,
            group=self.group,
            ordered=popped.is_ordered,
            popped=popped,
            report=report,
            default_delay_s=self._default_delay_s(popped),
        )
        return await self._repeat(popped, fallback.send)

    def _failure_request(self, popped: PoppedMessage, report: FailureReport) -> ReportFailure:
        handle, message = popped.handle, popped.message
        delay_s = self._default_delay_s(popped) if report.delay_s is None else report.delay_s
        return ReportFailure(
            consumer_group=self.group,
            topic=handle.real_topic(self.group, message.queue.topic),
            queue_id=handle.queue_id,
            extra_info=handle.encode(),
            offset=handle.offset,
            lite_topic=popped.order_key.lite_topic,
            attempt=min(message.delivery_attempt, _ATTEMPTS_MAX),
            attempts_max=report.attempts_max and min(report.attempts_max, _ATTEMPTS_MAX),
            delay_ms=max(1, int(delay_s * 1000)),
            is_default_delay=report.delay_s is None,
            reason=report.reason and str(report.reason),
            traceback=traceback_of(report.reason),
        )

    def _default_delay_s(self, popped: PoppedMessage) -> float:
        """Return the delay that applies if neither the consumer nor its group has chosen one."""
        attempt = popped.message.delivery_attempt
        if popped.is_ordered:  # This default is shorter, because it blocks a queue.
            return retry.REDELIVERY_BACK_OFF.pause_s(attempt, random.random())
        return DEFAULT_POLICY.delay_ms(attempt - 1) / 1000

    async def _release(self, popped: PoppedMessage, after_s: float, reason: str | None) -> None:
        if popped.expires_at > anyio.current_time():
            report = partial(popped.report, self.requester, self.group, Outcome.RELEASE, after_s)
            await self._repeat(popped, partial(report, reason=reason))
