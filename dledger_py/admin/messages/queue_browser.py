"""Reads messages by their queue offset.

Unlike a pull (see `topic_reader`), browsing requires only the Get permission on the topic on every
kind of broker, and does not count as a delivery. It can also report a message's size without
fetching the message.

A queue's offsets may have gaps, for example after compaction.
"""

from collections.abc import Sequence
from typing import Final

from attrs import evolve, frozen

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.messages.lookups import LOG_POSITION_MAX, messages_in
from dledger_py.admin.records import QueueState, UnknownName
from dledger_py.admin.requests.missing_groups import partial_results, report_missing
from dledger_py.admin.requests.requester import (
    absent_groups,
    ask,
    ask_for_optional,
    map_concurrently,
    preferred_address,
)
from dledger_py.client import Message, Queue
from dledger_py.client.errors import AccessDenied, ClientError, ResponseError
from dledger_py.remoting.commands.gaps import NO_GAPS, Gaps
from dledger_py.remoting.commands.progress import QueryConsumeQueue, QueueEntries
from dledger_py.remoting.commands.queries import ViewMessage
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import MalformedRecord, parse_offset_message_id

LISTED_BYTES_MAX: Final = 256 * 1024
"""The size limit for including a message's contents in a list.

Larger messages appear in the list without their contents.
"""


@frozen(kw_only=True)
class ListedMessage:
    """One message in a list."""

    queue: Queue
    offset: int
    position: int
    size_bytes: int
    message: Message | None = None
    """The message, or None if it is too large for a list or has been deleted."""
    withheld: bool = False
    """Whether the message was withheld because the user does not have permission to read it.

    This can happen if the message was originally sent to another topic, as with dead letters.
    """
    is_unavailable: bool = False
    """Whether the message cannot be read at the moment, for example from an unreachable bucket."""


async def read(
    admin: BaseAdmin, queue: Queue, offset: int, count: int
) -> tuple[ListedMessage, ...]:
    """Return the first *count* messages whose offsets are at least *offset*.

    **Raises** UnknownName if the broker group is not available.
    """
    address = await address_of(admin, queue.broker)
    return await _fetch_messages(
        admin, address, await _list_entries(admin, address, queue, offset, count)
    )


async def read_before(
    admin: BaseAdmin, queue: Queue, first: int, end: int, count: int, gaps: Gaps = NO_GAPS
) -> tuple[ListedMessage, ...]:
    """Return the last *count* messages from offset *first* up to, but not including, *end*."""
    address = await address_of(admin, queue.broker)
    return await _fetch_messages(
        admin, address, await _last_entries(admin, address, queue, first, end, count, gaps)
    )


async def gaps_of(admin: BaseAdmin, queue: Queue) -> Gaps:
    """Return the offsets that a queue has skipped after losses."""
    states = {(q.broker_name, q.queue_id): q for q in await admin.topic_status(queue.topic)}
    return Gaps(state.gaps if (state := states.get((queue.broker, queue.queue_id))) else ())


async def without_gaps(admin: BaseAdmin, queue: Queue, offsets: range) -> list[int]:
    """Return the consecutive *offsets*, except for those that compaction has removed.

    If they reach the gap after a loss, they continue at its end.
    """
    gaps = await gaps_of(admin, queue)
    usable = [gaps.at_rank(gaps.rank(offsets.start) + number) for number in range(len(offsets))]
    address = await address_of(admin, queue.broker)
    entries = await _list_entries(admin, address, queue, offsets.start, len(offsets))
    stored = {entry.offset for entry in entries}
    last = max(stored, default=-1)
    return [offset for offset in usable if offset in stored or offset > last]


async def newest(
    admin: BaseAdmin, topic: str, queues: Sequence[QueueState], count: int
) -> list[ListedMessage]:
    """Return the last *count* messages in these queues, newest first.

    A queue is omitted if its last messages are in a chunk whose index cannot be read.
    """
    non_empty = [candidate for candidate in queues if candidate.max_offset > candidate.min_offset]
    recent = sorted(non_empty, key=lambda candidate: -candidate.last_update_ms)[:count]
    entries_with_times: list[tuple[float, ListedMessage]] = []
    for broker in dict.fromkeys(candidate.broker_name for candidate in recent):
        address = await address_of(admin, broker)
        broker_queues = [candidate for candidate in recent if candidate.broker_name == broker]
        entries: list[ListedMessage] = []
        for state in broker_queues:
            queue, gaps = Queue(topic, broker, state.queue_id), Gaps(state.gaps)
            try:
                entries += await _last_entries(
                    admin, address, queue, state.min_offset, state.max_offset, count, gaps
                )
            except ResponseError as error:
                if error.code != ResponseCode.SERVICE_NOT_AVAILABLE:
                    raise
        entries.sort(key=lambda entry: -entry.position)
        stored_s = broker_queues[0].last_update_ms / 1000
        for fetched in await _fetch_messages(admin, address, entries[:count]):
            stored_s = fetched.message.stored_at.timestamp() if fetched.message else stored_s
            entries_with_times.append((stored_s, fetched))
    return [entry for _, entry in sorted(entries_with_times, key=lambda pair: -pair[0])[:count]]


