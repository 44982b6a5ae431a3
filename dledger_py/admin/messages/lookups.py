"""Finds messages by id or key, and reports their consumption status and traces.

These functions query every broker group that hosts the topic. A message has two ids. The offset
message id encodes a position in one broker group's log, and the unique id is assigned by the
producer. The two kinds of id look alike, so an id is treated as an offset message id only if it
contains a stable address or the address of a registered member, or if a stored message has it.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from enum import Enum
from itertools import compress
from typing import Final

from attrs import evolve, frozen

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.messages.traces import Trace, trace_of
from dledger_py.admin.requests.addresses import resolves_to
from dledger_py.admin.requests.requester import (
    ask,
    ask_for,
    decode_response,
    decoding_from,
    map_concurrently,
    preferred_address,
)
from dledger_py.client.errors import (
    ClientError,
    NoRoute,
    ResponseError,
    UnsupportedCompression,
)
from dledger_py.client.messages import Message, as_message
from dledger_py.client.queues import Queue
from dledger_py.remoting.commands.heartbeats import ConsumeType, MessageModel, SubscriptionData
from dledger_py.remoting.commands.lite_admin import ALL_LITE_TOPICS
from dledger_py.remoting.commands.operations import (
    GetConsumerConnections,
    GetConsumeStats,
    QueryTopicGroups,
)
from dledger_py.remoting.commands.queries import ANY_TOPIC, QueryMessage, ViewMessage
from dledger_py.remoting.commands.routes import BrokerData
from dledger_py.remoting.commands.statistics import (
    ConsumerConnections,
    ConsumeStats,
    GroupList,
    MessageQueue,
)
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import (
    PORT_MAX,
    MalformedRecord,
    decode_records,
    parse_offset_message_id,
)

TRACE_TOPIC: Final = "RMQ_SYS_TRACE_TOPIC"

MESSAGES_MAX: Final = 64
"""The maximum number of messages that a broker returns per request.

This is also the default limit for a complete search.
"""

UNIQUE_ID_MATCHES_MAX: Final = 32
"""The maximum number of matches that one request returns for a unique id."""

TRACES_MAX: Final = 1000
"""The maximum number of trace messages to read when tracing one message.

