"""Single messages: finding them by id or key, who has consumed them, and their traces.

Every broker group that has the topic is asked. A message is named by its offset message id, which
is its place in one group's log, or by the unique id of its sender. Both look alike, so an id counts
as the former only if it names a stable address or a registered member.
"""

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Final

from attrs import evolve, frozen

from dledger_py.admin.addresses import is_at
from dledger_py.admin.admin import Admin
from dledger_py.admin.requester import decoded, side_by_side, speaker_of
from dledger_py.admin.traces import Trace, trace_of
from dledger_py.client.errors import (
    ClientError,
    MalformedAnswer,
    NoRoute,
    ResponseError,
    UnsupportedCompression,
)
from dledger_py.client.messages import Message, as_message
from dledger_py.client.queues import Queue
from dledger_py.remoting.commands.heartbeats import ConsumeType, MessageModel, SubscriptionData
from dledger_py.remoting.commands.operations import (
    GetConsumerConnections,
    GetConsumeStats,
    QueryTopicGroups,
)
from dledger_py.remoting.commands.queries import QueryMessage, ViewMessage
from dledger_py.remoting.commands.routes import BrokerData
from dledger_py.remoting.commands.statistics import (
    ConsumerConnections,
    ConsumeStats,
    GroupList,
    MessageQueue,
)
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import (
    MalformedRecord,
    decode_records,
    parse_offset_message_id,
)

TRACE_TOPIC: Final = "RMQ_SYS_TRACE_TOPIC"

MESSAGES_MAX: Final = 64
"""Messages per request and broker group; brokers return no more. Also the default for a whole
search."""

UNIQUE_MAX: Final = 32
"""Messages with the same unique id per request."""

TRACES_MAX: Final = 1000
"""Messages of the trace topic that are read for one message; each has the records of one or a few
clients."""

FOR_EVER_MS: Final = 2**63 - 1
LOG_POSITION_MAX: Final = 2**63 - 1


class Standing(Enum):
    """The state of one message for a consumer group; the names are mqadmin's."""

    CONSUMED = "it has gone past it"
    CONSUMED_BUT_FILTERED = "it has gone past it, and its filter does not want it"
    NOT_CONSUME_YET = "it is online, and has not come there yet"
    NOT_ONLINE = "it has no consumer online, and has not come there yet"
    CONSUME_BROADCASTING = "each consumer has an offset of its own"
    PULL = "it pulls, and keeps its offsets where it likes"
    UNKNOWN = "its broker did not tell"


@frozen(kw_only=True)
class Track:
    """One consumer group and one message."""

    group: str
    standing: Standing
    detail: str = ""


@frozen(kw_only=True)
class KeyedMessages:
    """The result of a search by key, the newest message first."""

    messages: tuple[Message, ...]
    more: bool = False
    """Whether there are older messages than were asked for."""
    given_up: bool = False
    """Whether a broker stopped before it had searched its whole log."""


async def search(
    admin: Admin,
    topic: str,
    key: str,
    *,
    unique: bool = False,
    begin_ms: int = 0,
    end_ms: int = FOR_EVER_MS,
    most: int = MESSAGES_MAX,
) -> KeyedMessages:
    """The messages of *topic* with this key, or with *unique* this unique id; finding none is not
    an error.

    The times are store times, both ends included.
    """
    request = QueryMessage(
        topic=topic,
        key=key,
        max_num=min(most + 1, MESSAGES_MAX),  # one more shows whether there are more
        begin_timestamp=begin_ms,
        end_timestamp=end_ms,
        by_unique_key=unique,
    )
    route = await admin.topic_route(topic)

    async def ask(group: BrokerData) -> KeyedMessages:
        return await _pages(admin, group, request, most + 1)

    pages = await side_by_side(route.broker_datas, ask)
    found = [message for each in pages for message in each.messages]
    found.sort(key=lambda message: message.stored_at, reverse=True)
    return KeyedMessages(
        messages=tuple(found[:most]),
        more=len(found) > most,
        given_up=any(each.given_up for each in pages),
    )


