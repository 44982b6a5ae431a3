"""Consuming by pops: messages from any queue, each invisible to other members for a while.

    async with mq.pop_consumer("billing", "Orders", invisible_s=60) as messages:
        async for message in messages:
            async with message.ack_on_success():
                ...

Invariants:

* Queues are not assigned, and offsets not committed: the broker knows which message is invisible
  until when, and a group may have more members than queues.
* A message is acknowledged to the broker by its handle, once (`pop_acks`). If the acknowledgement
  is missing or lost, the broker delivers the message again after its invisible time, to any member.
* A message that waited here for its whole invisible time is not handed out: another member may have
  it by then.
* In order, the messages of a queue are handed out one after the other, and the broker gives out no
  more of the queue meanwhile. If one fails, those popped behind it are given back with it. A pop
  whose answer was lost is repeated with the same attempt id, so its messages are not lost.

The guarantees of the broker are in docs/features/pop.md.
"""

import logging
import random
import uuid
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager

import anyio
import anyio.lowlevel
from attrs import evolve, frozen

from dledger_py.client import retry
from dledger_py.client._tasks import Starter, open_tasks
from dledger_py.client.advice import Stall
from dledger_py.client.assignment import Services
from dledger_py.client.connection import Reply
from dledger_py.client.errors import (
    NOT_ADMITTED,
    ClientClosed,
    ClientError,
    ConsumerFailed,
    MalformedAnswer,
    ResponseError,
    consumer_not_admitted,
    subscription_refused,
)
from dledger_py.client.handover import IN_WORK_S
from dledger_py.client.messages import Message, Received, as_message, within
from dledger_py.client.metrics import ClientMetrics
from dledger_py.client.pop_acks import COMPLETE_S, Acknowledger
from dledger_py.client.pop_order import PopOrder
from dledger_py.client.pull import HELD_SLACK_S, records
from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import Subscription
from dledger_py.client.watching import Activity, Probe, watched
from dledger_py.remoting.commands.heartbeats import ConsumerData, ConsumeType
from dledger_py.remoting.commands.popping import (
    ANY_QUEUE,
    FROM_FIRST,
    FROM_LAST,
    ChangeInvisibleTime,
    Handle,
    Origin,
    PopMessage,
    PopReply,
    decode_handle,
    parse_popped,
)
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import parse_offset_message_id
from dledger_py.remoting.wire.schema import Malformed

logger = logging.getLogger(__name__)

POP_MESSAGES = 32
"""Messages per pop; brokers return no more."""

POLL_S = 15.0
"""How long the broker may hold a pop that finds nothing; Java's value."""

LOOK_S = 20.0
"""How often to look for new brokers of a topic."""

CLOSE_S = 5.0

UNHELD_PAUSE_S = 0.05
PUT_BACK_S = 1.0
"""After how long a message comes again that was handed out and not handled."""

FOUND = (
    ResponseCode.SUCCESS,
    ResponseCode.PULL_NOT_FOUND,
    ResponseCode.POLLING_FULL,
    ResponseCode.POLLING_TIMEOUT,
)


@frozen
class _Popped:
    """A popped message and the handle that acknowledges it."""

    message: Message
    handle: Handle
    until: float

    def topic(self, group: str) -> str:
        """The topic in which the message is stored."""
        return self.handle.real_topic(group, self.message.queue.topic)


