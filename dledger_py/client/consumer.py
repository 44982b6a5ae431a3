"""Consuming as a member of a group: handing out messages, and hearing what became of them.

    async with mq.consumer("billing", {"Orders": "paid || shipped"}) as messages:
        async for message in messages:
            async with message.ack_on_success():
                ...

Invariants:

* Delivery is at least once. A queue's committed offset never passes a message that was not
  acknowledged, so a crash, or a queue that moves to another member, repeats messages and skips
  none.
* A message that failed is sent back to the broker, which counts the retry and delivers it later to
  any member, or moves it to the dead letters. It is complete here once the broker has it. If the
  broker does not accept it, this member delivers it again itself.
* When broadcasting, a message that failed is tried again by its own member; past the consumer's
  limit, if it has one, it is dropped and logged.
* In order, a message that failed blocks its queue and is tried again here; past the consumer's
  limit, if it has one, it goes to the dead letters.
* At most `concurrency` messages are handed out, or on their way back to the broker, at a time. Any
  number of tasks may iterate.

See also: `assignment` (which queues this member reads), `queue_reader` (reading one of them).
"""

import heapq
import logging
import random
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from itertools import count

import anyio
import anyio.lowlevel
from attrs import evolve

from dledger_py.client.consume.advice import Stall
from dledger_py.client.consume.assignment import QueueAssignment, Services
from dledger_py.client.consume.handover import IN_WORK_S
from dledger_py.client.consume.in_order import InOrder
from dledger_py.client.consume.queue_reader import QueueReader
from dledger_py.client.errors import ClientError, ConsumerFailed
from dledger_py.client.messages import Message, Received, within
from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import (
    ConsumeOptions,
    From,
    Subscription,
    checked_place,
    consumer_data,
    retries_of,
)
from dledger_py.client.telemetry.metrics import ClientMetrics
from dledger_py.client.telemetry.probes import Activity, Probe, watched
from dledger_py.client.transport import retry
from dledger_py.client.transport.tasks import Starter, open_tasks
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.wire.message import parse_offset_message_id

logger = logging.getLogger(__name__)

CLOSE_S = 5.0
"""How long a consumer that ends may take to commit and to leave the group, even when cancelled."""

SEND_BACK_S = 5.0
"""How long to try to send a message back to the broker, before it is delivered again here."""

DEAD_LETTER = -1
"""The delay level that means: to the dead letters."""

SOON = 1
"""The shortest delay level: 1 s."""

NEVER_DEAD = 2**31 - 1
"""The maximum of retries for a message that did not fail: it never becomes a dead letter."""


