"""Reads any queue from any offset, without joining a consumer group."""

import re
from datetime import datetime
from enum import Enum

from attrs import evolve, frozen

from dledger_py.client.arguments import (
    From,
    checked_integer,
    checked_offset,
    checked_position,
    checked_seconds,
)
from dledger_py.client.errors import (
    MalformedAnswer,
    NoRoute,
    ResponseError,
    ambiguous_queue,
    no_such_queue,
)
from dledger_py.client.messages import Message, as_message, checked_topic, not_a_string
from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import Selection, Sql, parse_subscriptions
from dledger_py.client.transport.queue_requests import QueueRequester, decode_response, from_wire
from dledger_py.client.transport.routes import RouteCache
from dledger_py.client.transport.software import APACHE_5_2
from dledger_py.remoting.commands.heartbeats import SQL_EXPRESSION, TAG_EXPRESSION
from dledger_py.remoting.commands.offsets import (
    GetMaxOffset,
    GetMinOffset,
    QueryConsumerOffset,
    SearchOffset,
    UpdateConsumerOffset,
)
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, MAY_SUSPEND, PullMessage
from dledger_py.remoting.commands.resets import OffsetsByQueue, ResetOffsets
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.inner_batches import INNER_BATCH, unwrap
from dledger_py.remoting.wire.message import MalformedRecord, Record, decode_records

PULL_CODES = (
    ResponseCode.SUCCESS,
    ResponseCode.PULL_NOT_FOUND,
    ResponseCode.PULL_RETRY_IMMEDIATELY,
    ResponseCode.PULL_OFFSET_MOVED,
)
"""The response codes for which a pull response includes the next offset."""

FALLBACK_GROUP = "DEFAULT_CONSUMER"
"""The group that Apache's brokers use for a pull without a group."""

LONG_POLL_MARGIN_S = 7.0
"""The timeout margin for long polls. Apache's brokers may respond up to 5 s late."""

WAIT_S_MAX = 100.0
"""The longest time for which a broker holds a pull."""

_NO_COMMITTED_OFFSET = re.compile(r"consumer group <.*> not exist|has no committed offset")
"""How Apache's brokers and dledger-py reject a client-side reset if a queue has no offset."""


class PullStatus(Enum):
    """The outcome of a pull.

    - `FOUND`: the result contains messages.
    - `NOTHING_NEW`: the offset is at the end of the queue.
    - `NO_MATCH`: the queue has messages, but none of them matched the filter.
    - `OFFSET_MOVED`: the offset is outside the queue. Continue at `next_offset`.
    """

    FOUND = "messages"
    NOTHING_NEW = "the end of the queue"
    NO_MATCH = "messages, but none that the filter lets through"
    OFFSET_MOVED = "the offset is not in the queue; `next_offset` is"


_STATUSES = dict(zip(PULL_CODES, PullStatus, strict=True))


@frozen(kw_only=True)
class PullResult:
    """The result of `Client.pull`.

    `status` is the outcome, `messages` contains the messages in queue order, and `min_offset` is
    the offset of the oldest message that the queue still stores.
    """

    status: PullStatus
    messages: tuple[Message, ...]
    next_offset: int
    """The offset to pass to the next pull."""

    min_offset: int
    max_offset: int
    """The offset at which the queue's next message will be stored."""