async def message_at(admin: BaseAdmin, queue: Queue, offset: int) -> Message:
    """Return the message at *offset*, regardless of its size.

    **Raises** UnknownName if there is no message at that offset.
    """
    return await _message_at(admin, await address_of(admin, queue.broker), queue, offset)


async def messages_at(
    admin: BaseAdmin, queue: Queue, offsets: Sequence[int]
) -> Sequence[Message | ClientError]:
    """Return the result or the error of `message_at` for each offset."""
    address = await address_of(admin, queue.broker)

    async def read_one(offset: int) -> Message | ClientError:
        try:
            return await _message_at(admin, address, queue, offset)
        except ClientError as error:
            return error

    return await map_concurrently(offsets, read_one)


async def _message_at(admin: BaseAdmin, address: str, queue: Queue, offset: int) -> Message:
    for entry in await _list_entries(admin, address, queue, offset, 1):
        message = await _view(admin, address, queue.broker, entry.position)
        if message is not None and message.queue_offset == offset:
            return message
    raise UnknownName(
        f"no message at offset {offset} in queue {queue.queue_id} of topic {queue.topic!r}"
    )


async def by_offset_id(admin: BaseAdmin, message_id: str) -> Message | None:
    """Return the message with this offset message id, even if the member that stored it is down.

    Only the broker groups that are available are searched.
    """
    try:
        host, port, position = parse_offset_message_id(message_id)
    except MalformedRecord:
        return None
    if not 0 <= position <= LOG_POSITION_MAX:
        return None
    with partial_results():  # The id may be a unique id, which no missing group concerns.
        groups = await admin.broker_groups()
    matching_groups = [
        group
        for group in groups
        if f"{host}:{port}" in (*group.broker_addrs.values(), *group.members.values())
    ]
    for group in matching_groups or groups:
        message = await _view(admin, preferred_address(group), group.broker_name, position)
        if message is not None and (
            matching_groups or message.offset_message_id == message_id.upper()
        ):
            return message
    return None


async def address_of(admin: BaseAdmin, broker_name: str) -> str:
    """Return the address to query for a broker group.

    **Raises** UnknownName if no member of the group is registered.
    """
    info = await admin.cluster_routes()
    if (group := info.broker_addr_table.get(broker_name)) is None:
        if reason := absent_groups(info, None).get(broker_name):
            report_missing({broker_name: reason})
        raise UnknownName(f"no member of broker group {broker_name!r} is available")
    return preferred_address(group)


async def _list_entries(
    admin: BaseAdmin, address: str, queue: Queue, offset: int, count: int
) -> list[ListedMessage]:
    request = QueryConsumeQueue(
        topic=queue.topic, queue_id=queue.queue_id, index=offset, count=count
    )
    none_code = ResponseCode.SYSTEM_ERROR  # The offset is outside the queue.
    listed = await ask_for_optional(admin, address, request, QueueEntries, none_code)
    entries = []
    for entry in listed.queue_data if listed else ():
        offset = offset if entry.queue_offset is None else entry.queue_offset
        entries.append(
            ListedMessage(
                queue=queue,
                offset=offset,
                position=entry.physic_offset,
                size_bytes=entry.physic_size,
            )
        )
        offset += 1
    return entries


async def _last_entries(
    admin: BaseAdmin, address: str, queue: Queue, first: int, end: int, count: int, gaps: Gaps
) -> list[ListedMessage]:
    """Return the last *count* entries before *end*.

    Brokers list entries only forwards, so this searches for the highest offset that is followed
    by enough entries. The search uses the ranks of the offsets, so it needs only one request unless
    messages have been removed from the middle of the queue.
    """
    low = gaps.rank(first)
    high = max(low, gaps.rank(end) - count)
    start, best = high, list[ListedMessage]()
    while low <= high:
        listed = await _list_entries(admin, address, queue, gaps.at_rank(start), count)
        entries = [entry for entry in listed if entry.offset < end]
        if len(entries) >= len(best):
            best = entries
        if len(entries) < count:
            high = start - 1
        else:
            low = gaps.rank(entries[0].offset) + 1
        start = (low + high) // 2
    return best


async def _fetch_messages(
    admin: BaseAdmin, address: str, entries: Sequence[ListedMessage]
) -> tuple[ListedMessage, ...]:
    async def fetch(entry: ListedMessage) -> ListedMessage:
        if entry.size_bytes > LISTED_BYTES_MAX:
            return entry
        try:
            message = await _view(admin, address, entry.queue.broker, entry.position)
        except AccessDenied:
            return evolve(entry, withheld=True)
        except ResponseError as error:
            if error.code != ResponseCode.SERVICE_NOT_AVAILABLE:
                raise
            return evolve(entry, is_unavailable=True)
        return evolve(entry, message=message)

    return await map_concurrently(entries, fetch)


async def _view(admin: BaseAdmin, address: str, broker_name: str, position: int) -> Message | None:
    try:
        reply = await ask(admin, address, ViewMessage(offset=position))
    except ResponseError as error:
        # SYSTEM_ERROR means that no message starts at this position.
        if error.code != ResponseCode.SYSTEM_ERROR:
            raise
        return None
    return next(iter(messages_in(reply.body, broker_name, address).values()), None)
