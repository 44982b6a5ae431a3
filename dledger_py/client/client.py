"""Client: sends, consumes, pulls and commits offsets over one connection per server.

    async with connect("127.0.0.1:9876") as mq:
        receipt = await mq.send("Orders", b"...", tag="paid", keys=["o-1"], group="o-1")

All tasks of a program may share one client. Its own tasks run in the task group of the `async with`
block: none runs before the block or after it. Guarantees are in docs/client.md.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from datetime import datetime, timedelta
from typing import Literal

import anyio
import msgspec

from dledger_py.client.consume.assignment import Services
from dledger_py.client.consumer import Consumer, open_consumer
from dledger_py.client.environment import ClientEnvironment
from dledger_py.client.errors import (
    NOT_ADMITTED,
    NoReply,
    NoRoute,
    SendUncertain,
)
from dledger_py.client.messages import (
    BODY_BYTES_MAX,
    Message,
    Outgoing,
    Receipt,
    checked_body,
    checked_topic,
    delay_properties,
    render_properties,
    within,
)
from dledger_py.client.pop_consumer import PopConsumer, open_pop_consumer
from dledger_py.client.produce.producer import EncodedSend, Producer, Sender, receipt_of
from dledger_py.client.produce.recall import recall
from dledger_py.client.produce.request_reply import Replier, Requests
from dledger_py.client.produce.unique_ids import UniqueIds
from dledger_py.client.pull import Puller, PullResult
from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import (
    ConsumeOptions,
    From,
    Selection,
    checked_group,
    checked_place,
    parse_subscriptions,
)
from dledger_py.client.telemetry.message_trace import PRODUCER_GROUP as TRACE_GROUP
from dledger_py.client.telemetry.message_trace import TracedProducer, Tracer
from dledger_py.client.telemetry.metrics import ClientMetrics, MeasuredSender
from dledger_py.client.telemetry.trace_context import with_context
from dledger_py.client.transactions import Check, Transaction, TransactionProducer
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.heartbeats import Heartbeats
from dledger_py.client.transport.member_choice import MemberChooser
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.routes import RouteCache
from dledger_py.client.transport.stable_addresses import StableConnections
from dledger_py.client.transport.tasks import Starter
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import BatchItem, encode_batch_body
from dledger_py.remoting.wire.properties import CORRELATION_ID

PRODUCER_GROUP = "python-producer"

PULL_GROUP = "DEFAULT_CONSUMER"
"""The consumer group that pulls use by default: brokers have it without its being created."""

INVISIBLE_S_MAX = 300.0
"""The longest invisible time that this client asks for, as Java's. Brokers allow 12 hours."""

_render = msgspec.json.encode


