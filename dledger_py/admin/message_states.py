"""Counts a consumer group's messages in each state, and finds out where one message is.

The brokers decide the states (see docs/guide/operations/message-states.md). A message can be stored
several times: while it is delayed, and as a retry or dead letter of each consumer group. `locate`
finds these records by their common unique id, and reports the one that matters to each group.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final

from attrs import evolve, frozen

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.messages import lookups
from dledger_py.admin.messages.dead_letters import resent_copies
from dledger_py.admin.requests.missing_groups import GroupsMissing
from dledger_py.admin.requests.requester import (
    ask,
    ask_each_for,
    decode_response,
    map_concurrently,
    preferred_address,
)
from dledger_py.client.errors import AccessDenied, NoRoute, ResponseError
from dledger_py.client.messages import Message
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.message_states import (
    RECORDS_MAX,
    GetMessageCounts,
    GetRecordStates,
    MessageCounts,
    MessageState,
    RecordPlace,
    RecordPlaces,
    RecordState,
    RecordStates,
    StateCounts,
)
from dledger_py.remoting.commands.queries import ANY_TOPIC
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode

__all__ = [
    "GroupState",
    "LocatedMessage",
    "Locations",
    "MessageCounts",
    "MessageState",
    "StateCounts",
    "counts",
    "locate",
    "scheduled",
]

MESSAGES_MAX: Final = 10
"""How many of the newest messages with a key are located."""

COPIES_MAX: Final = 1_000
"""How many of the newest records with an id or key are examined."""

RESENDS_MAX: Final = 8
"""How many dead letters of one message are searched for resent copies."""

STAGING_TOPICS: Final = {
    "SCHEDULE_TOPIC_XXXX": "it is scheduled or was deleted",
    "rmq_sys_wheel_timer": "it is scheduled, was recalled or was deleted",
    "RMQ_SYS_TRANS_HALF_TOPIC": "its transaction is open or was rolled back",
}
"""The topics in which a message waits for its delivery time or the end of its transaction.

Each value says why a message is stored only there. Brokers report the exact state only for a group.
"""


@frozen(kw_only=True)
class GroupState:
    """The state of a message for one consumer group."""

    group: str
    state: MessageState
    failed_attempts: int = 0
    last_error: str = ""
    """The reason that a consumer gave for the last failure."""
    next_delivery_ms: int | None = None
    """When the delay ends. For a message in flight, this is when its lease expires."""
    note: str = ""
    """Why the state is unknown, or where a dead letter was resent to."""
    is_filtered_out: bool | None = False
    """Whether the group's current filter makes it skip the message.

    It is None for a finished message if the filter is unknown, because no consumer is connected.
    """

    @property
    def label(self) -> str:
        """The state for people, which tells a skipped message from a consumed one."""
        if self.is_filtered_out is None:
            return "Finished or filtered out"
        return "Filtered out" if self.is_filtered_out else self.state.label


@frozen(kw_only=True)
class LocatedMessage:
    """A message, and its state for each consumer group that the user may inspect."""

    message: Message
    """The record in the message's own topic or, if there is none, the oldest copy."""
    topic: str
    """The topic to which the message was sent."""
    groups: tuple[GroupState, ...]


@frozen(kw_only=True)
class Locations:
    """The result of `locate`, with the newest message first."""

    messages: tuple[LocatedMessage, ...]
    is_incomplete: bool = False
    """Whether older messages or copies were left out."""


async def counts(
    admin: BaseAdmin, group: str, *, topic: str | None = None, cluster: str | None = None
) -> MessageCounts | None:
    """Count a consumer group's messages in each state, in all its topics or only in *topic*.

    The result is None if a broker cannot count them, like RocketMQ's.
    """
    addresses = map(preferred_address, await admin.broker_groups(cluster, topic=topic))
    return await counts_at(admin, addresses, group, topic)


async def scheduled(admin: BaseAdmin, topic: str) -> MessageCounts | None:
    """Count the delayed messages that have not reached a topic yet. See `counts` for None."""
    addresses = map(preferred_address, await admin.broker_groups(topic=topic))
    return await counts_at(admin, addresses, None, topic)


async def counts_at(
    admin: BaseAdmin, addresses: Iterable[str], group: str | None, topic: str | None
) -> MessageCounts | None:
    """Like `counts` or, without a group, `scheduled`, for one address of each broker group."""
    request = GetMessageCounts(consumer_group=group, topic=topic)
    try:
        parts = await ask_each_for(admin, addresses, request, MessageCounts)
    except AccessDenied:  # Apache's brokers deny the requests that they do not know.
        return None
    except ResponseError as error:
        if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            return None
        raise
    by_topic = attrgetter("topic")
    rows = sorted((row for part in parts for row in part.topics), key=by_topic)
    return MessageCounts(
        topics=tuple(StateCounts.sum_of(same, topic) for topic, same in groupby(rows, by_topic)),
        is_complete=all(part.is_complete for part in parts),
    )


