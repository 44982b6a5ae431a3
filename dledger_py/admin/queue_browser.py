"""Reads messages by their place in a queue.

Unlike a pull, this needs only Get on the topic, counts as no delivery, and knows the size of a
message before it fetches it.
"""

from collections.abc import Sequence
from typing import Final

from attrs import evolve, frozen

from dledger_py.admin.admin import Admin
from dledger_py.admin.messages import LOG_POSITION_MAX, messages_in
from dledger_py.admin.records import QueueState, UnknownName
from dledger_py.admin.requester import decoded, side_by_side, speaker_of
from dledger_py.client import Message, Queue
from dledger_py.client.errors import AccessDenied, ResponseError
from dledger_py.remoting.commands.progress import QueryConsumeQueue, QueueEntries
from dledger_py.remoting.commands.queries import ViewMessage
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import MalformedRecord, parse_offset_message_id

LISTED_BYTES_MAX: Final = 256 * 1024
"""Lists name larger messages without fetching them."""


@frozen(kw_only=True)
class Listed:
    """One message in a list."""

    queue: Queue
    offset: int
    position: int
    size_bytes: int
    message: Message | None = None
    """None if it is too large for a list, or was deleted meanwhile."""
    withheld: bool = False
    """Whether the user may not see it: it belongs to another topic than the queue that holds it."""


async def read(admin: Admin, queue: Queue, offset: int, count: int) -> tuple[Listed, ...]:
    """Up to *count* messages from *offset* on. **Raises** UnknownName."""
    address = await address_of(admin, queue.broker)
    return await _fetched(admin, address, await _listed(admin, address, queue, offset, count))


async def newest(
    admin: Admin, topic: str, queues: Sequence[QueueState], count: int
) -> list[Listed]:
    """The last *count* messages of these queues, the newest first."""
    filled = [each for each in queues if each.max_offset > each.min_offset]
    recent = sorted(filled, key=lambda each: -each.last_update_ms)[:count]
    timed: list[tuple[float, Listed]] = []
    for broker in dict.fromkeys(each.broker_name for each in recent):
        address = await address_of(admin, broker)
        own = [each for each in recent if each.broker_name == broker]
        listed: list[Listed] = []
        for state in own:
            first = max(state.min_offset, state.max_offset - count)
            queue = Queue(topic, broker, state.queue_id)
            listed += await _listed(admin, address, queue, first, count)
        listed.sort(key=lambda each: -each.position)
        stored_s = own[0].last_update_ms / 1000
        for each in await _fetched(admin, address, listed[:count]):
            stored_s = each.message.stored_at.timestamp() if each.message else stored_s
            timed.append((stored_s, each))
    return [each for _, each in sorted(timed, key=lambda pair: -pair[0])[:count]]


async def message_at(admin: Admin, queue: Queue, offset: int) -> Message:
    """The message at *offset*, of any size. **Raises** UnknownName."""
    address = await address_of(admin, queue.broker)
    for each in await _listed(admin, address, queue, offset, 1):
        message = await _view(admin, address, queue.broker, each.position)
        if message is not None and message.queue_offset == offset:
            return message
    raise UnknownName(
        f"queue {queue.queue_id} of {queue.topic!r} has no message at offset {offset}"
    )


async def by_offset_id(admin: Admin, message_id: str) -> Message | None:
    """The message with this offset message id, also if the member that the id names is down."""
    try:
        host, port, position = parse_offset_message_id(message_id)
    except MalformedRecord:
        return None
    if not 0 <= position <= LOG_POSITION_MAX:
        return None
    groups = (await admin.cluster_routes()).broker_addr_table.values()
    named = [
        group
        for group in groups
        if f"{host}:{port}" in (*group.broker_addrs.values(), *group.members.values())
    ]
    for group in named or groups:
        message = await _view(admin, speaker_of(group), group.broker_name, position)
        if message is not None and (named or message.offset_message_id == message_id.upper()):
            return message
    return None


async def address_of(admin: Admin, broker_name: str) -> str:
    """The address that responds for a broker group. **Raises** UnknownName."""
    group = (await admin.cluster_routes()).broker_addr_table.get(broker_name)
    if group is None:
        raise UnknownName(f"no member of broker group {broker_name!r} is available")
    return speaker_of(group)


async def _listed(
    admin: Admin, address: str, queue: Queue, offset: int, count: int
) -> list[Listed]:
    request = QueryConsumeQueue(
        topic=queue.topic, queue_id=queue.queue_id, index=offset, count=count
    )
    try:
        reply = await admin.ask(address, request)
    except ResponseError as error:
        if error.code != ResponseCode.SYSTEM_ERROR:  # the answer for an offset outside the queue
            raise
        return []
    return [
        Listed(queue=queue, offset=at, position=each.physic_offset, size_bytes=each.physic_size)
        for at, each in enumerate(decoded(QueueEntries, reply.body, address).queue_data, offset)
    ]


async def _fetched(admin: Admin, address: str, listed: Sequence[Listed]) -> tuple[Listed, ...]:
    async def fetch(each: Listed) -> Listed:
        if each.size_bytes > LISTED_BYTES_MAX:
            return each
        try:
            message = await _view(admin, address, each.queue.broker, each.position)
        except AccessDenied:
            return evolve(each, withheld=True)
        return evolve(each, message=message)

    return await side_by_side(listed, fetch)


async def _view(admin: Admin, address: str, broker_name: str, position: int) -> Message | None:
    try:
        reply = await admin.ask(address, ViewMessage(offset=position))
    except ResponseError as error:
        if error.code != ResponseCode.SYSTEM_ERROR:  # the answer if no message begins there
            raise
        return None
    return next(iter(messages_in(reply.body, broker_name, address).values()), None)