async def _pages(
    admin: Admin, group: BrokerData, request: QueryMessage, most: int
) -> KeyedMessages:
    """The newest messages of one group, by as many requests as it takes."""
    address = speaker_of(group)
    found: dict[int, Message] = {}  # by log position
    given_up = False
    next_page: QueryMessage | None = request
    while next_page is not None and len(found) < most:
        try:
            reply = await admin.ask(address, next_page)
        except ResponseError as error:
            if error.code == ResponseCode.QUERY_NOT_FOUND:
                break
            if not found:
                raise
            given_up = True
            break
        page = messages_in(reply.body, group.broker_name, address)
        is_new = any(position not in found for position in page)
        found |= {position: each for position, each in page.items() if position not in found}
        next_page, skipped = _next_page(next_page, page, is_new=is_new)
        given_up |= skipped
    newest = sorted(found, reverse=True)[:most]
    return KeyedMessages(messages=tuple(found[each] for each in newest), given_up=given_up)


def _next_page(
    request: QueryMessage, page: Mapping[int, Message], *, is_new: bool
) -> tuple[QueryMessage | None, bool]:
    """The request for the messages before those of *page*, if there may be any; and whether it
    skips some. *is_new*: the page has messages that the pages before it had not."""
    if not page or (request.by_unique_key and len(page) < UNIQUE_MAX):
        return None, False  # copies of one message are not worth another search of the whole log
    oldest = min(page)
    if is_new:
        return evolve(request, before_offset=oldest), False
    # RocketMQ's brokers do not know `before_offset`, and page by time alone. If all of a page has
    # one store time, there may be more of that millisecond, which this skips.
    stored_ms = round(page[oldest].stored_at.timestamp() * 1000)
    is_stuck = stored_ms >= request.end_timestamp
    skipped = is_stuck and len(page) >= request.max_num
    return evolve(request, end_timestamp=stored_ms - is_stuck), skipped


async def by_id(admin: Admin, topic: str, message_id: str) -> tuple[Message, ...]:
    """The message with this id of either kind; none if there is none. There may be several if a
    sender tried again, or if several groups have the id."""
    group, position = await place_of(admin, message_id)
    if group is None:
        return (await search(admin, topic, message_id, unique=True)).messages
    failure: ClientError | None = None
    missing = False
    for _, address in sorted(group.broker_addrs.items()):  # the leader first: it has it soonest
        try:
            reply = await admin.ask(address, ViewMessage(offset=position, topic=topic))
        except ResponseError as error:
            if error.code != ResponseCode.SYSTEM_ERROR:
                raise
            missing = True  # or this member's log is damaged there
        except ClientError as error:
            failure = failure or error
        else:
            return tuple(messages_in(reply.body, group.broker_name, address).values())
    if failure is not None and not missing:
        raise failure
    return ()


async def tracks(admin: Admin, message: Message) -> tuple[Track, ...]:
    """The state of a message for each consumer group of its topic, by name."""
    broker, topic = message.queue.broker, message.queue.topic
    route = await admin.topic_route(topic)
    found = [group for group in route.broker_datas if group.broker_name == broker]
    if not found:
        raise NoRoute(topic, f"it has no broker group {broker!r} now")
    address = speaker_of(found[0])
    reply = await admin.ask(address, QueryTopicGroups(topic=topic))
    groups = decoded(GroupList, reply.body, address).group_list

    async def ask(group: str) -> Track:
        try:
            return await _track(admin, found[0], message, group)
        except ClientError as error:
            return Track(group=group, standing=Standing.UNKNOWN, detail=str(error))

    return await side_by_side(sorted(groups), ask)