async def locate(admin: BaseAdmin, id_or_key: str, *, topic: str | None = None) -> Locations:
    """Find the messages with this unique id, offset message id or key, and report their states.

    *topic* limits the result to the messages that were sent to that topic. A retry or dead-letter
    topic selects the messages that have a copy in it.
    """
    id_or_key = id_or_key.strip()
    if (await lookups.locate_message(admin, id_or_key))[0] is not None:
        found = await lookups.by_id(admin, ANY_TOPIC, id_or_key)
        id_or_key = found[0].message_id if found else id_or_key
    result = await _find_records(admin, topic, id_or_key)
    found = result.messages
    if topic is not None and result.more:  # Other topics may have used up the limit.
        found = await _with_messages_of_topic(admin, found, topic, id_or_key)
    by_id = defaultdict[tuple[str, str], list[Message]](list)
    for record in sorted(found, key=_log_order):
        by_id[record.message_id, original_topic(record)].append(record)
    wanted = [
        records
        for key, records in reversed(by_id.items())
        if topic in (None, key[1], *map(destination_of, records))
    ]
    messages: list[LocatedMessage] = []
    resent_ids: set[str] = set()
    for records in reversed(wanted[:MESSAGES_MAX]):
        if records[0].message_id not in resent_ids:  # A resent copy keeps its keys.
            records, notes = await _with_resent_copies(admin, records)
            resent_ids.update(record.message_id for record in records if _is_copy(record))
            messages.insert(0, await _locate(admin, records, notes))
    is_incomplete = result.more or result.is_incomplete or len(wanted) > MESSAGES_MAX
    return Locations(messages=tuple(messages), is_incomplete=is_incomplete)


async def _find_records(
    admin: BaseAdmin, topic: str | None, key: str, *, unique: bool = False
) -> lookups.KeyedMessages:
    """Search by key, without the archived topics that cannot hold a message sent to *topic*."""
    for_copies = (RETRY_PREFIX, DEAD_LETTER_PREFIX, *STAGING_TOPICS)
    prefixes = (topic, *for_copies) if topic and not topic.startswith(for_copies) else ()
    return await lookups.search(
        admin, ANY_TOPIC, key, unique=unique, most=COPIES_MAX, archive_prefixes=prefixes
    )


async def _with_messages_of_topic(
    admin: BaseAdmin, records: tuple[Message, ...], topic: str, key: str
) -> tuple[Message, ...]:
    """Replace or add the records of the newest messages with this key in one topic."""
    newest = await lookups.search(admin, topic, key, most=MESSAGES_MAX)
    ids = {message.message_id for message in newest.messages}
    results = await map_concurrently(sorted(ids), partial(_find_records, admin, topic, unique=True))
    others = (record for record in records if record.message_id not in ids)
    return (*others, *(record for result in results for record in result.messages))


async def _with_resent_copies(
    admin: BaseAdmin, records: Sequence[Message]
) -> tuple[list[Message], dict[str, str]]:
    """Add the records of dead letters that were resent to their groups, which have new ids.

    Also return a note for each group whose dead letter was resent to a topic instead.
    """
    records, notes, searches = list(records), {}, 0
    for record in records:  # This also visits the records that it adds.
        if not record.queue.topic.startswith(DEAD_LETTER_PREFIX) or searches == RESENDS_MAX:
            continue
        searches += 1
        topic = original_topic(record)
        resent = await resent_copies(admin, record.queue, [record.queue_offset], to=topic)
        for copy in resent.by_offset.get(record.queue_offset, ()):
            if _is_copy(copy):
                found = await _find_records(admin, topic, copy.message_id, unique=True)
                records += found.messages
            else:
                notes[_owner(record)] = f"resent to {copy.queue.topic} as {copy.message_id}"
    return sorted(records, key=_log_order), notes


async def _locate(
    admin: BaseAdmin, records: Sequence[Message], notes: dict[str, str]
) -> LocatedMessage:
    topic = original_topic(records[0])
    common = [record for record in records if not _is_copy(record)]
    groups = {_owner(record) for record in records if _is_copy(record)}
    if common:
        with suppress(NoRoute, GroupsMissing):  # The search has reported the missing groups.
            groups.update(await admin.topic_readers(topic))

    async def query(group: str) -> GroupState | None:
        own = [record for record in records if not _is_copy(record) or _owner(record) == group]
        try:
            state = await _group_state(admin, group, topic, own[-RECORDS_MAX:])
        except AccessDenied:
            return None
        except ResponseError as error:
            if error.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
                return None
            return GroupState(group=group, state=MessageState.UNKNOWN, note=str(error))
        return evolve(state, note=notes[group]) if group in notes else state

    states = await map_concurrently(sorted(groups), query)
    message = next((record for record in common if record.queue.topic == topic), records[0])
    return LocatedMessage(message=message, topic=topic, groups=tuple(filter(None, states)))