class Consumer:
    """The messages of one member of a group, as an async iterator. `Client.consumer` makes it."""

    def __init__(
        self,
        services: Services,
        tasks: Starter,
        group: str,
        subscriptions: Mapping[str, Subscription],
        manner: ConsumeOptions,
        metrics: ClientMetrics | None = None,
    ) -> None:
        self.group = group
        self._delivering: dict[Queue, QueueReader] = {}  # kept only for a probe
        self._probe: Probe | None = None
        self._services = services
        self._tasks = tasks
        self._options = manner
        self._tracer = services.tracer
        self._metrics = metrics
        self._assignment = QueueAssignment(services, tasks, group, subscriptions, manner, self)
        self._stall = Stall(group, manner.concurrency)
        self._ready: deque[tuple[Message, QueueReader]] = deque()
        self._handed: dict[int, tuple[Message, QueueReader]] = {}
        self._returning: dict[int, QueueReader] = {}
        self._by_queue: InOrder[QueueReader, Message] | None = InOrder() if manner.ordered else None
        self._deferred: list[tuple[float, int, Message, QueueReader]] = []
        self._tick = count()
        self._news = anyio.Event()
        self._to_redeliver = anyio.Event()
        self._failure: ConsumerFailed | None = None
        self._stopping = False
        self._ended = False

    @property
    def queues(self) -> tuple[Queue, ...]:
        """The queues that are assigned to this member."""
        return self._assignment.queues

    async def seek(self, queue: Queue, to: int | From) -> None:
        """Continue reading *queue*, one of `queues`, at an offset, a time, or its first or last
        message.

        Messages of the queue that were read and not acknowledged are dropped, and acknowledging
        them has no effect. The new place is committed like any other.

        **Raises** NoQueue if the queue is not assigned to this member; ClientError.
        """
        if isinstance(to, int):
            if to < 0:
                raise ValueError(f"offset {to}: 0 or more is expected")
        else:
            checked_place(to)
        await self._assignment.seek(queue, to)

    # --- handing out -----------------------------------------------------------------------------

    def __aiter__(self) -> "Consumer":
        return self

    async def __anext__(self) -> Message:
        if self._probe is not None:
            self._probe.asked_by(anyio.get_current_task())
        await anyio.lowlevel.checkpoint()
        while True:
            if self._failure is not None:
                raise self._failure
            if self._ended or self._stopping:
                raise StopAsyncIteration
            if len(self._handed) + len(self._returning) < self._options.concurrency:
                while self._ready:
                    message, reader = self._ready.popleft()
                    if reader.delivers(message):
                        self._handed[id(message)] = (message, reader)
                        if self._tracer is not None:
                            self._tracer.handed_out(message, self.group)
                        if self._metrics is not None:
                            self._metrics.handed_out(message, self.group)
                        return message
            if self._news.is_set():
                self._news = anyio.Event()
            held_back = self._by_queue is not None and self._by_queue.holds_back
            await self._stall.wait(self._news, len(self._handed), held_back=held_back)

    def stop(self) -> None:
        """Hand out no more messages: each iteration ends after its current message.

        The end of the block waits up to 10 s for messages that other tasks still handle.
        """
        self._stopping = True
        self._news.set()

    async def drain(self) -> None:
        """After `stop`: wait for the messages that are being handled."""
        with anyio.move_on_after(IN_WORK_S):
            while self._stopping and self._handed:
                if self._news.is_set():
                    self._news = anyio.Event()
                await self._news.wait()

    def acknowledge(self, message: Received) -> None:
        """*message* was handled; only the first call about a delivery counts."""
        if self._tracer is not None:
            self._tracer.delivery_ended(message, self.group, success=True)
        if self._metrics is not None:
            self._metrics.completed(message, self.group, success=True)
        self._stall.completed += 1
        handed = self._handed.pop(id(message), None)
        if handed is not None:
            self._complete(*handed)

    def give_back(self, message: Received, after_s: float | None) -> None:
        """*message* failed: deliver it again, after *after_s* or after a growing pause."""
        handed = self._taken_back(message)
        if handed is None:
            return
        if self._by_queue is None and not self._options.broadcast:
            level = 0 if after_s is None else retry.delay_level(after_s)
            self._return(*handed, level, after_s)
            return
        most = self._options.max_reconsume_times
        if most is None or message.delivery_attempt <= most:
            self._deliver_again(*handed, after_s)
        else:
            self._dead_letter(*handed, after_s)

    def give_up(self, message: Received) -> None:
        """Send *message* to the dead letters of the group."""
        if (handed := self._taken_back(message)) is not None:
            self._dead_letter(*handed, None)

    def put_back(self, message: Received) -> None:
        """*message* was not handled: deliver it to this member again."""
        if (handed := self._taken_back(message)) is not None:
            self._deliver_again(*handed, None, failed=False)

    def _taken_back(self, message: Received) -> tuple[Message, QueueReader] | None:
        """*message*, which was not handled, if it is still handed out. It is not handed out after
        this."""
        if self._tracer is not None:
            self._tracer.delivery_ended(message, self.group, success=False)
        if self._metrics is not None:
            self._metrics.completed(message, self.group, success=False)
        self._stall.completed += 1
        return self._handed.pop(id(message), None)

    async def reply(
        self,
        message: Received,
        body: bytes,
        properties: Mapping[str, str] | None,
        timeout_s: float | None,
    ) -> None:
        """Reply to the request *message*."""
        left_s = within(timeout_s, self._services.timeout_s)
        await self._services.replier.reply(message, body, properties, left_s)

    def _complete(self, message: Message, reader: QueueReader) -> None:
        if reader.complete(message) and self._by_queue is not None:
            following = self._by_queue.done(reader)
            if following is not None:
                self._ready.append((following, reader))
        self._news.set()

    def _dead_letter(self, message: Message, reader: QueueReader, after_s: float | None) -> None:
        if not self._options.broadcast:
            self._return(message, reader, DEAD_LETTER, after_s)
            return
        logger.error("%s drops message %s of %s", self.group, message.message_id, message.queue)
        self._complete(message, reader)

    def _return(
        self, message: Message, reader: QueueReader, level: int, after_s: float | None
    ) -> None:
        if self._ended:
            return  # the group was left: the next reader of the queue gets it again
        self._returning[id(message)] = reader
        name = f"{self.group} sends {message.message_id} back"
        self._tasks.start_soon(self._send_back, message, reader, level, after_s, name=name)

    async def _send_back(
        self, message: Message, reader: QueueReader, level: int, after_s: float | None
    ) -> None:
        try:
            await self._ask_back(message, level, self._options.max_reconsume_times)
        except ClientError as error:
            logger.warning(
                "%s: the broker does not take %s back, it is delivered again from here: %s",
                self.group,
                message.message_id,
                error,
            )
            self._deliver_again(message, reader, after_s)
        else:
            self._complete(message, reader)
        finally:
            del self._returning[id(message)]
            self._news.set()

    async def _ask_back(self, message: Message, level: int, times_max: int | None) -> None:
        request = SendBack(
            offset=parse_offset_message_id(message.offset_message_id)[2],
            group=self.group,
            delay_level=level,
            origin_msg_id=message.message_id,
            origin_topic=message.topic,
            max_reconsume_times=times_max,
            broker_name=message.queue.broker,
        )
        await self._services.asker.ask(message.queue, request, SEND_BACK_S)

    async def return_stragglers(self, reader: QueueReader) -> None:
        """Send back to the broker the messages that are being handled and have acknowledged ones
        behind them, so that the acknowledged ones are not repeated together with them. Those that
        the broker does not accept are repeated so."""
        if not self._assignment.has_retries():
            return  # such a broker drops messages that are sent back

        async def give(message: Message) -> None:
            try:
                await self._ask_back(message, SOON, NEVER_DEAD)
            except ClientError as error:
                logger.debug("%s: %s is not taken back: %s", self.group, message.message_id, error)
            else:
                reader.complete(message)

        async with anyio.create_task_group() as tasks:
            for message in reader.stragglers():
                tasks.start_soon(give, message)

    def _deliver_again(
        self, message: Message, reader: QueueReader, after_s: float | None, *, failed: bool = True
    ) -> None:
        self._news.set()
        again = evolve(message, delivery_attempt=message.delivery_attempt + failed)
        if not reader.replace(message, again):
            return  # the queue is assigned to another member
        if after_s is None:
            failures = message.delivery_attempt
            after_s = retry.REDELIVERY_BACK_OFF.pause_s(failures, random.random())
        due = anyio.current_time() + after_s
        heapq.heappush(self._deferred, (due, next(self._tick), again, reader))
        self._to_redeliver.set()

    def deliver(self, reader: QueueReader, messages: Sequence[Message]) -> None:
        """Take the *messages* that *reader* has read."""
        if self._probe is not None:
            self._delivering[reader.queue] = reader
        if self._metrics is not None:
            self._metrics.received(messages, self.group)
        if self._by_queue is not None:
            first = self._by_queue.add(reader, messages)
            messages = () if first is None else (first,)
        self._ready.extend((message, reader) for message in messages)
        self._news.set()

    def forget(self, reader: QueueReader) -> None:
        """Hand out nothing more that *reader* has read."""
        if self._by_queue is not None:
            self._by_queue.forget(reader)

    async def wait_completed(self, reader: QueueReader) -> None:
        """Wait until no message of *reader* is handed out or on its way back to the broker."""
        while any(each is reader for _, each in self._handed.values()) or any(
            each is reader for each in self._returning.values()
        ):
            if self._news.is_set():
                self._news = anyio.Event()
            await self._news.wait()

    wait_settled = wait_completed  # the released name

    def fail(self, error: ConsumerFailed) -> None:
        """End the consumer: every iteration raises *error*."""
        self._failure = self._failure or error
        self._news.set()

    def _activity(self) -> Activity:
        return Activity(
            handling=bool(self._ready or self._handed or self._deferred),
            reporting=bool(self._returning),
            positions={each.queue: each.position for each in tuple(self._delivering.values())},
        )

    # --- the tasks -------------------------------------------------------------------------------

    def rebalance_soon(self) -> None:
        """Check now which queues are assigned to this member."""
        self._assignment.rebalance_soon()

    async def run(self) -> None:
        """Assign queues, commit and redeliver, until cancelled."""
        async with anyio.create_task_group() as loops:
            loops.start_soon(self._redeliver)
            loops.start_soon(self._assignment.run)

    async def _redeliver(self) -> None:
        while True:
            if not self._deferred:
                self._to_redeliver = anyio.Event()
                await self._to_redeliver.wait()
            left_s = self._deferred[0][0] - anyio.current_time()
            if left_s > 0:
                with anyio.move_on_after(left_s):
                    self._to_redeliver = anyio.Event()
                    await self._to_redeliver.wait()
                continue
            _, _, message, reader = heapq.heappop(self._deferred)
            self._ready.append((message, reader))
            self._news.set()

    async def close(self) -> None:
        """Wait until the messages on their way back arrive, commit what is acknowledged, and leave
        the group."""
        self._ended = True
        self._news.set()
        with anyio.move_on_after(CLOSE_S / 2, shield=True):
            while self._returning:
                if self._news.is_set():
                    self._news = anyio.Event()
                await self._news.wait()
        with anyio.move_on_after(CLOSE_S, shield=True):
            await self._assignment.close()
            await self._services.membership.leave(self.group)


@asynccontextmanager
async def open_consumer(
    services: Services,
    group: str,
    subscriptions: Mapping[str, Subscription],
    options: ConsumeOptions,
    *,
    version: int,
    metrics: ClientMetrics | None = None,
) -> AsyncIterator[Consumer]:
    """A member of *group* for as long as the block lasts."""
    everything = dict(subscriptions)
    if not options.broadcast:
        retries = retries_of(group)
        everything[retries.topic] = retries
    async with open_tasks() as tasks:
        consumer = Consumer(services, tasks, group, everything, options, metrics)
        data = consumer_data(group, everything, options, version)
        on_taken = None if options.broadcast else consumer.fail
        services.membership.join(data, consumer.rebalance_soon, on_taken)
        tasks.start_soon(consumer.run, name=f"consumer {group}")
        try:
            with watched(services.pool.watch, consumer, group, subscriptions) as consumer._probe:
                yield consumer
                await consumer.drain()
        finally:
            await consumer.close()
