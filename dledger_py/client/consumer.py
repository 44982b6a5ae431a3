"""The `Consumer`, which delivers messages to the application and tracks their outcomes.

    async with mq.consumer("billing", {"Orders": "paid || shipped"}) as messages:
        async for message in messages:
            async with message.ack_on_success():
                ...

Invariants:

* Delivery is at least once. A queue's committed offset never passes an unacknowledged message, so a
  crash or a rebalance may cause duplicates but never loses messages.
* A failed message is sent back to the broker, which counts the retry. The broker either redelivers
  the message later, possibly to another consumer, or moves it to the dead-letter queue. The
  consumer treats the message as complete once the broker has accepted it. Otherwise, the consumer
  redelivers it locally.
* In broadcast mode, a failed message is retried locally. Once the consumer's retry limit is
  exceeded, the message is logged and dropped.
* In ordered mode, a failed message blocks its queue and is retried locally. Once the consumer's
  retry limit is exceeded, the message becomes a dead letter.
* At most `concurrency` messages are being handled or sent back to the broker at a time. Any number
  of tasks may iterate over the consumer.

See also: `consume.assignment` decides which queues to read, and `consume.queue_reader` reads them.
"""

import heapq
import logging
import math
import random
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from itertools import count
from typing import TYPE_CHECKING

import anyio
import anyio.lowlevel
from attrs import evolve

from dledger_py.client.arguments import From, checked_offset, checked_past, checked_timeout
from dledger_py.client.consume.advice import StallDetector
from dledger_py.client.consume.assignment import QueueAssignment
from dledger_py.client.consume.filter_check import check_filters
from dledger_py.client.consume.handover import DRAIN_TIMEOUT_S
from dledger_py.client.consume.in_order import OrderedBuffer
from dledger_py.client.consume.pull_budget import PullBudget
from dledger_py.client.consume.queue_reader import QueueReader
from dledger_py.client.consume.send_back import DEAD_LETTER_LEVEL, send_back
from dledger_py.client.deadlines import within
from dledger_py.client.errors import ClientError, ConsumerFailed
from dledger_py.client.messages import EXTENSION_S_MAX, Message, Received, timeout_or_default
from dledger_py.client.queues import Queue
from dledger_py.client.services import Services
from dledger_py.client.subscriptions import (
    ConsumeOptions,
    Subscription,
    consumer_data,
    retry_subscription,
)
from dledger_py.client.telemetry.metrics import ClientMetrics, Status
from dledger_py.client.telemetry.probes import Activity, Probe, watched
from dledger_py.client.transport import retry
from dledger_py.client.transport.heartbeats import SUBSCRIBE_TIMEOUT_S
from dledger_py.client.transport.tasks import Starter, open_tasks
from dledger_py.client.usage import reject_sync_iteration
from dledger_py.remoting.retry_policies import DELAY_LEVELS_S, delay_level

logger = logging.getLogger(__name__)

CLOSE_TIMEOUT_S = 5.0
"""How long a closing consumer may take to commit and release its queues, even if cancelled."""

SHORTEST_DELAY_LEVEL = 1
"""The shortest delay level: 1 s."""

UNLIMITED_RETRIES = 2**31 - 1
"""The retry limit for messages that are sent back without having failed.

The limit is so high that these messages never become dead letters.
"""


