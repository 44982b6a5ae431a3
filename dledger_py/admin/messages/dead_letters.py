"""Reads the dead letters of a consumer group, and sends and finds their copies.

Dead letters are stored in an ordinary topic, `%DLQ%group`. Resending a dead letter sends a copy and
does not remove the original. By default, the copy goes to the group's retry topic, so that only
this group receives it. The operator can choose another topic instead. The copy is delivered
immediately, and its retry count starts at zero. If the group uses pop consumption, the broker
redirects a copy from the retry topic to the group's pop retry topic (see
`broker/produce/resent_dead_letters.py`).

A dead letter is resent once. The copy is sent with an idempotency key, and then the broker marks
the dead letter. The key covers a crash between the two steps, and a second operator who has not
seen the mark yet.

A copy also names its dead letter in the property `RESEND_KEYS`, which brokers index like message
keys. A search finds the copies for which there is no mark and no key, as on Apache's brokers.
Any producer can set that property, so a copy counts only if its sender had access to the group or
to the dead letter. It must have been sent to the group's retry topic, or have a valid
`RESEND_PROOF`.

See also: `resender` resends many dead letters, and marks them.
"""

import hashlib
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Collection,
    Iterable,
    Sequence,
)
from contextlib import aclosing, suppress
from typing import Final

import anyio
from attrs import frozen

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.messages import lookups, queue_browser
from dledger_py.admin.messages.topic_reader import available_queues, read_range
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.requester import ask_for
from dledger_py.client import Client, Message, Queue, Receipt, job_requests
from dledger_py.client.errors import AccessDenied, ClientError, NoRoute, ResponseError
from dledger_py.remoting.commands.gaps import Range
from dledger_py.remoting.commands.job_actions import (
    GetDeadLetterMarks,
    QueueMarks,
)
from dledger_py.remoting.commands.job_ids import JobId
from dledger_py.remoting.commands.offset_ranges import Ranges, contains, joined, outside
from dledger_py.remoting.commands.queries import ANY_TOPIC
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger_py.remoting.consumed_topics import consumed_topic
from dledger_py.remoting.wire import properties as props

BLOCK_OFFSETS: Final = 32
"""The number of consecutive dead letters whose copies share a key, so one search finds them all.

The keys are stored in messages, so this number must not change.
"""

BLOCK_COPIES_MAX: Final = 8 * BLOCK_OFFSETS  # This limits the cost of searching for one block.

SEARCH_TIMEOUT_S: Final = 4.0
"""The limit on a search for copies. A read timeout would mark the broker as unresponsive."""

_RESEND_KEYS_ROOM_BYTES: Final = 512
"""A copy gets `RESEND_KEYS` only if its properties are at least this far below the size limit."""

_EXCLUDED_PROPERTIES: Final = frozenset(
    {
        props.UNIQ_KEY,
        props.KEYS,
        props.RESEND_KEYS,
        props.RESEND_PROOF,
        props.TAGS,
        props.WAIT,
        props.SHARDING_KEY,
        props.DELAY,
        props.REAL_TOPIC,
        props.REAL_QUEUE_ID,
        props.MSG_REGION,
        props.TRACE_ON,
        props.CLUSTER,
        props.POP_CK,
        props.DEAD_LETTER_REASON,
        props.DEAD_LETTER_TRACEBACK,
        props.LAST_ERROR,
        props.PRIORITY,
        props.LITE_TOPIC,
        props.MULTI_DISPATCH,
        props.MULTI_QUEUE_OFFSET,
        # The transaction has already been committed. If the copy kept these properties, it would be
        # stored as a half message and never delivered.
        props.TRANSACTION_PREPARED,
        props.PRODUCER_GROUP,
        props.TRANSACTION_ID,
    }
)
"""The properties that are not copied.

Some of them get new values in the copy. The others describe how the original became a dead letter.
"""


@frozen(kw_only=True)
class ResentCopies:
    """The copies that were sent for some dead letters."""

    by_offset: dict[int, list[Message]]
    """The copies of each dead letter, oldest first. A dead letter without copies is omitted."""
    is_incomplete: bool = False


def job_id_of(dead_letter: Message) -> JobId:
    """Return the id under which the lists of jobs show a dead letter."""
    queue, offset = dead_letter.queue, dead_letter.queue_offset
    return JobId.of_dead_letter(queue.broker, queue_id=queue.queue_id, offset=offset)


async def dead_letters(
    client: Client, group: str, offsets: Collection[int] | None = None
) -> AsyncIterator[Message]:
    """Yield the group's dead letters, or those at some *offsets*, queue by queue and oldest first.

    Discarded dead letters, and those that arrive during the iteration, are not included.
    """
    for queue, stored, marks in await dead_letter_queues(client, group):
        ranges = outside(marks.discarded, stored)
        if offsets is not None:
            ranges = joined((offset, offset + 1) for offset in offsets if contains(ranges, offset))
        async with aclosing(read_ranges(client, queue, ranges)) as letters:
            async for letter in letters:
                yield letter