async def trace(
    admin: Admin,
    message_id: str,
    *,
    topic: str = TRACE_TOPIC,
    begin_ms: int = 0,
    end_ms: int = FOR_EVER_MS,
) -> Trace:
    """What clients traced of the message with this unique id. **Raises** NoRoute if there is no
    such trace topic."""
    found = await search(
        admin, topic, message_id, begin_ms=begin_ms, end_ms=end_ms, most=TRACES_MAX
    )
    bodies = []
    for each in reversed(found.messages):
        try:
            bodies.append(each.body)
        except UnsupportedCompression:
            bodies.append(each.stored_body)  # counted as what cannot be read
    return evolve(trace_of(message_id, bodies), more=found.more or found.given_up)


async def place_of(admin: Admin, message_id: str) -> tuple[BrokerData | None, int]:
    """The group and the log position that an offset message id names; no group for another kind of
    id."""
    try:
        host, port, position = parse_offset_message_id(message_id)
    except MalformedRecord:
        return None, 0
    if position > LOG_POSITION_MAX:
        return None, 0
    groups = (await admin.cluster_routes()).broker_addr_table.values()
    routed = [(group, address) for group in groups for address in group.broker_addrs.values()]
    # Messages from before the group had a stable address name a member. Members come last, because
    # this machine may not be able to resolve their names.
    hidden = [
        (group, address) for group in groups for address in (group.member_addrs or {}).values()
    ]
    for group, address in (*routed, *hidden):
        if await is_at(address, host, port):
            return group, position
    return None, 0


async def _track(admin: Admin, group_of: BrokerData, message: Message, group: str) -> Track:
    queue = MessageQueue(
        topic=message.queue.topic,
        broker_name=message.queue.broker,
        queue_id=message.queue.queue_id,
    )
    address = speaker_of(group_of)
    # In the list it is answered for a topic, too, that the group has left since.
    request = GetConsumeStats(consumer_group=group, topic=queue.topic, topic_list=queue.topic)
    reply = await admin.ask(address, request)
    progress = decoded(ConsumeStats, reply.body, address).offset_table.get(queue)
    online = await _connected(admin, group_of.broker_addrs.values(), group)
    subscription = online.subscription_table.get(queue.topic) if online else None
    if progress is not None and progress.consumer_offset > message.queue_offset:
        wanted = subscription is None or _wants(subscription, message)
        return Track(
            group=group,
            standing=Standing.CONSUMED if wanted else Standing.CONSUMED_BUT_FILTERED,
            detail=f"offset {progress.consumer_offset} in its queue",
        )
    if online is None:
        standing = Standing.NOT_ONLINE
    elif online.message_model is MessageModel.BROADCASTING:
        standing = Standing.CONSUME_BROADCASTING
    elif online.consume_type is ConsumeType.CONSUME_ACTIVELY:
        standing = Standing.PULL
    else:
        standing = Standing.NOT_CONSUME_YET
    offset = progress.consumer_offset if progress is not None else 0
    behind = message.queue_offset - offset
    return Track(group=group, standing=standing, detail=f"{behind} messages before it in its queue")


async def _connected(
    admin: Admin, addresses: Iterable[str], group: str
) -> ConsumerConnections | None:
    """The group's consumers, from the first member that knows any; None if none does."""
    for address in addresses:
        try:
            reply = await admin.ask(address, GetConsumerConnections(consumer_group=group))
        except ResponseError as error:
            if error.code != ResponseCode.CONSUMER_NOT_ONLINE:
                raise
        except ClientError:
            continue
        else:
            return decoded(ConsumerConnections, reply.body, address)
    return None


def _wants(subscription: SubscriptionData, message: Message) -> bool:
    """Whether the tags select the message; True for an SQL92 expression, which is not evaluated
    here."""
    tags = subscription.tags_set
    return not tags or subscription.expression_type != "TAG" or message.tag in tags


def messages_in(body: bytes, broker: str, address: str) -> dict[int, Message]:
    """The messages of an answer by log position, in its order. **Raises** MalformedAnswer."""
    try:
        found = decode_records(body)
    except MalformedRecord as error:
        raise MalformedAnswer(address, str(error)) from error
    return {
        each.physical_offset: as_message(each, Queue(each.topic, broker, each.queue_id))
        for each in found
    }