class Consumer:
    """An async iterator over the messages of a consumer, created by `Client.consumer`.

    Any number of tasks may iterate over it. Iteration ends after `stop`, or when the `async with`
    block exits. ConsumerFailed is raised if the consumer cannot continue.

    :meta private-constructor:
    """

    def __init__(
        self,
        services: Services,
        tasks: Starter,
        group: str,
        subscriptions: Mapping[str, Subscription],
        options: ConsumeOptions,
        metrics: ClientMetrics | None = None,
    ) -> None:
        self.group = group
        self._readers_by_queue: dict[Queue, QueueReader] = {}  # It stays empty without a probe.
        self._probe: Probe | None = None
        self._services = services
        self._tasks = tasks
        self._options = options
        self._tracer = services.tracer
        self._metrics = metrics
        self._assignment = QueueAssignment(services, tasks, group, subscriptions, options, self)
        self._stall = StallDetector(group, options.concurrency)
        self._ready: deque[tuple[Message, QueueReader]] = deque()
        self._budget = PullBudget(options.prefetch_bytes_max, self._ready)
        self._in_progress: dict[int, tuple[Message, QueueReader]] = {}
        self._sending_back: dict[int, QueueReader] = {}
        self._by_queue: OrderedBuffer[QueueReader, Message] | None = (
            OrderedBuffer() if options.ordered else None
        )
        self._redeliveries: list[tuple[float, int, Message, QueueReader]] = []
        self._sequence = count()
        self._changed = anyio.Event()
        self._redelivery_added = anyio.Event()
        self._failure: ConsumerFailed | None = None
        self._stopping = False
        self._ended = False

    @property
    def queues(self) -> tuple[Queue, ...]:
        """The queues that are currently assigned to this consumer."""
        return self._assignment.queues

    async def seek(self, queue: Queue, to: int | From) -> None:
        """Continue reading *queue* at a different position.

        *queue* must be one of `queues`. *to* is an offset, a `datetime` with a time zone, `"first"`
        or `"last"`. Unacknowledged messages from the queue are dropped, and acknowledging them has
        no effect. The new position is committed as usual.

        **Raises** NoQueue if the queue is not assigned to this consumer, and ClientError if the
        offset could not be looked up.
        """
        if not isinstance(queue, Queue):
            raise TypeError(f"queue must be one of this consumer's `queues`, not {queue!r}")
        if isinstance(to, int):
            checked_offset(to)
        else:
            checked_past(to, self._services.pool.environment.now_s())
        with within(self._services.timeout_s, "seek()"):
            await self._assignment.seek(queue, to)

    # --- delivering ------------------------------------------------------------------------------

    if not TYPE_CHECKING:  # Type checkers should still reject a plain `for` loop.
        __iter__ = reject_sync_iteration

    def __aiter__(self) -> Consumer:
        return self

    async def __anext__(self) -> Message:
        if self._probe is not None:
            self._probe.record_receiver(anyio.get_current_task())
        await anyio.lowlevel.checkpoint()
        while True:
            if self._failure is not None:
                raise self._failure
            if self._ended or self._stopping:
                raise StopAsyncIteration
            if len(self._in_progress) + len(self._sending_back) < self._options.concurrency:
                while self._ready:
                    message, reader = self._ready.popleft()
                    if reader.take(message):
                        self._in_progress[id(message)] = (message, reader)
                        if self._tracer is not None:
                            self._tracer.record_delivery(message, self.group)
                        if self._metrics is not None:
                            self._metrics.record_delivery(message, self.group)
                        return message
                self._budget.start_transfers()  # The last ready messages may have been dropped.
            if self._changed.is_set():
                self._changed = anyio.Event()
            held_back = self._by_queue is not None and self._by_queue.has_waiting
            await self._stall.wait(self._changed, len(self._in_progress), held_back=held_back)

    def stop(self) -> None:
        """Stop delivering messages. Each loop over this consumer ends after its current message.

        On exit, the `async with` block waits up to 10 s for messages that other tasks are still
        handling.
        """
        self._stopping = True
        self._changed.set()

    async def _drain(self) -> None:
        """Wait for the messages that are still being handled after `stop`."""
        with anyio.move_on_after(DRAIN_TIMEOUT_S):
            while self._stopping and self._in_progress:
                await self._wait()

    async def _wait(self) -> None:
        if self._changed.is_set():
            self._changed = anyio.Event()
        await self._changed.wait()

    def _acknowledge(self, message: Received) -> None:
        """Record that *message* was handled. Only the first outcome of a delivery takes effect."""
        if self._tracer is not None:
            self._tracer.completed(message, self.group, success=True)
        if self._metrics is not None:
            self._metrics.completed(message, self.group, "success")
        self._stall.completed += 1
        delivery = self._in_progress.pop(id(message), None)
        if delivery is not None:
            self._complete(*delivery)

    @property
    def _retry_after_s_max(self) -> float:
        uses_levels = self._by_queue is None and not self._options.broadcast
        return DELAY_LEVELS_S[-1] if uses_levels else EXTENSION_S_MAX

    def _fail_message(
        self, message: Received, after_s: float | None, reason: str | None = None
    ) -> None:
        """Redeliver a failed message after *after_s* seconds, or after a backoff if it is None."""
        delivery = self._end_delivery(message)
        if delivery is None:
            return
        if self._by_queue is None and not self._options.broadcast:
            level = 0 if after_s is None else delay_level(after_s)
            self._start_send_back(*delivery, level, after_s, reason)
            return
        retries_max = self._options.max_reconsume_times
        if retries_max is None or message.delivery_attempt <= retries_max:
            self._deliver_again(*delivery, after_s)
        else:
            self._dead_letter(*delivery, after_s, reason)

    def _reject(self, message: Received, reason: str | None = None) -> None:
        """Send *message* to the consumer group's dead-letter queue."""
        if (delivery := self._end_delivery(message)) is not None:
            self._dead_letter(*delivery, None, reason)

    async def _extend(self, message: Received, invisible_s: float | None) -> None:
        """Do nothing, because the messages of an assigned queue do not expire."""
        await anyio.lowlevel.checkpoint()

    def _release(self, message: Received) -> None:
        """Redeliver an unhandled message to this consumer, without counting a failure."""
        if (delivery := self._end_delivery(message, "released")) is not None:
            self._deliver_again(*delivery, None, failed=False)

    def _end_delivery(
        self, message: Received, status: Status = "failure"
    ) -> tuple[Message, QueueReader] | None:
        """End an unsuccessful delivery, and return its message and reader.

        Return None if the delivery has already ended.
        """
        if self._tracer is not None:
            self._tracer.completed(message, self.group, success=False)
        if self._metrics is not None:
            self._metrics.completed(message, self.group, status)
        self._stall.completed += 1
        return self._in_progress.pop(id(message), None)

    async def _reply(
        self,
        message: Received,
        body: bytes,
        properties: Mapping[str, str] | None,
        timeout_s: float | None,
    ) -> None:
        """Send a reply to the request *message*."""
        remaining_s = timeout_or_default(checked_timeout(timeout_s), self._services.timeout_s)
        await self._services.replier.reply(message, body, properties, remaining_s)

    def _complete(self, message: Message, reader: QueueReader) -> None:
        if reader.complete(message) and self._by_queue is not None:
            next_message = self._by_queue.done(reader)
            if next_message is not None:
                self._ready.append((next_message, reader))
        self._changed.set()

    def _dead_letter(
        self, message: Message, reader: QueueReader, after_s: float | None, reason: str | None
    ) -> None:
        if not self._options.broadcast:
            self._start_send_back(message, reader, DEAD_LETTER_LEVEL, after_s, reason)
            return
        logger.error(
            "consumer group %s dropped failed message %s from %s: %s",
            self.group,
            message.message_id,
            message.queue,
            reason or "no reason was given",
        )
        self._complete(message, reader)

    def _start_send_back(
        self,
        message: Message,
        reader: QueueReader,
        level: int,
        after_s: float | None,
        reason: str | None,
    ) -> None:
        if self._ended:
            return  # The consumer has left the group, so the queue's next reader gets the message.
        self._sending_back[id(message)] = reader
        name = f"{self.group} sends {message.message_id} back"
        self._tasks.start_soon(self._send_back, message, reader, level, after_s, reason, name=name)

    async def _send_back(
        self,
        message: Message,
        reader: QueueReader,
        level: int,
        after_s: float | None,
        reason: str | None,
    ) -> None:
        times_max = self._options.max_reconsume_times
        try:
            await send_back(self._services, message, self.group, level, times_max, reason)
        except ClientError as error:
            logger.warning(
                "consumer group %s could not send message %s back to the broker, and will "
                "redeliver it locally: %s",
                self.group,
                message.message_id,
                error,
            )
            self._deliver_again(message, reader, after_s)
        else:
            self._complete(message, reader)
        finally:
            del self._sending_back[id(message)]
            self._changed.set()

    async def _return_stragglers(self, reader: QueueReader) -> None:
        """Send back the unfinished messages that precede acknowledged ones in their queue.

        The offset can then advance, so the acknowledged messages are not redelivered. If the broker
        rejects a message, that message and all later ones are redelivered.
        """
        if not self._assignment.has_retries():
            return  # Without a retry topic, the broker drops messages that are sent back.

        async def return_one(message: Message) -> None:
            try:
                await send_back(
                    self._services,
                    message,
                    self.group,
                    SHORTEST_DELAY_LEVEL,
                    UNLIMITED_RETRIES,
                    failed=False,
                )
            except ClientError as error:
                logger.debug(
                    "consumer group %s could not send message %s back: %s",
                    self.group,
                    message.message_id,
                    error,
                )
            else:
                reader.complete(message)

        async with anyio.create_task_group() as tasks:
            for message in reader.stragglers():
                tasks.start_soon(return_one, message)

    def _deliver_again(
        self, message: Message, reader: QueueReader, after_s: float | None, *, failed: bool = True
    ) -> None:
        self._changed.set()
        redelivery = evolve(message, delivery_attempt=message.delivery_attempt + failed)
        if not reader.replace(message, redelivery):
            return  # The queue has moved to another consumer.
        if after_s is None:
            failures = message.delivery_attempt
            after_s = retry.REDELIVERY_BACK_OFF.pause_s(failures, random.random())
        due = anyio.current_time() + after_s
        heapq.heappush(self._redeliveries, (due, next(self._sequence), redelivery, reader))
        self._redelivery_added.set()

    def _deliver(self, reader: QueueReader, messages: Sequence[Message]) -> None:
        """Accept the *messages* that *reader* has fetched."""
        if self._probe is not None:
            self._readers_by_queue[reader.queue] = reader
        if self._metrics is not None:
            self._metrics.record_received(messages, self.group)
        if self._by_queue is not None:
            first = self._by_queue.add(reader, messages)
            messages = () if first is None else (first,)
        self._ready.extend((message, reader) for message in messages)
        self._changed.set()

    def _forget(self, reader: QueueReader) -> None:
        """Stop delivering the messages that *reader* has fetched."""
        if self._by_queue is not None:
            self._by_queue.forget(reader)
        others = [ready for ready in self._ready if ready[1] is not reader]
        self._ready.clear()
        self._ready.extend(others)
        self._changed.set()

    async def _wait_completed(self, reader: QueueReader) -> None:
        """Wait until no message from *reader* is being handled or sent back to the broker."""
        while any(owner is reader for _, owner in self._in_progress.values()) or any(
            owner is reader for owner in self._sending_back.values()
        ):
            await self._wait()

    def _abort(self, error: ConsumerFailed) -> None:
        """Fail the consumer, so that every loop over it raises *error*."""
        self._failure = self._failure or error
        self._changed.set()

    def _activity(self) -> Activity:
        return Activity(
            handling=bool(self._ready or self._in_progress or self._redeliveries),
            reporting=bool(self._sending_back),
            positions={
                reader.queue: reader.position for reader in tuple(self._readers_by_queue.values())
            },
        )

    # --- the tasks -------------------------------------------------------------------------------

    def _rebalance_soon(self) -> None:
        """Trigger a rebalance."""
        self._assignment.rebalance_soon()

    async def _run(self) -> None:
        """Rebalance, commit offsets and redeliver messages until cancelled."""
        async with anyio.create_task_group() as loops:
            loops.start_soon(self._redeliver)
            loops.start_soon(self._assignment.run)

    async def _redeliver(self) -> None:
        while True:
            due = self._redeliveries[0][0] if self._redeliveries else math.inf
            if due > anyio.current_time():
                self._redelivery_added = anyio.Event()
                with anyio.CancelScope(deadline=due):
                    await self._redelivery_added.wait()
                continue
            _, _, message, reader = heapq.heappop(self._redeliveries)
            self._ready.append((message, reader))
            self._changed.set()

    async def _close(self) -> None:
        """Finish sending back failed messages, commit the offsets, and leave the group."""
        self._ended = True
        self._changed.set()
        try:
            with anyio.move_on_after(CLOSE_TIMEOUT_S / 2, shield=True):
                while self._sending_back:
                    await self._wait()
            with anyio.move_on_after(CLOSE_TIMEOUT_S, shield=True):
                await self._assignment.close()
        finally:  # Otherwise the client's heartbeats would keep a share of the queues for ever.
            await self._services.membership.leave(self.group)