async def dead_letter_queues(client: Client, group: str) -> list[tuple[Queue, Range, QueueMarks]]:
    """Return each of the group's dead-letter queues, with its stored offsets and its marks."""
    topic, found = DEAD_LETTER_PREFIX + group, []
    try:
        queues = await available_queues(client, topic)
    except NoRoute:
        return []
    for queue in queues:
        begin = await client.min_offset(topic, queue.queue_id, broker=queue.broker)
        end = await client.max_offset(topic, queue.queue_id, broker=queue.broker)
        marks = await job_requests.dead_letter_marks(client, queue) or QueueMarks()
        found.append((queue, (begin, end), marks))
    return found


async def read_ranges(client: Client, queue: Queue, ranges: Ranges) -> AsyncGenerator[Message]:
    """Yield a queue's messages in these ranges of offsets."""
    for offsets in ranges:
        async with aclosing(read_range(client, queue, *offsets)) as letters:
            async for letter in letters:
                yield letter


async def resend_dead_letter(
    client: Client, dead_letter: Message, group: str, to: str | None, *, once: bool = False
) -> Receipt:
    """Send a copy of a dead letter to the topic `to`, or to the group's retry topic.

    With *once*, the copy has an idempotency key if possible. This function neither checks nor sets
    the dead letter's mark, as a `Resender` does.

    A copy in the original topic keeps its message group, priority or lite topic. In another topic,
    it keeps its message group, unless that topic is compacted or has priorities. A lite group has
    no retry topic, so for its dead letters, `to` must name a topic.

    The durability guarantee and the errors are the same as for `Client.send`.
    """
    properties = {
        name: value
        for name, value in dead_letter.properties.items()
        if name not in _EXCLUDED_PROPERTIES and not name.startswith("TIMER_")
    }
    if to is not None:  # The copy is a new message in the target topic, so drop its history.
        properties.pop(props.FIRST_POP_TIME, None)
        properties.pop(props.CONSUMED_TOPIC, None)
    is_original_topic = to == dead_letter.properties.get(props.RETRY_TOPIC, dead_letter.topic)
    # In a retry topic, it applies if the copy fails again. `priority=` would refuse other types.
    if dead_letter.priority is not None and (to is None or is_original_topic):
        properties[props.PRIORITY] = str(dead_letter.priority)
    without_traceback = {**dead_letter.properties, props.DEAD_LETTER_TRACEBACK: ""}
    size_bytes = len(props.encode(without_traceback).encode())
    if has_room := size_bytes <= props.PROPERTIES_SIZE_MAX - _RESEND_KEYS_ROOM_BYTES:
        keys = _resend_keys(dead_letter.queue, dead_letter.queue_offset)
        properties[props.RESEND_KEYS] = props.KEY_SEPARATOR.join(keys)
        if to is not None:
            properties[props.RESEND_PROOF] = _resend_proof(dead_letter)
    if size_bytes > props.PROPERTIES_SIZE_MAX // 2:
        # This property marks the message as resent, so that the broker does not reject it for
        # having large properties. Set the property here, because the broker may have dropped it
        # from the dead letter to save space.
        properties.setdefault(props.ORIGIN_MESSAGE_ID, dead_letter.offset_message_id)
    # In a retry topic, the broker accepts a key only from a copy that names its original topic.
    once = once and has_room and (to is not None or props.RETRY_TOPIC in properties)
    queue = await _retry_queue(client, dead_letter, group) if to is None else None
    message_group = dead_letter.group
    if message_group and to is not None and not is_original_topic:
        message_group = message_group if await job_requests.places_by_group(client, to) else None
    return await client.send(
        to or RETRY_PREFIX + group,
        dead_letter.body,
        tag=dead_letter.tag,
        keys=dead_letter.keys,
        group=message_group,
        properties=properties,
        compression=dead_letter.compression,
        queue=queue,
        idempotency_key=f"resend-{_resend_proof(dead_letter)}" if once else None,
        lite_topic=dead_letter.lite_topic if is_original_topic else None,
    )


async def _retry_queue(client: Client, dead_letter: Message, group: str) -> Queue | int:
    """Choose the queue of the group's retry topic that receives a copy."""
    # The dead letter's own broker group is certain to have had its original topic.
    brokers = [own := dead_letter.queue.broker]
    topic = consumed_topic(dead_letter.properties)
    if topic and not topic.startswith(DEAD_LETTER_PREFIX):  # Dead letters are not placed by key.
        # Only the broker group that has the key's newer messages can keep the copy apart from them.
        brokers.insert(0, await job_requests.broker_of_key(client, topic, dead_letter) or own)
    queue = await _first_writable(client, group, brokers)
    if queue is None and topic:  # A broker group without the topic would refuse a pop retry.
        with suppress(NoRoute, AccessDenied):
            hosts = [readable.broker for readable in await client.queues(topic)]
            queue = await _first_writable(client, group, hosts)
    return queue or 0