Each trace message contains the records of one or a few clients.
"""

TIMESTAMP_MS_MAX: Final = 2**63 - 1
LOG_POSITION_MAX: Final = 2**63 - 1

_RETYPED_ID: Final = re.compile(r"(?=.*[a-f])[0-9a-fA-F]{32,}")
"""Matches a unique id with lower-case letters. Clients generate ids in upper case."""


class ConsumeStatus(Enum):
    """The status of a message in a consumer group. The names are the same as in mqadmin."""

    CONSUMED = "the group's offset is past the message"
    CONSUMED_BUT_FILTERED = "the group's offset is past the message, but its filter excludes it"
    NOT_CONSUME_YET = "the group is online and has not reached the message yet"
    NOT_ONLINE = "the group has no consumer online and has not reached the message yet"
    CONSUME_BROADCASTING = "each consumer has a separate offset"
    PULL = "the group uses pull consumers, which manage their offsets themselves"
    UNKNOWN = "the broker did not report the status"


@frozen(kw_only=True)
class Track:
    """The status of one message in one consumer group."""

    group: str
    status: ConsumeStatus
    detail: str = ""


@frozen(kw_only=True)
class KeyedMessages:
    """The result of a search by key, with the newest message first."""

    messages: tuple[Message, ...]
    more: bool = False
    """Whether older matches were omitted because of the requested limit."""
    is_incomplete: bool = False
    """Whether a broker stopped before it had searched its entire log."""


async def search(
    admin: BaseAdmin,
    topic: str,
    key: str,
    *,
    unique: bool = False,
    begin_ms: int = 0,
    end_ms: int = TIMESTAMP_MS_MAX,
    most: int = MESSAGES_MAX,
    archive_prefixes: Iterable[str] = (),
) -> KeyedMessages:
    """Find the messages in *topic* that have this key, or this unique id if *unique* is true.

    *begin_ms* and *end_ms* are inclusive limits on the store time. An empty result is not an error.
    A key is case-sensitive, but an id is also found in lower case.

    If *topic* is empty, all topics that the user may read are searched. RocketMQ's brokers then
    find nothing. In the log, this costs no more than searching one topic, but every chunk of the
    archive is opened, unless *archive_prefixes* selects some topics.
    """
    request = QueryMessage(
        topic=topic,
        key=key,
        max_num=min(most + 1, MESSAGES_MAX),  # The extra message shows whether more exist.
        begin_timestamp=begin_ms,
        end_timestamp=end_ms,
        by_unique_key=unique,
        archive_prefixes=" ".join(archive_prefixes) or None,
    )
    groups: Collection[BrokerData]
    if topic == ANY_TOPIC:
        groups = await admin.broker_groups()
    else:
        groups = await admin.topic_hosts(topic)

    async def query(group: BrokerData) -> KeyedMessages:
        return await _search_group(admin, group, request, most + 1)

    pages = await map_concurrently(groups, query)
    matches = [message for page in pages for message in page.messages]
    if not matches and _RETYPED_ID.fullmatch(key):
        request = evolve(request, key=key.upper(), by_unique_key=True)
        pages += await map_concurrently(groups, query)
        matches = [message for page in pages for message in page.messages]
    matches.sort(key=lambda message: message.stored_at, reverse=True)
    return KeyedMessages(
        messages=tuple(matches[:most]),
        more=len(matches) > most,
        is_incomplete=any(page.is_incomplete for page in pages),
    )


async def _search_group(
    admin: BaseAdmin, group: BrokerData, request: QueryMessage, limit: int
) -> KeyedMessages:
    """Return the newest matches in one broker group, using as many requests as needed."""
    address = preferred_address(group)
    matches: dict[int, Message] = {}  # by log position
    is_incomplete = False
    next_page: QueryMessage | None = request
    while next_page is not None and len(matches) < limit:
        try:
            reply = await ask(admin, address, next_page)
        except ResponseError as error:
            if error.code == ResponseCode.QUERY_NOT_FOUND:
                break
            if not matches:
                raise
            is_incomplete = True
            break
        page = messages_in(reply.body, group.broker_name, address)
        is_new = any(position not in matches for position in page)
        matches |= {
            position: message for position, message in page.items() if position not in matches
        }
        next_page, skipped = _next_page(next_page, page, is_new=is_new)
        is_incomplete |= skipped
    newest = sorted(matches, reverse=True)[:limit]
    return KeyedMessages(
        messages=tuple(matches[position] for position in newest), is_incomplete=is_incomplete
    )


def _next_page(
    request: QueryMessage, page: Mapping[int, Message], *, is_new: bool
) -> tuple[QueryMessage | None, bool]:
    """Return the request for the next page, and whether that request skips any messages.

    The request is None if there can be no older messages. *is_new* is true if *page* contains
    messages that were not on earlier pages.
    """
    if not page or (request.by_unique_key and len(page) < UNIQUE_ID_MATCHES_MAX):
        # It is not worth searching the entire log again for more copies of the same message.
        return None, False
    oldest = min(page)
    if is_new:
        return evolve(request, before_offset=oldest), False
    # RocketMQ's brokers ignore `before_offset` and paginate by time only. If all messages on a page
    # have the same store time, the next page skips any other messages from that millisecond.
    stored_ms = round(page[oldest].stored_at.timestamp() * 1000)
    is_stuck = stored_ms >= request.end_timestamp
    skipped = is_stuck and len(page) >= request.max_num
    return evolve(request, end_timestamp=stored_ms - is_stuck), skipped


async def by_id(admin: BaseAdmin, topic: str, message_id: str) -> tuple[Message, ...]:
    """Return the messages that have this offset message id or unique id.

    The result is empty if there is no match. It can contain several messages if a producer retried,
    or if the id occurs in several broker groups.
    """
    group, position = await locate_message(admin, message_id)
    if group is None:
        return (await search(admin, topic, message_id, unique=True)).messages
    failure: ClientError | None = None
    missing = False
    # Try the leader first, because followers may not have the message yet.
    for _, address in sorted(group.broker_addrs.items()):
        try:
            reply = await ask(admin, address, ViewMessage(offset=position, topic=topic))
        except ResponseError as error:
            if error.code != ResponseCode.SYSTEM_ERROR:
                raise
            missing = True  # The same error can also mean that this member's log is damaged.
        except ClientError as error:
            failure = failure or error
        else:
            return tuple(messages_in(reply.body, group.broker_name, address).values())
    if failure is not None and not missing:
        raise failure
    return ()


async def tracks(admin: BaseAdmin, message: Message) -> tuple[Track, ...]:
    """Return a message's status in each of the topic's consumer groups, sorted by group name."""
    broker, topic = message.queue.broker, message.queue.topic
    route = await admin.topic_route(topic)
    broker_groups = [group for group in route.broker_datas if group.broker_name == broker]
    if not broker_groups:
        raise NoRoute(topic, f"it is not currently available on broker group {broker!r}")
    address = preferred_address(broker_groups[0])
    groups = (await ask_for(admin, address, QueryTopicGroups(topic=topic), GroupList)).group_list

    async def query(group: str) -> Track:
        try:
            return await _track(admin, broker_groups[0], message, group)
        except ClientError as error:
            return Track(group=group, status=ConsumeStatus.UNKNOWN, detail=str(error))

    return await map_concurrently(sorted(groups), query)


async def trace(
    admin: BaseAdmin,
    message_id: str,
    *,
    topic: str = TRACE_TOPIC,
    begin_ms: int = 0,
    end_ms: int = TIMESTAMP_MS_MAX,
) -> Trace:
    """Return the trace that clients reported for the message with this unique id.

    **Raises** NoRoute if the trace topic does not exist.
    """
    result = await search(
        admin, topic, message_id, begin_ms=begin_ms, end_ms=end_ms, most=TRACES_MAX
    )
    bodies = map(body_bytes, reversed(result.messages))  # Compressed bytes count as unreadable.
    return evolve(trace_of(message_id, bodies), more=result.more or result.is_incomplete)


async def locate_message(admin: BaseAdmin, message_id: str) -> tuple[BrokerData | None, int]:
    """Return the broker group and log position that an offset message id refers to.

    The broker group is None for any other kind of id.
    """
    try:
        host, port, position = parse_offset_message_id(message_id)
    except MalformedRecord:
        return None, 0
    if port > PORT_MAX or position > LOG_POSITION_MAX:
        return None, 0
    groups = (await admin.cluster_routes()).broker_addr_table.values()
    route_addresses = [
        (group, address) for group in groups for address in group.broker_addrs.values()
    ]
    # Messages that were stored before the group had a stable address contain a member's address.
    # Members are checked last, because this machine may be unable to resolve their names.
    member_addresses = [
        (group, address) for group in groups for address in (group.member_addrs or {}).values()
    ]
    for group, address in (*route_addresses, *member_addresses):
        if await resolves_to(address, host, port):
            return group, position

    # The id may contain an address at the other site, which is in no route.
    async def has_message(group: BrokerData) -> bool:
        address = preferred_address(group)
        try:
            reply = await ask(admin, address, ViewMessage(offset=position))
            found = messages_in(reply.body, group.broker_name, address).values()
        except ClientError:
            return False
        return any(message.offset_message_id == message_id.upper() for message in found)

    owner = next(compress(groups, await map_concurrently(groups, has_message)), None)
    return (None, 0) if owner is None else (owner, position)


async def _track(admin: BaseAdmin, broker: BrokerData, message: Message, group: str) -> Track:
    queue = MessageQueue(
        topic=message.queue.topic,
        broker_name=message.queue.broker,
        queue_id=message.queue.queue_id,
    )
    address = preferred_address(broker)
    # Without `topic_list`, Apache's brokers omit a topic that the consumers have left.
    request = GetConsumeStats(consumer_group=group, topic=queue.topic, topic_list=queue.topic)
    table = (await ask_for(admin, address, request, ConsumeStats)).offset_table
    if any(key.queue_id == ALL_LITE_TOPICS for key in table):
        detail = "a lite group; getLiteGroupInfo shows its offset in the message's lite topic"
        return Track(group=group, status=ConsumeStatus.UNKNOWN, detail=detail)
    progress = table.get(queue)
    online = await _connected_consumers(admin, broker.broker_addrs.values(), group)
    subscription = online.subscription_table.get(queue.topic) if online else None
    if progress is not None and progress.consumer_offset > message.queue_offset:
        passes_filter = subscription is None or _matches_tags(subscription, message)
        return Track(
            group=group,
            status=ConsumeStatus.CONSUMED if passes_filter else ConsumeStatus.CONSUMED_BUT_FILTERED,
            detail=f"offset {progress.consumer_offset} in its queue",
        )
    if online is None:
        status = ConsumeStatus.NOT_ONLINE
    elif online.message_model is MessageModel.BROADCASTING:
        status = ConsumeStatus.CONSUME_BROADCASTING
    elif online.consume_type is ConsumeType.CONSUME_ACTIVELY:
        status = ConsumeStatus.PULL
    else:
        status = ConsumeStatus.NOT_CONSUME_YET
    if progress is None:
        return Track(group=group, status=status, detail="no offset is reported for its queue")
    backlog = progress.distance_to(message.queue_offset)
    return Track(group=group, status=status, detail=f"{backlog} messages ahead of it in the queue")


async def _connected_consumers(
    admin: BaseAdmin, addresses: Iterable[str], group: str
) -> ConsumerConnections | None:
    """Return the first non-empty consumer list that a member reports for the group, or None."""
    for address in addresses:
        try:
            reply = await ask(admin, address, GetConsumerConnections(consumer_group=group))
        except ResponseError as error:
            if error.code != ResponseCode.CONSUMER_NOT_ONLINE:
                raise
        except ClientError:
            continue
        else:
            return decode_response(ConsumerConnections, reply.body, address)
    return None


def _matches_tags(subscription: SubscriptionData, message: Message) -> bool:
    """Check whether the subscription's tags match the message.

    SQL92 expressions are not evaluated and always match.
    """
    tags = subscription.tags_set
    return not tags or subscription.expression_type != "TAG" or message.tag in tags


def messages_in(body: bytes, broker: str, address: str) -> dict[int, Message]:
    """Decode the messages in a response, keyed by log position and in their original order.

    **Raises** MalformedAnswer if the body cannot be decoded.
    """
    with decoding_from(address):
        records = decode_records(body)
    return {
        record.physical_offset: as_message(record, Queue(record.topic, broker, record.queue_id))
        for record in records
    }


def body_bytes(message: Message) -> bytes:
    """Return the body, or the raw stored bytes if the compression format is unsupported."""
    try:
        return message.body
    except UnsupportedCompression:
        return message.stored_body
