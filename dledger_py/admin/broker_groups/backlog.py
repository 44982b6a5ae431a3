"""Counts the messages that would be lost if a broker group were stopped.

Invariant: anything that cannot be counted is reported with an unknown count, never as zero.

Source: RocketMQ's `ScheduleMessageService`, `TimerMessageStore`, `PopReviveService` and
`TransactionalMessageServiceImpl`.
"""

from collections.abc import Collection, Mapping
from typing import Final

from attrs import evolve, frozen

from dledger_py.admin.definitions.broker_group import BrokerGroup
from dledger_py.admin.definitions.units import format_retention
from dledger_py.admin.requests.requester import ask, map_concurrently
from dledger_py.client.errors import ClientError
from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.operations import GetConsumeStats
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.relays import ConsumerStatus, GetConsumerStatus
from dledger_py.remoting.commands.retention_rules import parse_rule
from dledger_py.remoting.commands.statistics import ConsumeStats, QueueOffsets
from dledger_py.remoting.commands.topic_permissions import PERM_READ
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger_py.remoting.wire.codes import ResponseCode

SCHEDULE_TOPIC: Final = "SCHEDULE_TOPIC_XXXX"
HALF_TOPIC: Final = "RMQ_SYS_TRANS_HALF_TOPIC"
HALF_GROUP: Final = "CID_RMQ_SYS_TRANS"
EXPIRED_TOPIC: Final = "TRANS_CHECK_MAX_TIME_TOPIC"
REVIVE_PREFIX: Final = "rmq_sys_REVIVE_LOG_"
REVIVE_GROUP: Final = "CID_RMQ_SYS_REVIVE_GROUP"

ROCKSDB_SETTINGS: Final = {
    "timerRocksDBEnable": "timers",
    "transRocksDBEnable": "half messages",
    "popConsumerKVServiceEnable": "pops in flight",
}
"""The settings with which Apache's broker keeps state that no request reveals."""

_UNITS_MS: Final = {"s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


@frozen(kw_only=True)
class Remainder:
    """Something that a broker group still holds or receives."""

    kind: str
    count: int | None
    """The number of messages, or None if it could not be determined."""
    topic: str = ""
    group: str = ""
    detail: str = ""
    last_due_ms: int | None = None
    last_expiry_ms: int | None = None
    """When the last one will have expired, if that is certain."""

    def __str__(self) -> str:
        topic = f" in {self.topic}" if self.topic else ""
        group = f" for {self.group}" if self.group else ""
        return f"{self.kind}{topic}{group} ({'unknown' if self.count is None else self.count})"


@frozen(kw_only=True)
class Backlog:
    """The unconsumed messages of some topics."""

    remainders: tuple[Remainder, ...]
    queues: Mapping[str, Mapping[int, QueueOffsets]]
    """The offsets of the queues, keyed by topic and queue id."""

    def arrivals_since(self, earlier: Backlog) -> list[Remainder]:
        return [
            Remainder(kind="new messages", topic=topic, count=count)
            for topic, queues in self.queues.items()
            if (count := _lag(queues, earlier._ends(topic)))
        ]

    def _ends(self, topic: str) -> dict[int, int]:
        return {number: queue.max_offset for number, queue in self.queues.get(topic, {}).items()}


def consumed_topics(broker_group: BrokerGroup) -> list[str]:
    """Return the topics that hold messages for applications."""
    derived = (
        topic
        for topic in sorted(broker_group.all_topics)
        if topic.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX)) or topic == EXPIRED_TOPIC
    )
    return [*broker_group.topics, *sorted(broker_group.static_topics), *derived]


async def read_backlog(
    broker_group: BrokerGroup, topics: Collection[str], abandoned: Collection[str]
) -> Backlog:
    """Count the messages in these topics that some consumer group has yet to consume."""

    async def read(topic: str) -> tuple[Mapping[int, QueueOffsets], list[Remainder]]:
        queues = await broker_group.queues(topic)
        if topic in abandoned:
            return queues, []
        return queues, await _unconsumed(broker_group, topic, queues, abandoned)

    results = await map_concurrently(topics, read)
    return Backlog(
        remainders=tuple(item for _, items in results for item in items if item.count != 0),
        queues={topic: queues for topic, (queues, _) in zip(topics, results, strict=True)},
    )


async def _unconsumed(
    broker_group: BrokerGroup,
    topic: str,
    queues: Mapping[int, QueueOffsets],
    abandoned: Collection[str],
) -> list[Remainder]:
    is_lite = broker_group.all_topics[topic].attributes.get(MESSAGE_TYPE) == "LITE"
    if is_lite and not broker_group.is_apache and broker_group.readers_of(topic):
        return [
            await _lite_lag(broker_group, topic, group)
            for group in broker_group.readers_of(topic)
            if group not in abandoned
        ]
    if (is_lite and broker_group.is_apache) or topic in broker_group.static_topics:
        detail = f"the lag of a {'lite' if is_lite else 'static'} topic must be checked by hand"
        return [Remainder(kind="lag", topic=topic, count=None, detail=detail)]
    stored_count = _lag(queues, {})
    if not stored_count:
        return []
    kind = _kind_of(topic)
    readers = broker_group.readers_of(topic)
    if not readers:
        detail = "no consumer group reads this topic"
        return [Remainder(kind=kind, topic=topic, count=stored_count, detail=detail)]
    remainders = []
    for group in readers:
        if group in abandoned:
            continue
        count, detail = await _group_lag(broker_group, topic, group, queues)
        remainders.append(
            Remainder(kind=kind, topic=topic, group=group, count=count, detail=detail)
        )
    return remainders


