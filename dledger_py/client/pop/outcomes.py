"""Reports the outcomes of popped messages to the brokers, in the background.

Invariants:

* A report is repeated for as long as the message's invisible time lasts, so an outcome survives an
  outage of the brokers. If it still fails, the error is only logged, because the broker then
  redelivers the message.
* A report that has failed for `REPORT_TIMEOUT_S` is *stalled*. It does not occupy a slot of the
  consumer, so a broker group that is down does not stop the messages of the others.

After each failure without a chosen delay, the consumer requests the group's retry policy and
computes the delay itself. Letting the broker choose would need a protocol extension, which Apache's
brokers lack. The policy is not cached, because a change would then take effect after a delay in
real time, which a test's virtual clock cannot skip.
"""

import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import TypeVar

import anyio
from attrs import define, field

from dledger_py.client.consume.send_back import new_request_id
from dledger_py.client.errors import ClientError
from dledger_py.client.failures import traceback_of
from dledger_py.client.logs import escaping_logger
from dledger_py.client.messages import EXTENSION_S_MAX, Message
from dledger_py.client.pop.acks import REPORT_TIMEOUT_S, Acknowledger
from dledger_py.client.pop.handles import PoppedMessage
from dledger_py.client.pop.settings import read_group
from dledger_py.client.transport import retry
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.tasks import Starter
from dledger_py.remoting.commands.pop import Outcome
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX
from dledger_py.remoting.retry_policies import DEFAULT_POLICY, stored_policy
from dledger_py.remoting.wire.message import parse_offset_message_id

logger = escaping_logger(__name__)

T = TypeVar("T")


@define(eq=False, kw_only=True)
class OutcomeReporter:
    """Sends one consumer's acknowledgements, failures and releases."""

    requester: QueueRequester
    tasks: Starter
    group: str
    invisible_s: float
    ordered: bool
    wait_changed: Callable[[], Awaitable[None]]
    """Waits for a change in the consumer's state, such as the end of a renewal."""
    on_reported: Callable[[], None]
    on_exhausted: Callable[[Message, str | None], None] | None = None
    """Receives a failed message and its reason if the broker allows no further attempt."""
    pending: int = field(default=0, init=False)
    """The number of reports that have not completed."""
    stalled: set[PoppedMessage] = field(factory=set, init=False)
    """The messages whose pending reports are stalled."""
    _acknowledger: Acknowledger = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._acknowledger = Acknowledger(self.requester, self.tasks, self.group)

    def acknowledge(self, popped: PoppedMessage) -> None:
        """Report that a message was handled. This needs a task only if something goes wrong."""
        if popped.is_renewing:
            self._start(popped, self._ack)
            return
        self.pending += 1
        on_result = partial(self._on_ack_result, popped)
        self._acknowledger.submit(
            popped.message.queue, popped.handle, popped.order_key.lite_topic, on_result
        )

    def fail(self, popped: PoppedMessage, after_s: float | None, reason: str | None) -> None:
        """Report a failed attempt. The message returns after *after_s* or the group's retry delay.

        A change of the invisible time stores only the start of a *reason*. If the broker responds
        that this was the last attempt, a message with a reason is therefore sent back as a dead
        letter.
        """
        self._start(popped, self._fail, after_s, reason)

    def reject(self, popped: PoppedMessage, reason: str | None) -> None:
        """Move a message to the consumer group's dead-letter queue."""
        self._start(popped, self._reject, reason)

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

    async def _repeat(self, popped: PoppedMessage, request: Callable[[], Awaitable[T]]) -> T:
        """Repeat one *request* of a report. Each call of it takes `REPORT_TIMEOUT_S` to fail."""
        try:
            return await request()
        except ClientError as error:
            return await self._repeat_after(popped, request, error)

    async def _repeat_after(
        self, popped: PoppedMessage, request: Callable[[], Awaitable[T]], error: ClientError
    ) -> T:
        """Continue to repeat a *request* whose first call has failed with *error*."""
        deadline = anyio.current_time() + self.invisible_s - REPORT_TIMEOUT_S
        while anyio.current_time() < deadline and retry.is_transient(error):
            self.stalled.add(popped)
            self.on_reported()
            await anyio.sleep(retry.SEND_BACK_OFF.pause_s(1, random.random()))
            try:
                return await request()
            except ClientError as next_error:
                error = next_error
        raise error

    def _ack(self, popped: PoppedMessage) -> Awaitable[None]:
        return self._repeat(popped, self._ack_request(popped))

    def _ack_request(self, popped: PoppedMessage) -> Callable[[], Awaitable[None]]:
        queue, lite_topic = popped.message.queue, popped.order_key.lite_topic
        return partial(self._acknowledger.acknowledge, queue, popped.handle, lite_topic)

    async def _fail(self, popped: PoppedMessage, after_s: float | None, reason: str | None) -> None:
        message = popped.message
        if after_s is None:
            after_s = await self._retry_delay_s(popped)
        attempt = None
        rejects_last = reason or self.on_exhausted or self._is_own_dead_letter(popped)
        if rejects_last and not self.requester.is_apache(message.queue):
            attempt = message.delivery_attempt
        report = partial(popped.report, self.requester, self.group, Outcome.FAIL, after_s)
        if await self._repeat(popped, partial(report, failed_attempt=attempt, reason=reason)):
            if self.on_exhausted is not None:
                self.on_exhausted(message, reason)
            await self._reject(popped, reason)

    async def _retry_delay_s(self, popped: PoppedMessage) -> float:
        """Return the delay that the group's retry policy currently specifies for a failure."""
        queue, retries = popped.message.queue, popped.message.delivery_attempt - 1
        read = partial(read_group, self.requester, queue, self.group, REPORT_TIMEOUT_S)
        config = await self._repeat(popped, read)
        policy = stored_policy(config.group_retry_policy) if config else None
        if policy is None and self.ordered:  # This default is shorter, because it blocks a queue.
            return retry.REDELIVERY_BACK_OFF.pause_s(retries + 1, random.random())
        return min((policy or DEFAULT_POLICY).delay_ms(retries) / 1000, EXTENSION_S_MAX)

    async def _release(self, popped: PoppedMessage, after_s: float, reason: str | None) -> None:
        if popped.expires_at > anyio.current_time():
            report = partial(popped.report, self.requester, self.group, Outcome.RELEASE, after_s)
            await self._repeat(popped, partial(report, reason=reason))

    def _is_own_dead_letter(self, popped: PoppedMessage) -> bool:
        return popped.message.queue.topic == DEAD_LETTER_PREFIX + self.group

    async def _reject(self, popped: PoppedMessage, reason: str | None) -> None:
        message = popped.message
        if self._is_own_dead_letter(popped):
            # It is one of the group's dead letters already, and a copy would be delivered again.
            await self._ack(popped)
            return
        if self.requester.is_apache(message.queue):
            reason = None
        request = SendBack(
            offset=parse_offset_message_id(message.offset_message_id)[2],
            group=self.group,
            delay_level=-1,
            origin_msg_id=message.message_id,
            origin_topic=message.topic,
            max_reconsume_times=0,  # Otherwise, a group without retry queues drops the message.
            broker_name=message.queue.broker,
            reason=reason and str(reason),
            traceback=traceback_of(reason),
            request_id=new_request_id(),
        )
        await self._repeat(
            popped, partial(self.requester.request, message.queue, request, REPORT_TIMEOUT_S)
        )
        await self._ack(popped)