@asynccontextmanager
async def open_consumer(
    services: Services,
    group: str,
    subscriptions: Mapping[str, Subscription],
    options: ConsumeOptions,
    *,
    metrics: ClientMetrics | None = None,
) -> AsyncIterator[Consumer]:
    """Run a consumer in *group* for the duration of the block."""
    await check_filters(services, group, subscriptions.values())
    all_subscriptions = dict(subscriptions)
    if not options.broadcast:
        retries = retry_subscription(group)
        all_subscriptions[retries.topic] = retries
    async with open_tasks() as tasks:
        consumer = Consumer(services, tasks, group, all_subscriptions, options, metrics)
        version = int(options.opened_at_s * 1000)
        data = consumer_data(group, all_subscriptions, options, version)
        if (start := consumer._assignment.start).skips_history:
            data = evolve(data, skips_history=True)
            await start.open(subscriptions)
        on_id_conflict = None if options.broadcast else consumer._abort
        services.membership.join(
            data, consumer._rebalance_soon, on_id_conflict, offsets=consumer._assignment
        )
        tasks.start_soon(consumer._run, name=f"consumer {group}")
        try:
            with anyio.move_on_after(SUBSCRIBE_TIMEOUT_S):
                await consumer._assignment.wait_opened()
            with watched(services.pool.watch, consumer, group, subscriptions) as consumer._probe:
                yield consumer
                await consumer._drain()
        finally:
            await consumer._close()