async def _group_lag(
    broker_group: BrokerGroup, topic: str, group: str, queues: Mapping[int, QueueOffsets]
) -> tuple[int | None, str]:
    """Return a group's committed lag or its broadcast lag, whichever is larger, and a remark."""
    count, detail = _lag(queues, broker_group.offsets.get(topic, {}).get(group, {})), ""
    if (online := broker_group.consumers.get(group)) is None:
        return count, "no consumer is connected"
    if online.message_model is MessageModel.BROADCASTING:
        if online.broadcasters_of(topic) and (topic, group) not in broker_group.tracked:
            count = 0
        elif count:
            detail = "no clustering consumer is connected"
    broadcast_lag = await _broadcast_lag(broker_group, topic, group, queues)
    if broadcast_lag is None:
        return None, "a broadcasting consumer does not report its offsets"
    return max(count, broadcast_lag), detail


async def _lite_lag(broker_group: BrokerGroup, topic: str, group: str) -> Remainder:
    request = GetConsumeStats(consumer_group=group, topic=topic)
    rows = (await broker_group.query(request, ConsumeStats)).offset_table.values()
    count = sum(row.distance_to(row.broker_offset) for row in rows) if rows else None
    return Remainder(kind="lag", topic=topic, group=group, count=count, detail="in lite topics")


def _kind_of(topic: str) -> str:
    if topic.startswith(RETRY_PREFIX):
        return "retries"
    if topic.startswith(DEAD_LETTER_PREFIX):
        return "dead letters"
    return "expired transactions" if topic == EXPIRED_TOPIC else "lag"


def _lag(queues: Mapping[int, QueueOffsets], offsets: Mapping[int, int]) -> int:
    return sum(queue.count_from(offsets.get(queue_id, 0)) for queue_id, queue in queues.items())


async def _broadcast_lag(
    broker_group: BrokerGroup, topic: str, group: str, queues: Mapping[int, QueueOffsets]
) -> int | None:
    """Return the lag of the slowest broadcasting consumer, which keeps its own offsets.

    It drops the offsets of the queues that are not readable, so those do not count.
    """
    read_queues = broker_group.all_topics[topic].read_queue_nums
    queues = {queue_id: queue for queue_id, queue in queues.items() if queue_id < read_queues}
    client_ids = broker_group.consumers[group].broadcasters_of(topic)
    if not client_ids or not _lag(queues, {}) or await _is_hidden(broker_group, topic):
        return 0
    try:
        status = await broker_group.query(
            GetConsumerStatus(topic=topic, group=group), ConsumerStatus
        )
    except ClientError:
        return None
    lags = []
    for client_id in client_ids:
        table = status.consumer_table.get(client_id)
        if table is None:
            return None
        offsets = {
            queue.queue_id: offset
            for queue, offset in table.items()
            if queue.broker_name == broker_group.name
        }
        lags.append(_lag(queues, offsets))
    return max(lags)


async def _is_hidden(broker_group: BrokerGroup, topic: str) -> bool:
    """Check whether a retiring broker group hides a drained topic's queues from consumers."""
    if broker_group.is_apache:
        return False
    route = await broker_group.admin.topic_route(topic)
    perms = [queues.perm for queues in route.queue_datas if queues.broker_name == broker_group.name]
    return any(broker_group.all_topics[topic].perm & ~perm & PERM_READ for perm in perms)


async def read_history(
    broker_group: BrokerGroup, topics: Collection[str], abandoned: Collection[str]
) -> list[Remainder]:
    """Count the messages that a topic's rule keeps even after they have been consumed."""

    async def read(topic: str) -> Remainder | None:
        rule = parse_rule(broker_group.all_topics[topic].attributes)
        if rule is None or rule.until_consumed or topic in abandoned:
            return None
        queues = list((await broker_group.queues(topic)).values())
        if rule.compacted and broker_group.is_apache:
            # Its minimum offset does not account for its compaction log.
            queues = [evolve(queue, min_offset=0) for queue in queues]
        count = sum(queue.count_from(0) for queue in queues)
        advice = "send every key again" if rule.compacted else "copy them if you need them"
        detail = f"kept by the rule '{format_retention(rule)}'; {advice}, then use --abandon"
        times_ms = [queue.last_update_timestamp for queue in queues if queue.count_from(0)]
        expiry_ms = max(times_ms) + rule.age_ms if rule.age_ms and count and all(times_ms) else None
        if rule.age_ms is None:
            detail = f"never expires; {detail}"
        history = Remainder(
            kind="history", topic=topic, count=count, detail=detail, last_expiry_ms=expiry_ms
        )
        return history if count else None

    return [remainder for remainder in await map_concurrently(topics, read) if remainder]