class Puller:
    """Reads queues by offset."""

    def __init__(self, routes: RouteCache, requester: QueueRequester) -> None:
        self._routes = routes
        self._requester = requester
        self._checked_filter: Selection = "*"  # Remembered so that a pull loop checks it only once.

    async def find(self, topic: str, queue_id: int, broker: str | None) -> Queue:
        """Return the queue with this id. **Raises** NoQueue if it is missing or ambiguous."""
        checked_topic(topic)
        if isinstance(queue_id, bool) or not hasattr(queue_id, "__index__"):
            raise TypeError(f"queue_id must be an int, not {queue_id!r}")
        if broker is not None and not isinstance(broker, str):
            raise not_a_string("broker", broker)
        for should_refresh in (False, True):
            route = await self._routes.get(topic)
            if should_refresh:
                route = await self._routes.refresh(topic, route)
            matching_queues = [
                queue
                for queue in route.read_queues
                if queue.queue_id == queue_id and broker in (None, queue.broker)
            ]
            if len(matching_queues) == 1:
                return matching_queues[0]
        if matching_queues:
            raise ambiguous_queue(topic, queue_id, matching_queues)
        count = 1 + max((queue.queue_id for queue in route.read_queues), default=-1)
        raise no_such_queue(topic, queue_id, count)

    async def pull(
        self,
        queue: Queue,
        offset: int,
        *,
        group: str | None,
        max_messages: int,
        tags: Selection,
        wait_s: float,
        timeout_s: float,
    ) -> PullResult:
        """Read up to *max_messages* messages from *queue*, starting at *offset*."""
        checked_offset(offset)
        checked_integer("max_messages", max_messages, 1)
        if tags != self._checked_filter:
            parse_subscriptions({queue.topic: tags})
            self._checked_filter = tags
        request = pull_request(
            queue, offset, group=group, max_messages=max_messages, selection=tags, wait_s=wait_s
        )
        if wait_s:
            reply = await self._requester.request_once(
                queue, request, wait_s + LONG_POLL_MARGIN_S, PULL_CODES
            )
        else:
            reply = await self._requester.request(queue, request, timeout_s, PULL_CODES)
        # An inner batch can start before the offset, and can exceed the number of messages.
        found = [
            record
            for record in unwrapped_records(queue, reply.body)
            if record.queue_offset >= offset
        ]
        next_offset = reply.header.next_begin_offset
        if max_messages < len(found):
            found, next_offset = found[:max_messages], found[max_messages].queue_offset
        return PullResult(
            status=_STATUSES[ResponseCode(reply.code)],
            messages=tuple(as_message(record, queue) for record in found),
            next_offset=next_offset,
            min_offset=reply.header.min_offset,
            max_offset=reply.header.max_offset,
        )

    async def commit_offset(self, queue: Queue, group: str, offset: int, timeout_s: float) -> None:
        """Move the committed offset of *group* forwards or backwards."""
        request = UpdateConsumerOffset(
            consumer_group=group,
            topic=queue.topic,
            queue_id=queue.queue_id,
            commit_offset=offset,
            by_consumer=False,
        )
        await self._requester.request(queue, request, timeout_s)

    async def reset_offset(
        self, group: str, topic: str, to: From, timeout_s: float
    ) -> dict[Queue, int]:
        """Reset the offsets of *group* in all queues of *topic*, and return the new offsets."""
        at_ms = as_timestamp_ms(to) if isinstance(to, datetime) else {"first": 0, "last": -1}[to]
        request = ResetOffsets(group=group, topic=topic, timestamp=at_ms, is_force=True)
        route = await self._routes.refresh(topic, self._routes.get_cached(topic))
        if absent := sorted(route.unwritable_brokers - route.groups.keys()):
            raise NoRoute(topic, f"broker group {absent[0]!r} is not running, so nothing was reset")
        new_offsets: dict[Queue, int] = {}
        for broker in dict.fromkeys(queue.broker for queue in route.read_queues):
            queues = [queue for queue in route.read_queues if queue.broker == broker]
            offsets = await self._request_reset(queues[-1], request, timeout_s)
            if offsets is None:
                offsets = {
                    queue: await offset_at(self._requester, queue, to, group, timeout_s)
                    for queue in queues
                }
                for queue, offset in offsets.items():
                    await self.commit_offset(queue, group, offset, timeout_s)
                offsets |= await self._request_reset(queues[-1], request, timeout_s) or {}
            new_offsets |= offsets
        return new_offsets

    async def _request_reset(
        self, queue: Queue, request: ResetOffsets, timeout_s: float
    ) -> dict[Queue, int] | None:
        """Have the queue's broker group reset the offsets, and return them.

        Return None if the broker resets offsets through the consumers and cannot do so, because
        none is connected or because a queue has no committed offset yet.
        """
        accept = (ResponseCode.SUCCESS, ResponseCode.CONSUMER_NOT_ONLINE)
        reply = await self._requester.request(
            queue, request, timeout_s, (*accept, ResponseCode.SYSTEM_ERROR)
        )
        if reply.code == ResponseCode.SYSTEM_ERROR:
            if _NO_COMMITTED_OFFSET.search(reply.remark or ""):
                return None
            reply = await self._requester.request(queue, request, timeout_s, accept)
        if reply.code == ResponseCode.CONSUMER_NOT_ONLINE:
            return None
        table = decode_response(OffsetsByQueue, reply.body, queue).offset_table
        return {from_wire(key): offset for key, offset in table.items()}


async def committed_offset(
    requester: QueueRequester,
    queue: Queue,
    group: str,
    timeout_s: float,
    *,
    set_zero_if_not_found: bool | None = False,
) -> int | None:
    """Return the offset that *group* has committed for *queue*, or None."""
    request = QueryConsumerOffset(
        consumer_group=group,
        topic=queue.topic,
        queue_id=queue.queue_id,
        set_zero_if_not_found=set_zero_if_not_found,
    )
    try:
        return (await requester.request(queue, request, timeout_s)).header.offset
    except ResponseError as error:
        if error.code == ResponseCode.QUERY_NOT_FOUND:
            return None
        raise


