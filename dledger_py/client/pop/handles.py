"""Popped messages, with their handles and invisible times."""

import math
from typing import NamedTuple

import anyio
from attrs import define, evolve

from dledger_py.client.errors import ConsumerFailed, MalformedAnswer, ResponseError
from dledger_py.client.messages import Message, MessageSource, as_message
from dledger_py.client.pop.acks import REPORT_TIMEOUT_S
from dledger_py.client.pull import records
from dledger_py.client.queues import Queue
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.remoting.commands.lite import lite_queue_name, parse_lite_order_counts
from dledger_py.remoting.commands.pop import (
    NUMBER_MAX,
    ChangeInvisibleTime,
    Handle,
    Origin,
    Outcome,
    PopReply,
    decode_handle,
    parse_popped,
)
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX
from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.inner_batches import is_inner_batch
from dledger_py.remoting.wire.message import Record
from dledger_py.remoting.wire.properties import LAST_ERROR_BYTES_MAX, clean_reason
from dledger_py.remoting.wire.schema import Malformed


class OrderKey(NamedTuple):
    """Identifies the messages that an ordered consumer delivers one at a time."""

    queue: Queue
    origin: Origin
    message_group: str | None = None
    lite_topic: str | None = None
    """The lite topic that the message was popped from. It is None for a pop of the parent topic."""


@define(eq=False, kw_only=True)
class PoppedMessage:
    """A popped message. Times in seconds come from the event loop's monotonic clock."""

    message: Message
    handle: Handle
    order_key: OrderKey
    is_ordered: bool
    """Whether the broker withholds the later messages with this key."""
    since: float
    """The start of the current invisible time."""
    since_ms: int
    """The start time on the broker's clock. An embedded cluster can advance that clock."""
    until: float
    """The end of the current invisible time."""
    transit_s: float = 0.0
    """How much of the current invisible time may have passed before the message arrived."""
    renewals: int = 0
    is_renewing: bool = False
    """Whether a request that replaces the handle is in flight."""
    is_renewable: bool = True
    is_reported: bool = False
    """Whether the report of the message's outcome has ended."""
    hold_s: float = 0.0
    """How long the broker renews the lease by itself while this process is silent."""
    has_other_tag: bool = False
    """Whether the message is for a consumer of the group that subscribes to different tags."""
    has_removed_tag: bool = False
    """Whether that tag has expired, but the message is kept because it has failed before."""

    @property
    def expires_at(self) -> float:
        """The time after which the lease has certainly expired.

        Between `until` and this time, only the broker knows.
        """
        return self.until + self.hold_s

    async def report(
        self,
        requester: QueueRequester,
        group: str,
        outcome: Outcome,
        invisible_s: float,
        *,
        reason: str | None = None,
    ) -> bool:
        """Make the message invisible for another *invisible_s* seconds, and store its new handle.

        The handle is of use only after a renewal. Return whether the broker responds that
        a failed attempt was the last one.

        **Raises** ClientError if the request fails.
        """
        handle, queue = self.handle, self.message.queue
        states_attempt = outcome is Outcome.FAIL and not requester.is_apache(queue)
        request = ChangeInvisibleTime.reporting(
            outcome,
            handle,
            max(1, int(invisible_s * 1000)),
            group=group,
            stored_topic=handle.real_topic(group, queue.topic),
            lite_topic=self.order_key.lite_topic,
            failed_attempt=self.message.delivery_attempt if states_attempt else None,
            reason=clean_reason(reason, LAST_ERROR_BYTES_MAX)
            if reason and not requester.is_apache(queue)
            else None,
            hold_ms=int(self.hold_s * 1000) if self.hold_s and outcome is Outcome.RENEW else None,
        )
        requested_at = anyio.current_time()
        try:
            reply_header = (await requester.request(queue, request, REPORT_TIMEOUT_S)).header
        except ResponseError as error:
            if error.code == ResponseCode.NO_MESSAGE:  # The handle is outdated.
                self.until = -math.inf
            raise
        self.handle = evolve(
            handle,
            first_offset=handle.offset,
            pop_ms=reply_header.pop_time,
            invisible_ms=reply_header.invisible_time,
            revive_qid=reply_header.revive_qid,
        )
        # In ordered mode, the broker keeps the time of the original pop.
        self.since_ms = max(
            reply_header.pop_time, self.since_ms + int((requested_at - self.since) * 1000)
        )
        self.since, self.until = requested_at, anyio.current_time() + invisible_s
        self.transit_s = 0.0
        return bool(reply_header.retries_exhausted)