class PopConsumer:
    """The messages that one member pops, as an async iterator. `Client.pop_consumer` makes it."""

    def __init__(
        self,
        services: Services,
        tasks: Starter,
        group: str,
        subscriptions: Mapping[str, Subscription],
        *,
        invisible_s: float,
        concurrency: int,
        from_first: bool,
        ordered: bool,
        now_s: Callable[[], float],
        metrics: ClientMetrics | None = None,
    ) -> None:
        self.group = group
        self._probe: Probe | None = None
        self._services = services
        self._tasks = tasks
        self._subscriptions = subscriptions
        self._invisible_ms = int(invisible_s * 1000)
        self._concurrency = concurrency
        self._init_mode = FROM_FIRST if from_first else FROM_LAST
        self._now_s = now_s
        self._metrics = metrics
        self._acknowledger = Acknowledger(services.asker, group)
        self._order: PopOrder[_Popped] | None = PopOrder() if ordered else None
        self._stall = Stall(group, concurrency)
        self._late = False
        self._missed: set[str] = set()
        self._ready: deque[_Popped] = deque()
        self._handed: dict[int, _Popped] = {}
        self._completing = 0
        self._popping: set[Queue] = set()
        self._news = anyio.Event()
        self._loops = anyio.CancelScope()
        self._failure: ConsumerFailed | None = None
        self._stopping = False
        self._ended = False

    # --- handing out -----------------------------------------------------------------------------

    def __aiter__(self) -> "PopConsumer":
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
            if len(self._handed) + self._completing < self._concurrency:
                while self._ready:
                    popped = self._ready.popleft()
                    self._tell()
                    if popped.until > anyio.current_time() and not (
                        self._probe
                        and self._probe.is_past(popped.handle.pop_ms + self._invisible_ms)
                    ):
                        self._handed[id(popped.message)] = popped
                        if self._metrics is not None:
                            self._metrics.handed_out(popped.message, self.group)
                        return popped.message
                    if self._order is not None:  # those behind it are visible again, too
                        self._order.release(popped.message.queue, popped)
            if self._news.is_set():
                self._news = anyio.Event()
            await self._stall.wait(self._news, len(self._handed))

    def stop(self) -> None:
        """Hand out no more messages: each iteration ends after its current message.

        The end of the block waits up to 10 s for messages that other tasks still handle.
        """
        self._stopping = True
        self._tell()

    async def drain(self) -> None:
        """After `stop`: wait for the messages that are being handled."""
        with anyio.move_on_after(IN_WORK_S):
            while self._stopping and self._handed:
                await self._wait()

    def acknowledge(self, message: Received) -> None:
        """*message* was handled."""
        if self._metrics is not None:
            self._metrics.completed(message, self.group, success=True)
        if (popped := self._taken_back(message)) is not None:
            self._complete(popped, self._ack)
            self._go_on(popped)

    def give_back(self, message: Received, after_s: float | None) -> None:
        """*message* failed: it comes again after *after_s*, or after a pause that grows with its
        failures."""
        if (popped := self._taken_back(message)) is not None:
            if after_s is None:
                after_s = self._pause_s(message.reconsume_times)
            self._return(popped, after_s)

    def put_back(self, message: Received) -> None:
        """*message* was not handled: it comes again soon."""
        if (popped := self._taken_back(message)) is not None:
            self._return(popped, PUT_BACK_S)

    def give_up(self, message: Received) -> None:
        """Send *message* to the dead letters of the group."""
        if (popped := self._taken_back(message)) is not None:
            self._complete(popped, self._dead_letter)
            self._go_on(popped)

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

    def _activity(self) -> Activity:
        return Activity(handling=bool(self._ready or self._handed), reporting=self._completing > 0)

    def _tell(self) -> None:
        self._news.set()

    async def _wait(self) -> None:
        if self._news.is_set():
            self._news = anyio.Event()
        await self._news.wait()

    # --- settling --------------------------------------------------------------------------------

    def _taken_back(self, message: Received) -> _Popped | None:
        """*message*, if it is still handed out. It is not handed out after this."""
        if self._metrics is not None:
            self._metrics.completed(message, self.group, success=False)
        self._stall.completed += 1
        popped = self._handed.pop(id(message), None)
        if popped is not None and not self._late and popped.until < anyio.current_time():
            self._late = True
            logger.warning(
                "%s: message %s was completed after its %g s: another member may have it by now."
                " Raise invisible_s= above what a handler takes",
                self.group,
                message.message_id,
                self._invisible_ms / 1000,
            )
        return None if self._ended else popped

    def _pause_s(self, returns: int) -> float:
        """The pause before a failed message comes again. In order its queue waits too, so the pause
        is shorter."""
        if self._order is not None:
            return retry.REDELIVERY_BACK_OFF.pause_s(returns + 1, random.random())
        return retry.DELAY_LEVELS_S[min(2 + returns, len(retry.DELAY_LEVELS_S) - 1)]

    def _go_on(self, popped: _Popped) -> None:
        """*popped* is complete: hand out the next message of its queue."""
        if self._order is not None:
            following = self._order.done(popped.message.queue, popped)
            if following is not None:
                self._ready.append(following)
                self._tell()

    def _return(self, popped: _Popped, after_s: float) -> None:
        """Let *popped* come again; in order, those behind it come again after it."""
        if self._order is not None:
            for each in self._order.release(popped.message.queue, popped):
                self._complete(each, self._change, 0.0)
        self._complete(popped, self._change, after_s)

    def _complete(
        self, popped: _Popped, how: Callable[..., Awaitable[None]], *arguments: object
    ) -> None:
        self._completing += 1
        self._tasks.start_soon(self._complete_now, popped, how, arguments)

    async def _complete_now(
        self, popped: _Popped, how: Callable[..., Awaitable[None]], arguments: tuple[object, ...]
    ) -> None:
        try:
            await how(popped, *arguments)
        except ClientError as error:
            logger.warning(
                "%s: the broker was not told what became of %s, so it comes again: %s",
                self.group,
                popped.message.message_id,
                error,
            )
        finally:
            self._completing -= 1
            self._tell()

    async def _ack(self, popped: _Popped) -> None:
        await self._acknowledger.acknowledge(popped.message.queue, popped.handle)

    async def _change(self, popped: _Popped, after_s: float) -> None:
        request = ChangeInvisibleTime(
            consumer_group=self.group,
            topic=popped.topic(self.group),
            queue_id=popped.handle.queue_id,
            extra_info=popped.handle.encode(),
            offset=popped.handle.offset,
            invisible_time=max(1, int(after_s * 1000)),
        )
        await self._services.asker.ask(popped.message.queue, request, COMPLETE_S)

    async def _dead_letter(self, popped: _Popped) -> None:
        message = popped.message
        request = SendBack(
            offset=parse_offset_message_id(message.offset_message_id)[2],
            group=self.group,
            delay_level=-1,
            origin_msg_id=message.message_id,
            origin_topic=message.topic,
            broker_name=message.queue.broker,
        )
        await self._services.asker.ask(message.queue, request, COMPLETE_S)
        await self._ack(popped)

    # --- popping ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Pop from every broker of every topic, until cancelled."""
        with self._loops:
            await self._run()

    async def _run(self) -> None:
        async with anyio.create_task_group() as loops:
            while True:
                for subscription in self._subscriptions.values():
                    for queue in await self._brokers(subscription.topic):
                        if queue not in self._popping:
                            self._popping.add(queue)
                            loops.start_soon(self._pop_again, queue, subscription)
                with anyio.move_on_after(LOOK_S if self._popping else 1.0):
                    await anyio.sleep_forever()

    async def _brokers(self, topic: str) -> list[Queue]:
        """One queue of each broker group, which stands for the group."""
        try:
            route = await self._services.routes.get(topic)
        except ClientClosed:
            self._fail(ConsumerFailed("the client was closed before its consumer"))
            return []
        except NOT_ADMITTED as error:
            self._fail(consumer_not_admitted(self.group, error))
            return []
        except ClientError as error:
            level = logging.DEBUG if topic in self._missed else logging.WARNING
            self._missed.add(topic)
            logger.log(level, "%s waits for topic %r: %s", self.group, topic, error)
            return []
        await self._services.membership.register_with(route.addresses)
        return [Queue(topic, name, 0) for name in sorted({q.broker for q in route.read_queues})]

    async def _pop_again(self, queue: Queue, subscription: Subscription) -> None:
        failures = 0
        attempt_id = None
        while True:
            while not self._capacity():
                await self._wait()
            if self._order is not None and not failures:
                attempt_id = uuid.uuid4().hex
            try:
                await self._pop(queue, subscription, attempt_id)
                failures = 0
            except ClientClosed:
                self._fail(ConsumerFailed("the client was closed before its consumer"))
                return
            except NOT_ADMITTED as error:
                self._fail(consumer_not_admitted(self.group, error))
                return
            except ClientError as error:
                if isinstance(error, ResponseError) and (
                    error.code == ResponseCode.SUBSCRIPTION_PARSE_FAILED
                ):
                    self._fail(subscription_refused(subscription.expression, error))
                    return
                failures += 1
                level = logging.WARNING if failures == 3 else logging.DEBUG
                logger.log(level, "%s cannot pop %s at the moment: %s", self.group, queue, error)
                await anyio.sleep(retry.CONSUME_BACK_OFF.pause_s(failures, random.random()))

    def _capacity(self) -> int:
        """How many more messages may be popped."""
        behind = self._order.behind if self._order is not None else 0
        here = len(self._handed) + len(self._ready) + behind + self._completing
        return max(0, self._concurrency - here)

    async def _pop(self, queue: Queue, subscription: Subscription, attempt_id: str | None) -> None:
        asked_at = anyio.current_time()
        request = PopMessage(
            consumer_group=self.group,
            topic=queue.topic,
            queue_id=ANY_QUEUE,
            max_msg_nums=min(POP_MESSAGES, self._capacity()),
            invisible_time=self._invisible_ms,
            poll_time=int(POLL_S * 1000),
            born_time=int(self._now_s() * 1000),
            init_mode=self._init_mode,
            exp_type=subscription.expression_type,
            exp=subscription.expression,
            order=self._order is not None,
            attempt_id=attempt_id,
        )
        reply = await self._services.asker.once(queue, request, POLL_S + HELD_SLACK_S, FOUND)
        if reply.code == ResponseCode.SUCCESS:
            self._take(queue, subscription, reply)
        elif anyio.current_time() - asked_at < UNHELD_PAUSE_S:
            await anyio.sleep(UNHELD_PAUSE_S)

    def _take(self, queue: Queue, subscription: Subscription, reply: Reply[PopReply]) -> None:
        until = anyio.current_time() + reply.header.invisible_time / 1000
        try:
            handles = _handles(queue, reply)
        except Malformed as error:
            raise MalformedAnswer(f"the broker of {queue}", str(error)) from error
        taken: dict[Queue, list[_Popped]] = {}
        for record, (handle, count) in zip(records(queue, reply.body), handles, strict=True):
            where = Queue(queue.topic, queue.broker, record.queue_id)
            if self._order is not None:
                record = evolve(record, reconsume_times=count)
            popped = _Popped(as_message(record, where, self), handle, until)
            if subscription.wants(popped.message.tag):
                taken.setdefault(where, []).append(popped)
            else:  # its tag has the same hash as one that is subscribed to
                self._complete(popped, self._ack)
        for where, all_of_it in taken.items():
            self._make_ready(where, all_of_it)
        self._tell()

    def _make_ready(self, queue: Queue, popped: list[_Popped]) -> None:
        if self._metrics is not None:
            self._metrics.received((each.message for each in popped), self.group)
        if self._order is None:
            self._ready.extend(popped)
            return
        first = self._order.put(queue, popped)
        assert first is not None
        self._ready = deque(each for each in self._ready if each.message.queue != queue)
        self._ready.append(first)

    def _fail(self, error: ConsumerFailed) -> None:
        self._failure = self._failure or error
        self._tell()

    async def close(self) -> None:
        """Finish the requests about messages, and leave the group."""
        self._loops.cancel()
        self._give_back_ready()
        with anyio.move_on_after(CLOSE_S / 2, shield=True):
            while self._completing:
                await self._wait()
        self._ended = True
        self._tell()
        with anyio.move_on_after(CLOSE_S, shield=True):
            await self._services.membership.leave(self.group)

    def _give_back_ready(self) -> None:
        """Give back what was not handed out. It becomes visible after `POLL_S`, not at once: the
        broker may still hold a pop of this member, and would answer it with these messages."""
        soon = anyio.current_time() + POLL_S
        while self._ready:
            popped = self._ready.popleft()
            if popped.until > soon:
                self._return(popped, POLL_S)


