"""Acknowledges popped messages in batches.

Invariants:

* At most one request is in flight to each broker group. Acknowledgements made in the meantime go
  into the next batch (request code 200151). A batch waits only while the consumer uses `hold`. A
  single acknowledgement is sent as an ordinary request.
* One task for each broker group sends the requests, because a task for each message would cost a
  fifth of the consumer's CPU time.
* Each caller receives the result of the request that carried its acknowledgement. The broker skips
  expired handles in a batch without reporting them, because the client could not act on the error.
* If a broker does not support batches (before RocketMQ 5.1), the client falls back to one request
  per message. Batches cannot name a lite topic, so its messages also need one request each. The
  same applies to renewable handles, which the broker does not resolve in a batch.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice

import anyio
import anyio.lowlevel
from attrs import define, field

from dledger_py.client.errors import ClientError, ResponseError
from dledger_py.client.queues import Queue
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.tasks import Starter
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.pop import (
    BATCH_BYTES_MAX,
    IN_ORDER,
    RENEWABLE,
    AckMessage,
    AckMessages,
    BatchAck,
    BatchAcks,
    Handle,
    ack_bits,
)
from dledger_py.remoting.wire.codes import ResponseCode

REPORT_TIMEOUT_S = 5.0
"""How long to retry a request about a popped message. See `outcomes` for what follows."""

HOLD_S_MAX = 0.02  # This limits the delay if the quick handlers become slow.

BATCH_MAX = 1024
"""The maximum number of messages per request. This project's broker accepts 16,384."""

SPAN_MAX = 8 * BATCH_BYTES_MAX
"""The maximum range of offsets in one row of a batch.

A pop with a filter can return messages that span a larger range.
"""

ORDERED_SPAN_MAX = 256
"""The maximum range of offsets in one row of ordered messages.

The messages of one pop can be millions of offsets apart. Brokers identify an ordered message by its
own offset, so a row can start anywhere. A bitmap of this size is shorter than an additional row.
"""


@define(eq=False)
class _PendingAck:
    """One message to acknowledge."""

    queue: Queue
    handle: Handle
    lite_topic: str | None
    on_result: Callable[[ClientError | None], None]
    row_offset: int | None
    """The offset at which this message's row of a batch starts, or None if it cannot be in one."""
    error: ClientError | None = None


def _row_offset(handle: Handle) -> int | None:
    distance = handle.offset - handle.first_offset
    if handle.revive_qid == IN_ORDER:
        return handle.offset - distance % ORDERED_SPAN_MAX
    return handle.first_offset if handle.revive_qid != RENEWABLE and distance < SPAN_MAX else None


@define(eq=False)
class _BrokerAcks:
    """The pending acknowledgements for one broker group."""

    pending_acks: deque[_PendingAck] = field(factory=deque)
    """A task is sending as long as this is not empty. The request in flight is at the front."""
    supports_batches: bool = True


