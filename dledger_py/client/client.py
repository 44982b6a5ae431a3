"""The async `Client`, which sends, consumes, pulls and commits offsets.

    async with connect("127.0.0.1:9876") as mq:
        receipt = await mq.send("Orders", b"...", tag="paid", keys=["o-1"], group="o-1")

The client keeps one connection per server, and can be shared by all tasks in a program. Its
background tasks run only for the duration of the `async with` block. See
docs/reference/client.md for the guarantees.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from datetime import datetime, timedelta
from functools import cached_property
from typing import Literal

import anyio

from dledger_py.client import on_demand
from dledger_py.client.arguments import (
    PREFETCH_BYTES_MAX,
    From,
    checked_consumer_group,
    checked_flag,
    checked_group,
    checked_integer,
    checked_offset,
    checked_past,
    checked_timeout,
)
from dledger_py.client.bodies import NO_JSON
from dledger_py.client.deadlines import within
from dledger_py.client.environment import ClientEnvironment
from dledger_py.client.errors import (
    AUTH_ERRORS,
    NoReply,
    NoRoute,
    SendUncertain,
)
from dledger_py.client.messages import (
    Message,
    Outgoing,
    Receipt,
    checked_topic,
    timeout_or_default,
)
from dledger_py.client.produce.admission import Admission, Destination
from dledger_py.client.produce.encoded_send import (
    EncodedSend,
    encode_batch,
    encode_send,
    parse_receipt,
)
from dledger_py.client.produce.producer import Producer, Sender
from dledger_py.client.produce.unique_ids import UniqueIds
from dledger_py.client.queues import Queue
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.heartbeats import Heartbeats
from dledger_py.client.transport.member_choice import MemberChooser
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.routes import RouteCache
from dledger_py.client.transport.stable_addresses import StableConnections
from dledger_py.client.transport.tasks import Starter
from dledger_py.client.usage import AsyncContext
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from dledger_py.remoting.wire.compression import Compression
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.properties import CORRELATION_ID

PRODUCER_GROUP = "python-producer"


class Client:
    """A connected client, created by `connect`. Any number of tasks may share it.

    Every method that talks to a server raises ClientClosed after the `connect` block has exited.
    Invalid arguments raise ValueError or TypeError before anything is sent.

    :meta private-constructor:
    """

    def __init__(
        self,
        tasks: Starter,
        pool: Pool,
        routes: RouteCache,
        *,
        client_id: str,
        address: str,
        producer_group: str,
        check: on_demand.transactions.Check | None,
        trace: bool,
        timeout_s: float,
        environment: ClientEnvironment,
        metrics: on_demand.metrics.ClientMetrics | None = None,
    ) -> None:
        self.client_id = client_id
        self._tasks, self._pool, self._routes = tasks, pool, routes
        self._members = MemberChooser()
        self._producer_group, self._check = producer_group, check
        self._timeout_s = timeout_s
        self._now_s = environment.now_s
        self._ids = UniqueIds(address, environment)
        self._tracer: on_demand.message_trace.Tracer | None = None
        transport = (pool, routes, self._members)
        if trace:
            tracing = on_demand.message_trace
            untraced_producer = Producer(*transport, tracing.PRODUCER_GROUP, self._now_s)
            self._tracer = tracing.Tracer(
                untraced_producer, producer_group, self._ids.make, self._now_s
            )
            tasks.start_soon(self._tracer.run, name="message trace")
            traced_producer = tracing.TracedProducer(*transport, producer_group, self._now_s)
            traced_producer.tracer = self._tracer
            self._producer: Sender = traced_producer
        else:
            self._producer = Producer(*transport, producer_group, self._now_s)
        self._metrics = metrics
        if metrics is not None:
            self._producer = on_demand.metrics.MeasuredSender(self._producer, metrics)
        self._admission = Admission(routes, self._ids.make, timeout_s, metrics)
        self._membership = Heartbeats(pool, routes, client_id, producer_group)
        self._stable_connections = StableConnections(tasks, pool, routes, self._membership)
        if check is not None:
            _ = self._transactions  # It has state, so two threads must not race to create it.
            self._membership.accept_checks()

    # A send needs none of the following parts, so each is created and imported on first use.

    @cached_property
    def _requester(self) -> on_demand.queue_requests.QueueRequester:
        return on_demand.queue_requests.QueueRequester(self._pool, self._routes, self._members)

    @cached_property
    def _puller(self) -> on_demand.pull.Puller:
        return on_demand.pull.Puller(self._routes, self._requester)

    @cached_property
    def _requests(self) -> on_demand.request_reply.Requests:
        return on_demand.request_reply.Requests(self._routes, self._membership)

    @cached_property
    def _services(self) -> on_demand.services.Services:
        routes, requester = self._routes, self._requester
        replier = on_demand.request_reply.Replier(
            routes, requester, self._producer_group, self._ids.make, self._now_s
        )
        return on_demand.services.Services(
            self._pool,
            routes,
            requester,
            self._membership,
            replier,
            self._timeout_s,
            self._tracer,
            self._tasks,
        )

    @cached_property
    def _transactions(self) -> on_demand.transactions.TransactionProducer:
        return on_demand.transactions.TransactionProducer(
            self._tasks,
            self._producer,
            self._admission,
            self._timeout_s,
            self._requester,
            self._producer_group,
            self._check,
            self._tracer,
        )

    async def _close_trace(self) -> None:
        """Send the remaining trace records."""
        if self._tracer is not None:
            await self._tracer.close()

    def _serve(self, connection: Connection, frame: Frame) -> None:
        """Handle a request that a server sends to this client."""
        match frame.code:
            case RequestCode.NOTIFY_CONSUMER_IDS_CHANGED:
                self._membership.handle_group_change(frame.fields.get("consumerGroup", ""))
            case RequestCode.NOTIFY_UNSUBSCRIBE_LITE:
                self._membership.handle_eviction(
                    frame.fields.get("consumerGroup", ""), frame.fields.get("liteTopic", "")
                )
            case RequestCode.RESET_CONSUMER_CLIENT_OFFSET:
                on_demand.broker_requests.handle_reset(self._membership, frame)
            case RequestCode.GET_CONSUMER_STATUS_FROM_CLIENT:
                on_demand.broker_requests.handle_status(self._membership, connection, frame)
            case RequestCode.GET_CONSUMER_RUNNING_INFO:
                on_demand.broker_requests.handle_running_info(
                    self._membership, connection, frame, self._now_s()
                )
            case RequestCode.CHECK_TRANSACTION_STATE:
                self._transactions.handle_check(connection, frame)
            case RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT:
                self._requests.handle_reply(connection, frame)
            case _:
                remark = f" request type {frame.code} not supported"
                code = ResponseCode.REQUEST_CODE_NOT_SUPPORTED
                connection.respond_nowait(frame, code, remark=remark)

    # --- sending ---------------------------------------------------------------------------------

    async def send(
        self,
        topic: str,
        body: bytes | str | None = None,
        *,
        json: object = NO_JSON,
        tag: str | None = None,
        keys: Iterable[str] = (),
        group: str | None = None,
        properties: Mapping[str, str] | None = None,
        queue: int | Queue | None = None,
        delay: float | timedelta | datetime | None = None,
        priority: int | None = None,
        lite_topic: str | None = None,
        idempotency_key: str | None = None,
        compression: Compression | None = None,
        timeout_s: float | None = None,
    ) -> Receipt:
        """Send one message, and return a `Receipt` that says where it was stored.

        - *topic*: the topic name.
        - *body*: the payload, at most 4 MiB. A `str` is encoded as UTF-8.
        - *json*: a value to send as JSON, instead of *body*. It may contain dataclasses, and attrs,
          msgspec or pydantic objects.
        - *tag*: a label that consumers can filter by.
        - *keys*: search keys for finding the message later. They must not contain whitespace. In a
          compacted topic, they also choose the queue.
        - *group*: the message group (FIFO key). Messages in the same group go to the same queue.
          They keep the order of the calls, except for concurrent calls with an idempotency key.
        - *properties*: string names and values that consumers can read and filter by.
        - *queue*: the id of the queue to send to. By default the client chooses one. If several
          broker groups have that id, the client uses the first one that is available. A `Queue`
          names the broker group too.
        - *delay*: a number of seconds, a `timedelta` or a timezone-aware `datetime`. Consumers see
          the message only after that delay or at that time. Until then, you can cancel the message
          with `recall`.
        - *priority*: 0 or more. Pop consumers receive messages with larger numbers first. The topic
          must have the type PRIORITY, and has one priority level per queue.
        - *lite_topic*: the lite topic to send to. *topic* is its parent, which must have the type
          LITE. The first message creates the lite topic.
        - *idempotency_key*: a name for this send, such as `"invoice-17"`. For one hour, further
          sends to the topic with this key store nothing, and return the receipt of the first one,
          with `duplicate` set.
        - *compression*: `"zlib"`, `"zstd"`, or `"lz4"` with the `compression` extra. The body is
          compressed only if that makes it smaller. Consumers decompress it automatically.
        - *timeout_s*: the total timeout across all attempts. The default is the client's timeout,
          which does not run while the send waits behind others that succeed.

        *priority* and *lite_topic* cannot be combined with each other, or with *group*, *queue* or
        *delay*.

        **Durability**: when this method returns, the broker has acknowledged the message. With the
        default settings, a majority of the broker group's members have written the message to disk.

        **Raises** SendRefused if the message was not stored, and SendUncertain if it may have been
        stored. Raises NoQueue if *queue* does not exist, and ValueError or TypeError if an argument
        is invalid. NoQueue, ValueError and TypeError are raised before anything is sent.
        """
        line = None
        if self._admission.is_busy():
            to = Destination(topic, lite_topic or group, queue, keys, idempotency_key)
            line, timeout_s = await self._admission.wait(to, timeout_s)
        encoded = encode_send(
            self._ids.make(),
            topic,
            body,
            json=json,
            tag=tag,
            keys=keys,
            group=group,
            properties=properties,
            queue=queue,
            delay=delay,
            priority=priority,
            lite_topic=lite_topic,
            idempotency_key=idempotency_key,
            compression=compression,
        )
        sending = self._producer.send(encoded, timeout_or_default(timeout_s, self._timeout_s))
        frame, stored_queue = await self._admission.hold(line, encoded, sending)
        return parse_receipt(encoded, frame, stored_queue)

    async def recall(self, receipt: Receipt | str) -> None:
        """Cancel a delayed message that is not due yet.

        *receipt* is the value that `send` returned for the message, or its `recall_handle`, which
        any process can use. Recalling a message again before it is due has no effect.

        **Durability**: when this method returns, the message will not be delivered, even after a
        leader change.

        **Raises** ResponseError with code 604 if the message was already delivered, and ValueError
        if it was sent without a delay or the text is not a recall handle.
        """
        await on_demand.recall.recall(receipt, self._services, self._timeout_s)

    async def create_topic(
        self,
        topic: str,
        *,
        queues: int = 4,
        message_type: on_demand.topic_creation.MessageType | None = None,
    ) -> None:
        """Create a topic on every broker group, unless it exists, and wait for its route.

        *queues* is the number of queues per broker group. *message_type* is a type such as
        `"PRIORITY"`. An existing topic is not changed. A broker group that is down creates the
        topic when it returns.

        **Raises** ClientError if a broker group did not confirm the creation. The topic may then
        exist on the other broker groups. Raises ValueError if the topic exists with another type
        than *message_type*.
        """
        await on_demand.topic_creation.create_topic(
            self._services, checked_topic(topic), queues, message_type
        )
        if message_type is not None:
            await on_demand.consent.check_topic_type(self._services, topic, message_type)

    async def ensure_topic(
        self,
        topic: str,
        *,
        queues: int,
        message_type: on_demand.topic_creation.MessageType,
        force: bool = False,
    ) -> None:
        """Create *topic*, or give it the type *message_type* and at least *queues* queues.

        An existing topic keeps its messages and its other settings.

        **Raises** the same errors as `create_topic`. Unless *force* is true, raises NeedsForce if
        the topic stores messages that the change could reorder or strand.
        """
        if message_type is None:
            raise TypeError("ensure_topic() needs a message_type, such as 'NORMAL'")
        checked_flag("force", force)
        with within(self._timeout_s, "ensure_topic()"):
            await on_demand.topic_creation.ensure_topic(
                self._services, checked_topic(topic), queues, message_type, force=force
            )

    async def send_batch(
        self,
        topic: str,
        messages: Sequence[bytes | str | Outgoing],
        *,
        group: str | None = None,
        queue: int | None = None,
        compression: Compression | None = None,
        timeout_s: float | None = None,
    ) -> tuple[Receipt, ...]:
        """Send several messages atomically, and return one `Receipt` for each, in order.

        The messages are stored at consecutive offsets in one queue, or are not stored at all. Each
        item of *messages* is either a body or an `Outgoing`, which adds JSON, a tag, keys and
        properties. The other arguments are the same as for `send`.

        **Raises** the same errors as `send`, TypeError if *messages* is a single message, and
        ValueError if the batch is empty or larger than 4 MiB.
        """
        line = None
        if self._admission.is_busy():
            line, timeout_s = await self._admission.wait(
                Destination(topic, group, queue), timeout_s
            )
        encoded, ids = encode_batch(self._ids.make, topic, messages, group, queue, compression)
        sending = self._producer.send(encoded, timeout_or_default(timeout_s, self._timeout_s))
        frame, stored_queue = await self._admission.hold(line, encoded, sending)
        first = parse_receipt(encoded, frame, stored_queue)
        offset_ids = first.offset_message_id.split(",")
        if len(offset_ids) != len(ids):
            raise SendUncertain(
                topic, ids[0], f"the broker returned {len(offset_ids)} ids for {len(ids)} messages"
            )
        return tuple(
            Receipt(
                message_id=unique_id,
                offset_message_id=offset_id,
                topic=topic,
                broker=first.broker,
                queue_id=first.queue_id,
                queue_offset=first.queue_offset + index,
                status=first.status,
            )
            for index, (unique_id, offset_id) in enumerate(zip(ids, offset_ids, strict=True))
        )

    async def send_oneway(
        self,
        topic: str,
        body: bytes | str | None = None,
        *,
        json: object = NO_JSON,
        tag: str | None = None,
        keys: Iterable[str] = (),
        group: str | None = None,
        properties: Mapping[str, str] | None = None,
        queue: int | None = None,
        priority: int | None = None,
        lite_topic: str | None = None,
        compression: Compression | None = None,
        timeout_s: float | None = None,
    ) -> str:
        """Send one message without waiting for an acknowledgement, and return its unique id.

        The message may be lost without the client noticing. The arguments are the same as for
        `send`. So that a mistake does not lose every message, the call waits for up to 2 s unless a
        broker has accepted a similar message in the last 30 s.

        **Raises** ClientError if no broker could be reached, or if the call waited and the broker
        rejected the message.
        """
        line = None
        if self._admission.is_busy():
            to = Destination(topic, lite_topic or group, queue, keys)
            line, timeout_s = await self._admission.wait(to, timeout_s)
        encoded = encode_send(
            self._ids.make(),
            topic,
            body,
            json=json,
            tag=tag,
            keys=keys,
            group=group,
            properties=properties,
            queue=queue,
            priority=priority,
            lite_topic=lite_topic,
            compression=compression,
        )
        timeout_s = timeout_or_default(timeout_s, self._timeout_s)
        await self._admission.hold(line, encoded, self._producer.send_oneway(encoded, timeout_s))
        return encoded.unique_id

    async def request(
        self,
        topic: str,
        body: bytes | str | None = None,
        *,
        json: object = NO_JSON,
        tag: str | None = None,
        keys: Iterable[str] = (),
        group: str | None = None,
        properties: Mapping[str, str] | None = None,
        queue: int | None = None,
        priority: int | None = None,
        lite_topic: str | None = None,
        compression: Compression | None = None,
        timeout_s: float | None = None,
    ) -> Message:
        """Send a request message, and return a consumer's reply.

        The consumer replies with `Message.reply`. A broker forwards the reply without storing it.
        The arguments are the same as for `send`, and *timeout_s* covers both the send and the
        reply.

        **Raises** NoReply if the request was stored but no reply arrived in time; the request may
        still have been handled. Also raises the same errors as `send`.
        """
        line = None
        if self._admission.is_busy():
            to = Destination(topic, lite_topic or group, queue, keys)
            line, timeout_s = await self._admission.wait(to, timeout_s)
        remaining_s = timeout_or_default(timeout_s, self._timeout_s)
        deadline = anyio.current_time() + remaining_s
        request_properties = self._requests.properties(remaining_s)
        encoded = encode_send(
            self._ids.make(),
            topic,
            body,
            json=json,
            tag=tag,
            keys=keys,
            group=group,
            properties={**(properties or {}), **request_properties},
            queue=queue,
            priority=priority,
            lite_topic=lite_topic,
            compression=compression,
        )
        async with self._requests.expect_reply(request_properties[CORRELATION_ID]) as reply:
            await self._admission.hold(line, encoded, self._send_request(encoded, deadline))
            with anyio.move_on_after(deadline - anyio.current_time()):
                return await reply.wait()
        raise NoReply(topic, encoded.unique_id, remaining_s)

    async def _send_request(self, encoded: EncodedSend, deadline: float) -> None:
        with anyio.CancelScope(deadline=deadline):
            with suppress(NoRoute, *AUTH_ERRORS):  # the send raises a better error
                await self._requests.register_for_replies(encoded)
        await self._producer.send(encoded, deadline - anyio.current_time())

    def transaction(
        self,
        topic: str,
        body: bytes | str | None = None,
        *,
        json: object = NO_JSON,
        tag: str | None = None,
        keys: Iterable[str] = (),
        group: str | None = None,
        properties: Mapping[str, str] | None = None,
        queue: int | None = None,
        delay: float | timedelta | datetime | None = None,
        compression: Compression | None = None,
        timeout_s: float | None = None,
    ) -> AbstractAsyncContextManager[on_demand.transactions.Transaction]:
        """Return a context manager that ties a message to a local transaction in its block.

        On entry, the broker stores a *half message*, which consumers cannot see, and the block
        receives a `Transaction`. The block must commit the local transaction before it exits. The
        message is committed when the block exits normally, and rolled back if the block has called
        `roll_back()`. The arguments are the same as for `send`, and *timeout_s* applies separately
        to sending the half message and to committing it.

        If the block raises an exception, is cancelled or dies with its process, the local
        transaction may still have been committed. The broker then asks a client in the producer
        group, whose `check` function (see `connect`) decides. The broker first checks after 6 s,
        and then every 30 s. Exceptions are not suppressed.

        **Raises** on entry: ValueError if the client has no `check` function, and the same errors
        as `send`. The block then does not run, and any stored half message is rolled back. Raises
        CommitUncertain on exit if the commit was not confirmed in time. The client keeps trying to
        commit the message, so do not undo the local transaction.
        """

        def encode() -> EncodedSend:
            return encode_send(
                self._ids.make(),
                topic,
                body,
                json=json,
                tag=tag,
                keys=keys,
                group=group,
                properties={**(properties or {}), **self._transactions.properties()},
                queue=queue,
                compression=compression,
                delay=delay,
            )

        context = self._transactions.open(Destination(topic, group, queue, keys), encode, timeout_s)
        return AsyncContext(context, "mq.transaction(...) as transaction")

    # --- consuming -------------------------------------------------------------------------------

    def consumer(
        self,
        group: str,
        subscriptions: Mapping[str, on_demand.subscriptions.Selection] | Sequence[str] | str,
        *,
        concurrency: int = 16,
        from_: From | None = None,
        ordered: bool | None = None,
        broadcast: bool = False,
        max_reconsume_times: int | Literal["default"] | None = "default",
        prefetch_bytes_max: int = PREFETCH_BYTES_MAX,
    ) -> AbstractAsyncContextManager[on_demand.consumer.Consumer]:
        """Return a context manager that joins a consumer group and yields a `Consumer`.

        The consumer reads the queues that are assigned to it, and leaves the group when the block
        exits. **Acknowledge every message** with `ack_on_success` or `ack`, or report a failure
        with `nack` or `reject`.

        - *group*: the name of the consumer group.
        - *subscriptions*: a topic, a list of topics, or a mapping from topics to filters. A filter
          is a tag expression (`"a || b"`, or `"*"` for all messages) or `Sql("amount > 5")`.
        - *concurrency*: the maximum number of unacknowledged messages that the application can hold
          at a time. This option does not start any tasks. To handle messages concurrently, iterate
          over the consumer in several tasks.
        - *from_*: where a new group starts. `"first"`, the default, is the oldest stored message,
          and `"last"` is the end at the time of the group's first subscription. A `datetime` with a
          time zone is a point in between. A group that has offsets continues from them.
        - *ordered*: deliver the messages of each queue one at a time, which preserves the order
          within each message group. A message is delivered only after the previous one has been
          acknowledged, and no other consumer reads the queue meanwhile. While a failed message is
          being retried, its queue is blocked. Unless `retry_after` is given, the retry delay starts
          at 1 s and grows to at most 60 s. For a FIFO topic, you must pass True, or False to
          ignore its order. Otherwise, iterating raises ConsumerFailed.
        - *broadcast*: deliver all messages to every consumer. The group does not commit offsets,
          and the broker does not redeliver messages. Each consumer therefore starts at *from_*
          every time, which is `"last"` by default, so that a restart does not replay the topic.
        - *max_reconsume_times*: how many times a failed message is redelivered before it becomes a
          dead letter, or None for no limit. The default is the broker's setting for the group,
          usually 16, but an ordered or broadcasting consumer has no limit by default.
        - *prefetch_bytes_max*: the limit on the size of the messages that the consumer has fetched
          or requested and not yet delivered, across all its queues. A larger message still passes.

        **Raises** ValueError or TypeError if an argument is invalid. On entry, raises ValueError if
        this client already has a consumer in *group*, and ConsumerFailed for an invalid SQL filter.
        """
        checked_consumer_group(group)
        on_demand.subscriptions.check_ordered(ordered)
        if max_reconsume_times is None:
            max_reconsume_times = on_demand.consumer.UNLIMITED_RETRIES
        retries_max = None
        if max_reconsume_times != "default":
            retries_max = checked_integer("max_reconsume_times", max_reconsume_times, 0)
        checked_integer("concurrency", concurrency, 1)
        checked_flag("broadcast", broadcast)
        if ordered and broadcast:
            raise ValueError("ordered=True and broadcast=True cannot be combined; choose one")
        if from_ is None:
            from_ = "last" if broadcast else "first"
        checked_past(from_, self._now_s())
        context = on_demand.consumer.open_consumer(
            self._services,
            group,
            on_demand.subscriptions.parse_subscriptions(subscriptions),
            on_demand.subscriptions.ConsumeOptions(
                concurrency=concurrency,
                from_=from_,
                max_reconsume_times=retries_max,
                ordered=ordered,
                broadcast=broadcast,
                prefetch_bytes_max=on_demand.pull_budget.checked_limit(prefetch_bytes_max),
                opened_at_s=self._now_s(),
            ),
            metrics=self._metrics,
        )
        return AsyncContext(context, "mq.consumer(...) as messages")

    def pop_consumer(
        self,
        group: str,
        subscriptions: Mapping[str, on_demand.subscriptions.Selection] | Sequence[str] | str,
        *,
        concurrency: int = 16,
        from_: Literal["last", "first"] = "first",
        invisible_s: float = 60.0,
        ordered: bool | None = None,
        order_by: on_demand.pop_options.OrderBy = "queue",
        fair: bool = False,
        prefetch_bytes_max: int = PREFETCH_BYTES_MAX,
    ) -> AbstractAsyncContextManager[on_demand.pop_consumer.PopConsumer]:
        """Return a context manager that joins a consumer group and yields a `PopConsumer`.

        The consumer pops messages from any queue of its topics, and leaves the group when the block
        exits. Queues are not assigned, so a group may have more consumers than queues, and a slow
        consumer does not delay the others.

        - *group*, *subscriptions*, *concurrency*, *prefetch_bytes_max*: the same as for `consumer`.
        - *from_*: where a new group starts: `"first"` or `"last"`, as for `consumer`.
        - *invisible_s*: how long a popped message is hidden from other consumers, from 1 to 300
          seconds. If the message is not acknowledged in that time, the broker redelivers it,
          possibly to another consumer.
        - *ordered*: if true, the broker withholds the rest of a queue until the messages already
          popped from it have been acknowledged. By default, only FIFO topics are ordered, per
          message group. False ignores their order.
        - *order_by*: with `"message_group"`, an ordered consumer keeps only the messages of each
          message group in order. The groups of a queue are handled concurrently, and a failing
          message blocks only its own group. They take turns.
        - *fair*: if true, the message groups of each queue take turns without being ordered, so one
          group's backlog does not delay the others. Brokers that lack this feature ignore it.

        **Raises** the same errors as `consumer`.
        """
        options = on_demand.pop_options.pop_options(
            concurrency=concurrency,
            invisible_s=invisible_s,
            from_=from_,
            ordered=ordered,
            order_by=order_by,
            fair=fair,
            prefetch_bytes_max=prefetch_bytes_max,
        )
        context = on_demand.pop_consumer.open_pop_consumer(
            self._services,
            checked_consumer_group(group),
            on_demand.subscriptions.parse_subscriptions(subscriptions),
            options,
            now_s=self._now_s,
            metrics=self._metrics,
        )
        return AsyncContext(context, "mq.pop_consumer(...) as messages")

    def lite_consumer(
        self,
        group: str,
        parent: str,
        names: Iterable[str] = (),
        *,
        concurrency: int = 16,
        invisible_s: float = 60.0,
        prefetch_bytes_max: int = PREFETCH_BYTES_MAX,
    ) -> AbstractAsyncContextManager[on_demand.lite_consumer.LiteConsumer]:
        """Return a context manager that subscribes to lite topics and yields a `LiteConsumer`.

        The consumer delivers the messages of each lite topic in order, and different lite topics
        concurrently. It unsubscribes from all of them when the block exits.

        - *group*: the consumer group. Its attribute `lite.bind.topic` must name *parent*.
        - *parent*: the parent topic, which has the type LITE.
        - *names*: the lite topics to subscribe to on entry. A single string counts as one name.
        - *concurrency*, *invisible_s*, *prefetch_bytes_max*: the same as for `pop_consumer`.

        **Raises** the same errors as `consumer`, and on entry those of `LiteConsumer.subscribe`.
        """
        options = on_demand.pop_options.pop_options(
            concurrency=concurrency,
            invisible_s=invisible_s,
            ordered=True,
            order_by="message_group",
            prefetch_bytes_max=prefetch_bytes_max,
        )
        context = on_demand.lite_consumer.open_lite_consumer(
            self._services,
            checked_consumer_group(group),
            checked_topic(parent),
            on_demand.lite_subscriptions.checked_names(names),
            options,
            now_s=self._now_s,
            metrics=self._metrics,
        )
        return AsyncContext(context, "mq.lite_consumer(...) as messages")

    # --- pulling ---------------------------------------------------------------------------------

    async def queues(self, topic: str) -> tuple[Queue, ...]:
        """Return the readable queues of *topic*, in the broker groups that are running.

        **Raises** NoRoute if the topic does not exist.
        """
        with within(self._timeout_s, "queues()"):
            return (await self._routes.get(checked_topic(topic))).read_queues

    async def pull(
        self,
        topic: str,
        queue_id: int,
        offset: int,
        max_messages: int = 32,
        *,
        broker: str | None = None,
        tags: on_demand.subscriptions.Selection = "*",
        group: str | None = None,
        wait_s: float = 0.0,
        timeout_s: float | None = None,
    ) -> on_demand.pull.PullResult:
        """Read messages from one queue and return a `PullResult`. No offset is committed.

        - *topic*, *queue_id*: the queue to read.
        - *offset*: the offset of the first message to read.
        - *max_messages*: the maximum number of messages. The broker may apply a lower limit.
        - *broker*: the name of the broker group. It is required if several broker groups have a
          queue with this id.
        - *tags*: a tag expression or a `Sql` filter.
        - *group*: the consumer group whose permissions, settings and quota apply. By default, the
          pull belongs to no group.
        - *wait_s*: how long to wait for a message if none is available, at most 100 seconds.
        - *timeout_s*: the timeout of the call. With *wait_s*, the call may take that time and
          another 7 s longer. The default is the client's timeout.

        **Raises** NoRoute if the topic does not exist, and NoQueue if the queue does not exist or
        is ambiguous.
        """
        timeout_s = timeout_or_default(checked_timeout(timeout_s), self._timeout_s)
        with within(on_demand.pull.pull_timeout_s(wait_s, timeout_s), "pull()"):
            return await self._puller.pull(
                await self._puller.find(topic, queue_id, broker),
                offset,
                group=None if group is None else checked_group(group),
                max_messages=max_messages,
                tags=tags,
                wait_s=wait_s,
                timeout_s=timeout_s,
            )

    async def min_offset(self, topic: str, queue_id: int, *, broker: str | None = None) -> int:
        """Return the offset of the oldest message that the queue still stores.

        Queue selection and errors are the same as for `pull`.
        """
        with within(self._timeout_s, "min_offset()"):
            queue = await self._puller.find(topic, queue_id, broker)
            return await on_demand.pull.offset_at(
                self._requester, queue, "first", None, self._timeout_s
            )

    async def max_offset(self, topic: str, queue_id: int, *, broker: str | None = None) -> int:
        """Return the offset at which the queue's next message will be stored.

        Queue selection and errors are the same as for `pull`.
        """
        with within(self._timeout_s, "max_offset()"):
            queue = await self._puller.find(topic, queue_id, broker)
            return await on_demand.pull.offset_at(
                self._requester, queue, "last", None, self._timeout_s
            )

    async def search_offset(
        self, topic: str, queue_id: int, at: datetime, *, broker: str | None = None
    ) -> int:
        """Return the offset of the first message that was stored at or after *at*.

        *at* must have a time zone. If there is no such message, the result is the same as
        `max_offset`. Queue selection and errors are the same as for `pull`.
        """
        with within(self._timeout_s, "search_offset()"):
            queue = await self._puller.find(topic, queue_id, broker)
            return await on_demand.pull.search_offset(
                self._requester, queue, at, None, self._timeout_s
            )

    async def committed_offset(
        self, group: str, topic: str, queue_id: int, *, broker: str | None = None
    ) -> int | None:
        """Return the offset that *group* has committed for a queue, or None if there is none.

        The result reflects every commit that was confirmed before this call. Queue selection and
        errors are the same as for `pull`.
        """
        with within(self._timeout_s, "committed_offset()"):
            queue = await self._puller.find(topic, queue_id, broker)
            return await on_demand.pull.committed_offset(
                self._requester, queue, checked_group(group), self._timeout_s
            )

    async def commit_offset(
        self, group: str, topic: str, queue_id: int, offset: int, *, broker: str | None = None
    ) -> None:
        """Set the offset at which consumer group *group* continues reading a queue.

        This method is meant for applications that use `pull`. The offset may move forwards or
        backwards. If the group has connected consumers, their next commit overwrites the offset.
        Queue selection and errors are the same as for `pull`.

        **Durability**: when this method returns, the offset is as durable as an acknowledged
        message.
        """
        checked_offset(offset)
        with within(self._timeout_s, "commit_offset()"):
            queue = await self._puller.find(topic, queue_id, broker)
            await self._puller.commit_offset(queue, checked_group(group), offset, self._timeout_s)

    async def reset_offset(
        self, group: str, topic: str, to: From, *, force: bool = False
    ) -> dict[Queue, int]:
        """Reset the offsets of *group* in all queues of *topic*, and return the new offsets.

        *to* is `"first"`, `"last"`, or a `datetime` with a time zone. Connected consumers switch to
        the new offsets on their next pull. Until then, their commits are ignored.

        **Durability**: when this method returns, the offsets are as durable as an acknowledged
        message.

        **Raises** NeedsForce if the reset would skip a message that the group has not finished,
        unless *force* is true. Raises ResponseError with code 26 (SUBSCRIPTION_GROUP_NOT_EXIST) if
        the consumer group does not exist. Brokers that reset offsets through the consumers do not
        check this. Raises NoRoute if one of the topic's broker groups is not running.
        """
        checked_group(group)
        checked_topic(topic)
        checked_past(to, self._now_s())
        with within(self._timeout_s, "reset_offset()"):
            if not checked_flag("force", force):
                await on_demand.consent.check_reset(self._services, group, topic, to)
            return await self._puller.reset_offset(group, topic, to, self._timeout_s)