def parse_messages(
    queue: Queue, reply: Reply[PopReply], consumer: MessageSource, *, ordered: bool, keyed: bool
) -> list[PoppedMessage]:
    """Return the messages in a pop response. Each reports its outcome to *consumer*.

    **Raises** MalformedAnswer if the response is invalid.
    """
    header, popped_records = reply.header, records(queue, reply.body)
    try:
        handles = parse_handles(queue, header, popped_records)
    except Malformed as error:
        raise MalformedAnswer(f"the broker of {queue}", str(error)) from error
    queue_ids = {record.queue_id for record in popped_records}
    queues = {queue_id: Queue(queue.topic, queue.broker, queue_id) for queue_id in queue_ids}
    popped_messages, now = [], anyio.current_time()
    are_dead_letters = not ordered and queue.topic.startswith(DEAD_LETTER_PREFIX)
    for record, (handle, count) in zip(popped_records, handles, strict=True):
        if ordered and record.reconsume_times != count:
            record = evolve(record, reconsume_times=count)
        # A retried message may still carry the retry topic's name.
        if record.topic != queue.topic:
            record = evolve(record, topic=queue.topic)
        message = as_message(record, queues[record.queue_id], consumer)
        if are_dead_letters and handle.origin is Origin.TOPIC:  # See `failed_pops`.
            message = evolve(message, delivery_attempt=1)
        key = OrderKey(message.queue, handle.origin, message.group if keyed else None)
        popped_messages.append(_popped(message, handle, key, header, now, ordered))
    return popped_messages


def parse_lite_messages(
    queue: Queue, reply: Reply[PopReply], consumer: MessageSource
) -> list[PoppedMessage]:
    """Return the messages in the response to a lite pop, like `parse_messages`."""
    header, lite_records = reply.header, list(records(queue, reply.body))
    try:
        counts = parse_lite_order_counts(header.order_count_info, len(lite_records))
        positions = [_lite_position(queue.topic, record) for record in lite_records]
    except Malformed as error:
        raise MalformedAnswer(f"the broker of {queue}", str(error)) from error
    popped_messages, now = [], anyio.current_time()
    for record, count, (name, offset) in zip(lite_records, counts, positions, strict=True):
        handle = Handle(
            first_offset=0,
            pop_ms=header.pop_time,
            invisible_ms=header.invisible_time,
            revive_qid=header.revive_qid,
            origin=Origin.TOPIC,
            broker_name=queue.broker,
            queue_id=0,
            offset=offset,
        )
        stored_queue = Queue(queue.topic, queue.broker, record.queue_id)
        message = as_message(evolve(record, reconsume_times=count), stored_queue, consumer)
        key = OrderKey(queue, Origin.TOPIC, lite_topic=name)
        popped_messages.append(_popped(message, handle, key, header, now, ordered=True))
    return popped_messages


def _lite_position(parent: str, record: Record) -> tuple[str, int]:
    """Return the name of the record's lite topic, and the record's offset in it."""
    name = record.property(property_text.LITE_TOPIC) or ""
    queues = (record.property(property_text.MULTI_DISPATCH) or "").split(",")
    offsets = (record.property(property_text.MULTI_QUEUE_OFFSET) or "").split(",")
    try:
        offset = int(offsets[queues.index(lite_queue_name(parent, name))])
    except ValueError, IndexError:
        offset = -1
    if not 0 <= offset <= NUMBER_MAX:
        raise Malformed(f"a message from lite topic {name!r} has no valid offset")
    return name, offset


def _popped(
    message: Message, handle: Handle, key: OrderKey, header: PopReply, now: float, ordered: bool
) -> PoppedMessage:
    return PoppedMessage(
        message=message,
        handle=handle,
        order_key=key,
        is_ordered=ordered,
        since=now,
        since_ms=handle.pop_ms,
        until=now + header.invisible_time / 1000,
    )


def parse_handles(
    queue: Queue, header: PopReply, popped_records: list[Record]
) -> list[tuple[Handle, int]]:
    """Return each message's handle and the number of times it was previously popped.

    The count is meaningful only in ordered mode.

    **Raises** Malformed if a handle is missing or invalid.
    """
    queue_infos = parse_popped(header)
    indexes: dict[tuple[Origin, int], int] = {}
    handles = []
    for record in popped_records:
        if is_inner_batch(record.sys_flag):
            raise ConsumerFailed(
                f"topic {queue.topic!r} contains inner batches (queue type BatchCQ), whose "
                "messages cannot be acknowledged individually in pop mode",
                hint="use consumer() instead of pop_consumer()",
            )
        text = record.property(property_text.POP_CK)
        if text is not None:
            handles.append((decode_handle(text), record.reconsume_times))
            continue
        key = (_origin(record.topic, queue.topic), record.queue_id)
        index = indexes[key] = indexes.get(key, -1) + 1
        queue_info = queue_infos.get(key)
        if queue_info is None or index >= len(queue_info.offsets):
            raise Malformed(f"a message from queue {record.queue_id} has no handle")
        handle = Handle(
            first_offset=queue_info.first_offset,
            pop_ms=header.pop_time,
            invisible_ms=header.invisible_time,
            revive_qid=header.revive_qid,
            origin=queue_info.origin,
            broker_name=queue.broker,
            queue_id=record.queue_id,
            offset=queue_info.offsets[index],
        )
        handles.append((handle, queue_info.counts[index]))
    return handles


def _origin(stored_topic: str, popped_topic: str) -> Origin:
    if stored_topic == popped_topic:
        return Origin.TOPIC
    return Origin.RETRY_V2 if "+" in stored_topic else Origin.RETRY