async def read_pending(broker_group: BrokerGroup) -> list[Remainder]:
    """Count the messages that are not in any topic yet, or that may return to one."""
    remainders = await _delay_levels(broker_group)
    if broker_group.is_apache:
        remainders += await _pending_in_apache(broker_group)
    else:
        halves = _from_runtime(broker_group, "half messages", "transactionsPending")
        expiry = broker_group.runtime.get("transactionsLastExpiryMs")
        remainders += [
            _from_runtime(broker_group, "timers", "timersPending"),
            evolve(halves, last_expiry_ms=int(expiry) if expiry else None),
            _from_runtime(broker_group, "pops in flight", "popInFlight"),
        ]
    return [remainder for remainder in remainders if remainder.count != 0]


def _from_runtime(broker_group: BrokerGroup, kind: str, *keys: str) -> Remainder:
    values = [broker_group.runtime.get(key, "") for key in keys]
    if all(value.isdecimal() for value in values):
        return Remainder(kind=kind, count=sum(map(int, values)))
    detail = f"the broker reports no valid value for {' and '.join(keys)}"
    return Remainder(kind=kind, count=None, detail=detail)


async def _delay_levels(broker_group: BrokerGroup) -> list[Remainder]:
    levels = broker_group.settings.get("messageDelayLevel", "").split()
    queues = await broker_group.queues(SCHEDULE_TOPIC, len(levels) if broker_group.is_apache else 0)
    remainders = []
    for queue_id, queue in sorted(queues.items()):
        # Apache's broker omits a level until it has delivered the level's first message.
        progress = broker_group.runtime.get(f"scheduleMessageOffset_{queue_id + 1}", "0")
        delay = levels[queue_id] if queue_id < len(levels) else ""
        last_due_ms = None
        if queue.last_update_timestamp > 0 and delay[:-1].isdecimal() and delay[-1] in _UNITS_MS:
            last_due_ms = queue.last_update_timestamp + int(delay[:-1]) * _UNITS_MS[delay[-1]]
        remainders.append(
            Remainder(
                kind="delayed messages",
                count=_lag({queue_id: queue}, {queue_id: int(progress.partition(",")[0])}),
                detail=f"level {queue_id + 1}",
                last_due_ms=last_due_ms,
            )
        )
    return remainders


async def _pending_in_apache(broker_group: BrokerGroup) -> list[Remainder]:
    remainders = [
        Remainder(kind=kind, count=None, detail=f"they are in RocksDB, because {key} is set")
        for key, kind in ROCKSDB_SETTINGS.items()
        if broker_group.is_enabled(key)
    ]
    checked = broker_group.offsets.get(HALF_TOPIC, {}).get(HALF_GROUP, {})
    remainders.append(
        Remainder(
            kind="half messages",
            count=_lag(await broker_group.queues(HALF_TOPIC, 1), checked),
            detail="includes those that were decided since the last transaction check",
        )
    )
    if not broker_group.runtime.get("brokerVersionDesc", "").startswith("V4"):
        remainders.append(
            _from_runtime(broker_group, "timers", "timerCongestNum", "timerOffsetBehind")
        )
    for topic in broker_group.all_topics:
        if topic.startswith(REVIVE_PREFIX):
            count = await _unrevived_checkpoints(broker_group, topic)
            remainders.append(Remainder(kind="pops in flight", count=count))
    return remainders


async def _unrevived_checkpoints(broker_group: BrokerGroup, topic: str) -> int:
    """Return an upper bound for the pop checkpoints that are due but have not been processed.

    A checkpoint is a timer until it is due. The committed offset is that of the last processed
    checkpoint, so the acknowledgements that follow it must not be counted as lag.
    """
    processed = broker_group.offsets.get(topic, {}).get(REVIVE_GROUP, {})
    count = 0
    for queue_id, queue in (await broker_group.queues(topic)).items():
        offset = max(queue.min_offset, processed.get(queue_id, -1) + 1)
        if offset >= queue.max_offset:
            continue
        request = PullMessage(
            consumer_group="TOOLS_CONSUMER",
            topic=topic,
            queue_id=queue_id,
            queue_offset=offset,
            max_msg_nums=1,
            sys_flag=CARRIES_SUBSCRIPTION,
            subscription="ck",
            expression_type="TAG",
        )
        count += await _count_from_first_match(broker_group, request, queue.max_offset)
    return count


async def _count_from_first_match(broker_group: BrokerGroup, request: PullMessage, end: int) -> int:
    """Return the number of messages from the first one that matches the filter up to `end`."""
    accept = (
        ResponseCode.SUCCESS,
        ResponseCode.PULL_NOT_FOUND,
        ResponseCode.PULL_RETRY_IMMEDIATELY,
    )
    while request.queue_offset < end:
        reply = await ask(broker_group.admin, broker_group.address, request, accept=accept)
        if reply.body or reply.header.next_begin_offset <= request.queue_offset:
            return end - request.queue_offset
        request.queue_offset = reply.header.next_begin_offset
    return 0