@define(eq=False)
class Acknowledger:
    """Sends one consumer group's acknowledgements to the brokers."""

    requester: QueueRequester
    tasks: Starter
    group: str
    may_hold: bool = True
    """This is false if messages are acknowledged before their work, which a crash would repeat."""
    _brokers: dict[str, _BrokerAcks] = field(factory=dict, init=False)
    _released: anyio.Event | None = field(default=None, init=False)

    def hold(self, is_held: bool) -> None:
        """Start or stop holding back the batches, so that they share a round with the next pop."""
        if is_held and self._released is None:
            self._released = anyio.Event()
        elif not is_held and self._released is not None:
            self._released.set()
            self._released = None

    def submit(
        self,
        queue: Queue,
        handle: Handle,
        lite_topic: str | None,
        on_result: Callable[[ClientError | None], None],
    ) -> None:
        """Acknowledge the message identified by *queue* and *handle*, in the background.

        *on_result* receives an error if the broker does not confirm within `REPORT_TIMEOUT_S`.
        """
        if (broker := self._brokers.get(queue.broker)) is None:
            broker = self._brokers[queue.broker] = _BrokerAcks()
        if not broker.pending_acks:
            self.tasks.start_soon(self._send_pending, broker)
        row_offset = _row_offset(handle) if lite_topic is None else None
        broker.pending_acks.append(_PendingAck(queue, handle, lite_topic, on_result, row_offset))

    async def acknowledge(
        self, queue: Queue, handle: Handle, lite_topic: str | None = None
    ) -> None:
        """Submit an acknowledgement and wait for its result. **Raises** its ClientError."""
        results: list[ClientError | None] = []
        done = anyio.Event()

        def on_result(error: ClientError | None) -> None:
            results.append(error)
            done.set()

        self.submit(queue, handle, lite_topic, on_result)
        await done.wait()
        if results[0] is not None:
            raise results[0]

    async def _send_pending(self, broker: _BrokerAcks) -> None:
        while broker.pending_acks:
            await anyio.lowlevel.checkpoint()  # Other runnable tasks can join the batch.
            if self._released is not None and self.may_hold:
                with anyio.move_on_after(HOLD_S_MAX):
                    await self._released.wait()
            batch = list(islice(broker.pending_acks, BATCH_MAX))
            await self._send(broker, batch)
            for ack in batch:
                ack.on_result(ack.error)
                broker.pending_acks.popleft()

    async def _send(self, broker: _BrokerAcks, batch: Sequence[_PendingAck]) -> None:
        batchable_acks = [pending for pending in batch if pending.row_offset is not None]
        individual_acks = [pending for pending in batch if pending.row_offset is None]
        use_batch = len(batchable_acks) > 1 and broker.supports_batches
        if not use_batch or not await self._send_batch(broker, batchable_acks):
            individual_acks += batchable_acks
        async with anyio.create_task_group() as calls:
            for ack in individual_acks:
                calls.start_soon(self._send_one, ack)

    async def _send_batch(self, broker: _BrokerAcks, batch: Sequence[_PendingAck]) -> bool:
        """Send *batch* in one request. Return False if the broker does not support batches."""
        queue = batch[0].queue
        body = BatchAcks(broker_name=queue.broker, acks=tuple(_rows(self.group, batch)))
        try:
            await self.requester.request(
                queue, AckMessages(), REPORT_TIMEOUT_S, body=encode_body(body)
            )
        except ClientError as error:
            if isinstance(error, ResponseError) and (
                error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED
            ):
                broker.supports_batches = False
                return False
            for ack in batch:
                ack.error = error
        return True

    async def _send_one(self, ack: _PendingAck) -> None:
        handle = ack.handle
        request = AckMessage(
            consumer_group=self.group,
            topic=handle.real_topic(self.group, ack.queue.topic),
            queue_id=handle.queue_id,
            extra_info=handle.encode(),
            offset=handle.offset,
            lite_topic=ack.lite_topic,
        )
        try:
            await self.requester.request(ack.queue, request, REPORT_TIMEOUT_S)
        except ClientError as error:
            ack.error = error


def _rows(group: str, batch: Iterable[_PendingAck]) -> Iterable[BatchAck]:
    """Group the messages by pop and queue, and yield one row per group."""
    pops: dict[tuple[object, ...], list[_PendingAck]] = {}
    for ack in batch:
        handle = ack.handle
        key = (ack.queue.topic, handle.origin, handle.queue_id, ack.row_offset, handle.pop_ms)
        pops.setdefault(key, []).append(ack)
    for pop_acks in pops.values():
        first = pop_acks[0]
        handle = first.handle
        assert first.row_offset is not None
        yield BatchAck(
            group=group,
            topic=first.queue.topic,
            origin=handle.origin.value,
            first_offset=first.row_offset,
            queue_id=handle.queue_id,
            revive_qid=handle.revive_qid,
            pop_ms=handle.pop_ms,
            invisible_ms=handle.invisible_ms,
            bits=ack_bits(first.row_offset, {pending.handle.offset for pending in pop_acks}),
        )