async def _group_state(
    admin: BaseAdmin, group: str, topic: str, records: Sequence[Message]
) -> GroupState:
    """Request the states of a group's records, which are sorted, and choose among them."""
    brokers = (await admin.cluster_routes()).broker_addr_table
    states: list[RecordState] = []
    for name, stored_there in groupby(records, attrgetter("queue.broker")):
        places = tuple(
            RecordPlace(topic=r.queue.topic, queue_id=r.queue.queue_id, offset=r.queue_offset)
            for r in stored_there
        )
        if name not in brokers:
            states += [RecordState()] * len(places)
            continue
        address, body = preferred_address(brokers[name]), encode_body(RecordPlaces(records=places))
        reply = await ask(admin, address, GetRecordStates(consumer_group=group, topic=topic), body)
        states += decode_response(RecordStates, reply.body, address).states
    current = _current(states)
    if current.state is MessageState.FINISHED and await _may_be_dead(admin, group, topic):
        note = f"finished or dead; you may not read {DEAD_LETTER_PREFIX}{group}"
        return GroupState(group=group, state=MessageState.UNKNOWN, note=note)
    reasons = (record.dead_letter_reason for record in reversed(records))
    return GroupState(
        group=group,
        state=current.state,
        failed_attempts=current.failed_attempts,
        last_error=current.last_error or next(filter(None, reasons), ""),
        next_delivery_ms=None if current.is_exhausted else current.next_delivery_ms,
        note=_note(current, records[-1]),
        is_filtered_out=_is_filtered_out(current) if records[-1].queue.topic == topic else False,
    )


def _is_filtered_out(current: RecordState) -> bool | None:
    """Check whether a message that has no copies is skipped. A delivery shows that it is not."""
    if current.failed_attempts or current.next_delivery_ms is not None:
        return False
    if current.is_selected is None:
        return None if current.state is MessageState.FINISHED else False
    return not current.is_selected and current.state is not MessageState.UNKNOWN


async def _may_be_dead(admin: BaseAdmin, group: str, topic: str) -> bool:
    """Check whether a group has dead letters that a search hides from this user."""
    try:
        await lookups.search(admin, DEAD_LETTER_PREFIX + group, "-", end_ms=0)
    except AccessDenied:
        result = await counts(admin, group, topic=topic)
        return result is None or result.total.dead > 0
    except NoRoute, GroupsMissing:  # The search has reported the missing groups.
        pass
    return False


def _current(states: Sequence[RecordState]) -> RecordState:
    """Choose the newest record, unless a reset has made the group receive an older one again."""
    if states[-1].state in (MessageState.FINISHED, MessageState.DEAD):
        for state in reversed(states):
            # A pulled message stays in flight until its offset is committed, even if it has failed.
            is_popped = state.next_delivery_ms is not None
            if is_popped or state.state in (MessageState.READY, MessageState.BLOCKED):
                return state
    return states[-1]


def _note(current: RecordState, newest: Message) -> str:
    if current.state is MessageState.UNKNOWN:
        return "the consumers keep their own offsets, or the broker cannot read the message"
    if current.is_exhausted:
        return "no attempts are left, so it becomes a dead letter when its delay ends"
    if current.state is MessageState.FINISHED and newest.queue.topic in STAGING_TOPICS:
        return "not in its topic: it was recalled, rolled back or deleted, or has expired"
    return ""


def destination_of(record: Message) -> str:
    """Return the topic in which a record is stored, or for which it is waiting."""
    topic = record.queue.topic
    return record.properties.get(props.REAL_TOPIC, topic) if topic in STAGING_TOPICS else topic


def _is_copy(record: Message) -> bool:
    return destination_of(record).startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX))


def _owner(copy: Message) -> str:
    """Return the consumer group of a retry or dead letter."""
    name = destination_of(copy).removeprefix(RETRY_PREFIX).removeprefix(DEAD_LETTER_PREFIX)
    return name.partition("+")[0]


def original_topic(record: Message) -> str:
    """Return the topic to which the message in a record was first sent."""
    topic = destination_of(record)
    return record.properties.get(props.RETRY_TOPIC, topic) if _is_copy(record) else topic


def _log_order(record: Message) -> tuple[float, str]:
    return record.stored_at.timestamp(), record.offset_message_id[-16:]