async def _first_writable(client: Client, group: str, brokers: Iterable[str]) -> Queue | None:
    """Return the group's retry queue in the first of these broker groups that accepts sends."""
    for broker in dict.fromkeys(brokers):
        if await job_requests.is_writable(client, queue := Queue(RETRY_PREFIX + group, broker, 0)):
            return queue
    return None


async def find_marks(
    admin: BaseAdmin, queue: Queue, offsets: Iterable[int]
) -> dict[int, str] | None:
    """Return `"resent"` or `"discarded"` for each of these dead letters that has a mark.

    The result is None if the queue does not hold dead letters, or its broker group has no marks.
    """
    if queue.topic.startswith(DEAD_LETTER_PREFIX):
        address = await queue_browser.address_of(admin, queue.broker)
        request = GetDeadLetterMarks(topic=queue.topic, queue_id=queue.queue_id)
        with suppress(ResponseError):
            marks = await ask_for(admin, address, request, QueueMarks)
            return {
                offset: "discarded" if contains(marks.discarded, offset) else "resent"
                for offset in offsets
                if contains(marks.handled, offset)
            }
    return None


async def find_copies(
    admin: BaseAdmin, queue: Queue, offsets: Iterable[int], *, to: str | None = None
) -> ResentCopies:
    """Like `resent_copies`, but a search that fails or takes too long is only incomplete.

    The result is empty for a queue that does not hold dead letters.
    """
    if not queue.topic.startswith(DEAD_LETTER_PREFIX):
        return ResentCopies(by_offset={})
    with anyio.move_on_after(SEARCH_TIMEOUT_S), suppress(ClientError):
        return await resent_copies(admin, queue, offsets, to=to)
    return ResentCopies(by_offset={}, is_incomplete=True)


async def resent_copies(
    admin: BaseAdmin, queue: Queue, offsets: Iterable[int], *, to: str | None = None
) -> ResentCopies:
    """Find the copies of these dead letters, in all topics that the user may read.

    In the archive, only the group's retry topics and the topic *to* are searched.
    """
    retry_topic = RETRY_PREFIX + queue.topic.removeprefix(DEAD_LETTER_PREFIX)
    prefixes = (retry_topic, to) if to else (retry_topic,)
    blocks: dict[str, dict[str, int]] = {}
    for offset in offsets:
        block_key, own_key = _resend_keys(queue, offset)
        blocks.setdefault(block_key, {})[own_key] = offset
    copies: dict[int, list[Message]] = {}
    is_incomplete = False
    for block_key, block in blocks.items():
        key = block_key if len(block) > 1 else next(iter(block))
        result = await lookups.search(
            admin, ANY_TOPIC, key, most=BLOCK_COPIES_MAX, archive_prefixes=prefixes
        )
        is_incomplete |= result.more or result.is_incomplete
        for copy in reversed(result.messages):
            own_key = copy.properties.get(props.RESEND_KEYS, "").rpartition(props.KEY_SEPARATOR)[2]
            if own_key in block:
                copies.setdefault(block[own_key], []).append(copy)
    genuine = {
        offset: await _genuine_copies(admin, queue, offset, candidates)
        for offset, candidates in copies.items()
    }
    return ResentCopies(
        by_offset={offset: found for offset, found in genuine.items() if found},
        is_incomplete=is_incomplete,
    )


async def _genuine_copies(
    admin: BaseAdmin, queue: Queue, offset: int, candidates: Sequence[Message]
) -> list[Message]:
    """Return the messages that really are copies of a dead letter, each of them once."""
    proof = None
    if any(props.RESEND_PROOF in candidate.properties for candidate in candidates):
        with suppress(AccessDenied, UnknownName):
            proof = _resend_proof(await queue_browser.message_at(admin, queue, offset))
    retry_topic = RETRY_PREFIX + queue.topic.removeprefix(DEAD_LETTER_PREFIX)
    by_id: dict[str, Message] = {}
    for copy in candidates:
        # The retry of another producer's message is also stored there, but has a retry count.
        is_in_group = copy.queue.topic.partition("+")[0] == retry_topic and not copy.reconsume_times
        if is_in_group or (proof is not None and copy.properties.get(props.RESEND_PROOF) == proof):
            by_id.setdefault(copy.message_id, copy)
    return list(by_id.values())


def _resend_proof(dead_letter: Message) -> str:
    """Return a hash of facts that only a reader of the dead letter knows. It must not change."""
    position = dead_letter.offset_message_id[-16:]
    stored_ms = round(dead_letter.stored_at.timestamp() * 1000)
    facts = f"{dead_letter.message_id} {position} {stored_ms}"
    return hashlib.blake2s(facts.encode(), digest_size=16).hexdigest()


def _resend_keys(queue: Queue, offset: int) -> tuple[str, str]:
    """Return the key of a dead letter's block of offsets, and the dead letter's own key."""
    name = f"{queue.topic} {queue.broker} {queue.queue_id}".encode()
    prefix = f"resent-{hashlib.blake2s(name, digest_size=8).hexdigest()}"
    return f"{prefix}-block-{offset // BLOCK_OFFSETS}", f"{prefix}-{offset}"