class Client:
    """A connected client. `connect` makes it."""

    def __init__(
        self,
        tasks: Starter,
        pool: Pool,
        routes: RouteCache,
        *,
        client_id: str,
        address: str,
        producer_group: str,
        check: Check | None,
        trace: bool,
        timeout_s: float,
        surroundings: ClientEnvironment,
        metrics: ClientMetrics | None = None,
    ) -> None:
        members = MemberChooser()
        asker = QueueRequester(pool, routes, members)
        self.client_id = client_id
        self._timeout_s = timeout_s
        self._now_s = surroundings.now_s
        self._ids = UniqueIds(address, surroundings)
        self._tracer: Tracer | None = None
        sending = (pool, routes, members)
        if trace:
            untraced = Producer(*sending, TRACE_GROUP, self._now_s)
            self._tracer = Tracer(untraced, producer_group, self._ids.make, self._now_s)
            tasks.start_soon(self._tracer.run, name="message trace")
            traced = TracedProducer(*sending, producer_group, self._now_s)
            traced.tracer = self._tracer
            self._producer: Sender = traced
        else:
            self._producer = Producer(*sending, producer_group, self._now_s)
        self._metrics = metrics
        if metrics is not None:
            self._producer = MeasuredSender(self._producer, metrics)
        self._puller = Puller(routes, asker)
        self._membership = Heartbeats(pool, routes, client_id, producer_group)
        self._stable_connections = StableConnections(tasks, pool, routes, self._membership)
        replier = Replier(routes, asker, producer_group, self._ids.make, self._now_s)
        self._services = Services(
            pool, routes, asker, self._membership, replier, timeout_s, self._tracer, tasks
        )
        self._requests = Requests(routes, self._membership)
        self._transactions = TransactionProducer(
            tasks, self._producer, asker, self._membership, producer_group, check, self._tracer
        )
        if check is not None:
            self._membership.heartbeat_everywhere()

    async def _heartbeat(self) -> None:
        """Send heartbeats to the brokers until the client is closed."""
        await self._membership.run()

    async def _close_trace(self) -> None:
        """Send the trace records that are left."""
        if self._tracer is not None:
            await self._tracer.close()

    def _serve(self, connection: Connection, frame: Frame) -> None:
        """Handle a request that a server sends to this client."""
        match frame.code:
            case RequestCode.NOTIFY_CONSUMER_IDS_CHANGED:
                self._membership.changed(frame.fields.get("consumerGroup", ""))
            case RequestCode.CHECK_TRANSACTION_STATE:
                self._transactions.asked(connection, frame)
            case RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT:
                self._requests.arrived(connection, frame)
            case _:
                remark = f" request type {frame.code} not supported"
                code = ResponseCode.REQUEST_CODE_NOT_SUPPORTED
                connection.answer_nowait(frame, code, remark=remark)

    # --- sending ---------------------------------------------------------------------------------

    async def send(
        self,
        topic: str,
        body: bytes,
        *,
        tag: str | None = None,
        keys: Iterable[str] = (),
        group: str | None = None,
        properties: Mapping[str, str] | None = None,
        queue: int | None = None,
        delay: timedelta | datetime | None = None,
        timeout_s: float | None = None,
    ) -> Receipt:
        """Store one message and return where it is.

        *group* is a FIFO key: messages with one key go to one queue, in the order of sends that
        waited for each other. *queue* chooses the queue by number. *tag* and *properties* are what
        consumers filter by; *keys* are words that find the message later. With *delay*, consumers
        see the message after that span, or at that time; until then `recall` can take it back.

        **Durability**: on return the broker has acknowledged the message. With this broker's
        default settings it is on disk at a majority of the group.

        **Raises** SendRefused: the message was not stored. SendUncertain: it may have been stored.
        ValueError or TypeError: an argument is wrong, and nothing was sent.
        """
        unique_id = self._ids.make()
        if delay is not None:
            properties = {**(properties or {}), **delay_properties(delay)}
        encoded = EncodedSend(
            RequestCode.SEND_MESSAGE_V2,
            checked_topic(topic),
            unique_id,
            _render(render_properties(unique_id, tag, keys, group, with_context(properties))),
            checked_body(body),
            group,
            queue,
        )
        frame, stored_in = await self._producer.send(encoded, within(timeout_s, self._timeout_s))
        return receipt_of(encoded, frame, stored_in)

    async def recall(self, receipt: Receipt) -> None:
        """Take back a message that was sent with a delay and is not due yet.

        **Durability**: on return the message will not be delivered, also after a change of leader.

        **Raises** ResponseError with code 604 if the message was delivered already; ValueError if
        it was sent without a delay.
        """
        await recall(receipt, self._services, self._timeout_s)

    async def send_batch(
        self,
        topic: str,
        messages: Sequence[bytes | Outgoing],
        *,
        group: str | None = None,
        queue: int | None = None,
        timeout_s: float | None = None,
    ) -> tuple[Receipt, ...]:
        """Store *messages* together, all or none, in one queue at consecutive offsets.

        **Raises** as `send`; ValueError if there are none, or if they have more than 4 MiB
        together.
        """
        if not messages:
            raise ValueError("a batch of no messages: at least one is expected")
        items, ids = [], []
        for message in messages:
            outgoing = message if isinstance(message, Outgoing) else Outgoing(body=message)
            unique_id = self._ids.make()
            text = render_properties(
                unique_id, outgoing.tag, outgoing.keys, group, with_context(outgoing.properties)
            )
            ids.append(unique_id)
            items.append(BatchItem(0, checked_body(outgoing.body), text.encode()))
        body = encode_batch_body(items)
        if len(body) > BODY_BYTES_MAX:
            raise ValueError(f"batch of {len(body)} bytes: at most {BODY_BYTES_MAX} fit")
        encoded = EncodedSend(
            RequestCode.SEND_BATCH_MESSAGE,
            checked_topic(topic),
            ids[0],
            _render(f"UNIQ_KEY\x01{ids[0]}\x02WAIT\x01true\x02"),
            body,
            group,
            queue,
        )
        frame, stored_in = await self._producer.send(encoded, within(timeout_s, self._timeout_s))
        first = receipt_of(encoded, frame, stored_in)
        offset_ids = first.offset_message_id.split(",")
        if len(offset_ids) != len(ids):
            raise SendUncertain(
                topic, ids[0], f"{len(offset_ids)} ids came for {len(ids)} messages"
            )
        return tuple(
            Receipt(
                message_id=unique_id,
                offset_message_id=offset_id,
                topic=topic,
                broker=first.broker,
                queue_id=first.queue_id,
                queue_offset=first.queue_offset + place,
                status=first.status,
            )
            for place, (unique_id, offset_id) in enumerate(zip(ids, offset_ids, strict=True))
        )

    async def send_oneway(
        self,
        topic: str,
        body: bytes,
        *,
        tag: str | None = None,
        keys: Iterable[str] = (),
        group: str | None = None,
        properties: Mapping[str, str] | None = None,
        queue: int | None = None,
        timeout_s: float | None = None,
    ) -> str:
        """Send one message without waiting for an acknowledgement, and return its unique id.

        The message may be lost, and the client does not hear of it.

        **Raises** ClientError if no broker could be reached.
        """
        encoded = self._encode(topic, body, tag, keys, group, properties, queue)
        await self._producer.tell(encoded, within(timeout_s, self._timeout_s))
        return encoded.unique_id

    async def request(
        self,
        topic: str,
        body: bytes,
        *,
        tag: str | None = None,
        keys: Iterable[str] = (),
        group: str | None = None,
        properties: Mapping[str, str] | None = None,
        queue: int | None = None,
        timeout_s: float | None = None,
    ) -> Message:
        """Send a message and wait for the reply of one of its consumers (`Message.reply`).

        The options are those of `send`. *timeout_s* covers the send and the reply. A broker passes
        the reply on; it is not stored.

        **Raises** NoReply: the request was stored and no reply came in time; it may have been
        handled. Otherwise as `send`.
        """
        left_s = within(timeout_s, self._timeout_s)
        due = anyio.current_time() + left_s
        asking = self._requests.properties(left_s)
        given = {**(properties or {}), **asking}
        encoded = self._encode(topic, body, tag, keys, group, given, queue)
        with anyio.move_on_after(left_s):
            with suppress(NoRoute, *NOT_ADMITTED):  # the send raises a better error
                await self._requests.be_known(topic)
        async with self._requests.expecting(asking[CORRELATION_ID]) as reply:
            await self._producer.send(encoded, due - anyio.current_time())
            with anyio.move_on_after(due - anyio.current_time()):
                return await reply.wait()
        raise NoReply(topic, encoded.unique_id, left_s)

    def transaction(
        self,
        topic: str,
        body: bytes,
        *,
        tag: str | None = None,
        keys: Iterable[str] = (),
        group: str | None = None,
        properties: Mapping[str, str] | None = None,
        queue: int | None = None,
        delay: timedelta | datetime | None = None,
        timeout_s: float | None = None,
    ) -> AbstractAsyncContextManager[Transaction]:
        """Send a message if the block succeeds, and only then.

        On entry the broker stores the message as *half*: no consumer sees it. When the block ends,
        the message is committed. When the block raises, is cancelled, or has called `roll_back()`,
        it is rolled back, and the error propagates. The options are those of `send`; *timeout_s* is
        the deadline of the entry and of the commit, each.

        If the broker hears neither commit nor roll-back, it asks after 6 s, and then every 30 s. It
        asks the connected clients of the producer group: the client that sent the message answers
        from memory, others by their `connect(check=)`. A `check` has to find out whether the work
        of the block was done, so give the message a key under which that work can be found.

        **Raises** on entry as `send`: the block does not run, and what may have been stored is
        rolled back. On exit CommitUncertain: the commit was not confirmed in time. The message will
        be committed when the broker asks, so do not undo the work of the block.
        """
        given = {**(properties or {}), **self._transactions.properties()}
        if delay is not None:
            given |= delay_properties(delay)
        encoded = self._encode(topic, body, tag, keys, group, given, queue)
        return self._transactions.open(encoded, within(timeout_s, self._timeout_s))

    def _encode(
        self,
        topic: str,
        body: bytes,
        tag: str | None,
        keys: Iterable[str],
        group: str | None,
        properties: Mapping[str, str] | None,
        queue: int | None,
    ) -> EncodedSend:
        """One message, ready to be sent. `send` repeats this code, because a call costs it too
        much."""
        unique_id = self._ids.make()
        return EncodedSend(
            RequestCode.SEND_MESSAGE_V2,
            checked_topic(topic),
            unique_id,
            _render(render_properties(unique_id, tag, keys, group, with_context(properties))),
            checked_body(body),
            group,
            queue,
        )

    # --- consuming -------------------------------------------------------------------------------

    def consumer(
        self,
        group: str,
        subscriptions: Mapping[str, Selection] | Sequence[str] | str,
        *,
        concurrency: int = 16,
        from_: From = "last",
        ordered: bool = False,
        broadcast: bool = False,
        max_reconsume_times: int | None = None,
    ) -> AbstractAsyncContextManager[Consumer]:
        """Join *group* until the block ends, and read the queues that are assigned to this member.

        *subscriptions* maps topics to tags ("a || b", "*" for all) or to `Sql("amount > 5")`.

        **Acknowledge every message**: by `ack_on_success` or `ack`, or hand it back by `nack` or
        `reject`. At most *concurrency* messages are handed out at a time; a consumer that
        acknowledges none of them gets no more. *concurrency* starts no tasks: one loop handles one
        message at a time, and handling several at once takes several tasks.

        *from_* says where to begin in a queue for which the group has never committed an offset. A
        message that failed is delivered again up to *max_reconsume_times* (by default what the
        broker has for the group, usually 16), and then goes to the dead letters.

        With *ordered*, the messages of a queue (and so those of one FIFO key) are handed out one by
        one, each after the one before was acknowledged, and no other member reads that queue
        meanwhile. A message that failed is tried again in its place, after 1 s, 2 s, ... 60 s or
        `retry_after`: without limit, unless *max_reconsume_times* is given.

        With *broadcast*, every member reads all messages, beginning at *from_*. The group then has
        no committed offsets, and the broker does not deliver again.
        """
        checked_group(group)
        if max_reconsume_times is not None and max_reconsume_times < 0:
            raise ValueError(f"max_reconsume_times {max_reconsume_times}: 0 or more is expected")
        if concurrency < 1:
            raise ValueError(f"concurrency {concurrency}: at least 1 is expected")
        if ordered and broadcast:
            raise ValueError("ordered=True and broadcast=True: one of them is possible")
        checked_place(from_)
        return open_consumer(
            self._services,
            group,
            parse_subscriptions(subscriptions, checked_topic),
            ConsumeOptions(
                concurrency=concurrency,
                from_=from_,
                max_reconsume_times=max_reconsume_times,
                ordered=ordered,
                broadcast=broadcast,
            ),
            version=int(self._now_s() * 1000),
            metrics=self._metrics,
        )

    def pop_consumer(
        self,
        group: str,
        subscriptions: Mapping[str, Selection] | Sequence[str] | str,
        *,
        concurrency: int = 16,
        from_: Literal["last", "first"] = "first",
        invisible_s: float = 60.0,
        ordered: bool = False,
    ) -> AbstractAsyncContextManager[PopConsumer]:
        """Join *group* until the block ends, and pop messages from any queue of the topics.

        A popped message is invisible to other members for *invisible_s*. If it is not acknowledged
        by then, the broker delivers it again, to any member. Queues are not assigned to members, so
        a group may have more members than queues, and a slow member does not delay the others.

        With *ordered*, the broker gives out no more of a queue while a popped message of it is not
        acknowledged.
        """
        if concurrency < 1:
            raise ValueError(f"concurrency {concurrency}: at least 1 is expected")
        if not 1 <= invisible_s <= INVISIBLE_S_MAX:
            raise ValueError(f"invisible_s {invisible_s}: 1 to {INVISIBLE_S_MAX} are expected")
        return open_pop_consumer(
            self._services,
            checked_group(group),
            parse_subscriptions(subscriptions, checked_topic),
            invisible_s=invisible_s,
            concurrency=concurrency,
            from_first=checked_place(from_) == "first",
            ordered=ordered,
            now_s=self._now_s,
            metrics=self._metrics,
        )

    # --- pulling ---------------------------------------------------------------------------------

    async def queues(self, topic: str) -> tuple[Queue, ...]:
        """The queues of *topic* that can be read. **Raises** NoRoute if there is no such topic."""
        return await self._puller.queues(topic)

    async def pull(
        self,
        topic: str,
        queue_id: int,
        offset: int,
        max_messages: int = 32,
        *,
        broker: str | None = None,
        tags: Selection = "*",
        group: str = PULL_GROUP,
        wait_s: float = 0.0,
        timeout_s: float | None = None,
    ) -> PullResult:
        """Read a queue from *offset* on; with *wait_s*, wait up to that long for a first message.

        *broker* names the broker group, where several have a queue of that number. Pulling commits
        no offset.
        """
        return await self._puller.pull(
            await self._puller.find(topic, queue_id, broker),
            offset,
            group=checked_group(group),
            max_messages=max_messages,
            tags=tags,
            wait_s=wait_s,
            timeout_s=within(timeout_s, self._timeout_s),
        )

    async def min_offset(self, topic: str, queue_id: int, *, broker: str | None = None) -> int:
        """The first offset that the queue still has."""
        queue = await self._puller.find(topic, queue_id, broker)
        return await self._puller.min_offset(queue, self._timeout_s)

    async def max_offset(self, topic: str, queue_id: int, *, broker: str | None = None) -> int:
        """The offset that the next message will get."""
        queue = await self._puller.find(topic, queue_id, broker)
        return await self._puller.max_offset(queue, self._timeout_s)

    async def search_offset(
        self, topic: str, queue_id: int, at: datetime, *, broker: str | None = None
    ) -> int:
        """The offset of the first message stored at or after *at*."""
        queue = await self._puller.find(topic, queue_id, broker)
        return await self._puller.search_offset(queue, at, self._timeout_s)

    async def committed_offset(
        self, group: str, topic: str, queue_id: int, *, broker: str | None = None
    ) -> int | None:
        """The offset that *group* has committed for a queue; None if it never committed one.

        The answer is not older than any commit that was answered before this call.
        """
        queue = await self._puller.find(topic, queue_id, broker)
        return await self._puller.committed_offset(queue, checked_group(group), self._timeout_s)

    async def commit_offset(
        self, group: str, topic: str, queue_id: int, offset: int, *, broker: str | None = None
    ) -> None:
        """Set the offset from which *group* reads on, forwards or backwards: for consumers that
        pull.

        **Durability**: on return it is as safe as an acknowledged message. Connected consumers of
        the group overwrite it with their own progress.
        """
        if offset < 0:
            raise ValueError(f"offset {offset}: 0 or more is expected")
        queue = await self._puller.find(topic, queue_id, broker)
        await self._puller.commit_offset(queue, checked_group(group), offset, self._timeout_s)

    async def reset_offset(self, group: str, topic: str, to: From) -> dict[Queue, int]:
        """Move *group* in every queue of *topic* to a time, or to the first or the last message.

        Returns the new offset of each queue. Connected members move with their next pull; what they
        commit until then is ignored.

        **Durability**: on return it is as safe as an acknowledged message. **Raises** ResponseError
        with code 26 if there is no such group.
        """
        return await self._puller.reset_offset(
            checked_group(group), checked_topic(topic), checked_place(to), self._timeout_s
        )