def _handles(queue: Queue, reply: Reply[PopReply]) -> list[tuple[Handle, int]]:
    """The handle of each message in *reply*, and how often it was popped in order before.

    **Raises** Malformed.
    """
    header = reply.header
    listed = parse_popped(header)
    places: dict[tuple[Origin, int], int] = {}
    handles = []
    for record in records(queue, reply.body):
        text = record.property(property_text.POP_CK)
        if text is not None:
            handles.append((decode_handle(text), 0))
            continue
        key = (Origin.TOPIC if record.topic == queue.topic else Origin.RETRY, record.queue_id)
        place = places[key] = places.get(key, -1) + 1
        of_queue = listed.get(key)
        if of_queue is None or place >= len(of_queue.offsets):
            raise Malformed(f"a message of queue {record.queue_id} has no handle")
        handle = Handle(
            first_offset=of_queue.first_offset,
            pop_ms=header.pop_time,
            invisible_ms=header.invisible_time,
            revive_qid=header.revive_qid,
            origin=of_queue.origin,
            broker_name=queue.broker,
            queue_id=record.queue_id,
            offset=of_queue.offsets[place],
        )
        handles.append((handle, of_queue.counts[place]))
    return handles


@asynccontextmanager
async def open_pop_consumer(
    services: Services,
    group: str,
    subscriptions: Mapping[str, Subscription],
    *,
    invisible_s: float,
    concurrency: int,
    from_first: bool,
    ordered: bool,
    now_s: Callable[[], float],
    metrics: ClientMetrics | None = None,
) -> AsyncIterator[PopConsumer]:
    """A member of *group* that pops, for as long as the block lasts."""
    version = int(now_s() * 1000)
    async with open_tasks() as tasks:
        consumer = PopConsumer(
            services,
            tasks,
            group,
            subscriptions,
            invisible_s=invisible_s,
            concurrency=concurrency,
            from_first=from_first,
            ordered=ordered,
            now_s=now_s,
            metrics=metrics,
        )
        data = ConsumerData(
            group_name=group,
            consume_type=ConsumeType.CONSUME_POP,
            subscription_data_set=tuple(each.data(version) for each in subscriptions.values()),
        )
        services.membership.join(data, lambda: None)
        tasks.start_soon(consumer.run, name=f"{group} pops")
        try:
            with watched(services.pool.watch, consumer, group, subscriptions) as consumer._probe:
                yield consumer
                await consumer.drain()
        finally:
            await consumer.close()