async def offset_at(
    requester: QueueRequester, queue: Queue, position: From, group: str | None, timeout_s: float
) -> int:
    """Convert *position* to an offset. Only a search for a time uses *group*."""
    if isinstance(position, datetime):
        return await search_offset(requester, queue, position, group, timeout_s)
    query = GetMinOffset if position == "first" else GetMaxOffset
    request = query(topic=queue.topic, queue_id=queue.queue_id)
    return (await requester.request(queue, request, timeout_s)).header.offset


async def search_offset(
    requester: QueueRequester, queue: Queue, at: datetime, group: str | None, timeout_s: float
) -> int:
    """Return the offset of the first message stored at or after *at*, or the end offset.

    Apache's older releases return the message that is nearest in time, which may be an earlier one.
    On those brokers, the client searches by pulling on behalf of *group*.
    """
    topic, queue_id = queue.topic, queue.queue_id
    request = SearchOffset(topic=topic, queue_id=queue_id, timestamp=as_timestamp_ms(at))
    offset = (await requester.request(queue, request, timeout_s)).header.offset
    software = requester.software(queue)
    if software is None or not software.is_apache or software.version >= APACHE_5_2:
        return offset
    low = await requester.request(queue, GetMinOffset(topic=topic, queue_id=queue_id), timeout_s)
    high = await requester.request(queue, GetMaxOffset(topic=topic, queue_id=queue_id), timeout_s)
    offsets = range(max(0, low.header.offset), high.header.offset)
    return await search_by_pulls(requester, queue, at, group, offsets, timeout_s)


async def search_by_pulls(
    requester: QueueRequester,
    queue: Queue,
    at: datetime,
    group: str | None,
    offsets: range,
    timeout_s: float,
) -> int:
    """Like `search_offset`, but use a binary search. *timeout_s* applies to each pull."""
    low, high = offsets.start, offsets.stop
    while low < high:
        middle = (low + high) // 2
        request = pull_request(queue, middle, group=group, max_messages=1, selection="*", wait_s=0)
        reply = await requester.request(queue, request, timeout_s, PULL_CODES)
        pulled_records = records(queue, reply.body)
        if pulled_records and pulled_records[0].store_timestamp_ms < as_timestamp_ms(at):
            low = middle + 1
        else:  # If the result is empty, search earlier offsets. Starting early is harmless.
            high = middle
    return low


def pull_timeout_s(wait_s: float, timeout_s: float) -> float:
    """Return how long a pull may take, including the lookup of its route."""
    if wait_s:
        checked_seconds("wait_s", wait_s, highest=WAIT_S_MAX)
    return wait_s + LONG_POLL_MARGIN_S + max(0, timeout_s) if wait_s else timeout_s


def pull_request(
    queue: Queue,
    offset: int,
    *,
    group: str | None,
    max_messages: int,
    selection: Selection,
    wait_s: float,
) -> PullMessage:
    """Build a pull request that includes its subscription.

    The subscription lets a broker respond even if it has not received a heartbeat from this client,
    for example after a leader change.
    """
    return PullMessage(
        consumer_group=group or FALLBACK_GROUP,
        without_group=None if group else "true",
        topic=queue.topic,
        queue_id=queue.queue_id,
        queue_offset=offset,
        max_msg_nums=max_messages,
        sys_flag=CARRIES_SUBSCRIPTION | (MAY_SUSPEND if wait_s else 0),
        suspend_timeout_millis=int(wait_s * 1000),
        subscription=selection.expression if isinstance(selection, Sql) else selection,
        expression_type=SQL_EXPRESSION if isinstance(selection, Sql) else TAG_EXPRESSION,
    )


def records(queue: Queue, body: bytes) -> list[Record]:
    """Decode the records in the body of a pull response."""
    try:
        return decode_records(body)
    except MalformedRecord as error:
        raise MalformedAnswer(f"the broker of {queue}", str(error)) from error


def unwrapped_records(queue: Queue, body: bytes) -> list[Record]:
    """Like `records`, but replace each inner batch with its messages.

    As in the Java client, these messages keep the `INNER_BATCH` bits of their sysFlag.
    """
    stored = records(queue, body)
    if not any(record.sys_flag & INNER_BATCH for record in stored):
        return stored
    try:
        return [
            evolve(inner, sys_flag=record.sys_flag) for record in stored for inner in unwrap(record)
        ]
    except MalformedRecord as error:
        raise MalformedAnswer(f"the broker of {queue}", str(error)) from error


def as_timestamp_ms(at: datetime) -> int:
    """Convert *at* to a timestamp in milliseconds."""
    if not isinstance(at, datetime):
        raise TypeError(f"the time must be a datetime, not {at!r}; include a time zone")
    checked_position(at)
    return max(0, int(at.timestamp() * 1000))  # To a broker, -1 means the end.
