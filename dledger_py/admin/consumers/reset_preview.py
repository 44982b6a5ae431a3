"""Computes the effect of `groups.reset` and `groups.clone` without changing any offsets."""

from collections.abc import Iterable, Mapping
from typing import Final

from attrs import evolve, frozen

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.costs import unfinished
from dledger_py.admin.costs.check import Consequence, Cost, or_unknown
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.requester import (
    ask,
    ask_for,
    ask_for_optional,
    map_concurrently,
    preferred_address,
)
from dledger_py.client.errors import Refused
from dledger_py.remoting.commands import lite_admin
from dledger_py.remoting.commands.gaps import NO_END, NO_GAPS, Gaps, Range
from dledger_py.remoting.commands.groups import GetGroup, GroupConfig
from dledger_py.remoting.commands.lite_admin import ALL_LITE_TOPICS
from dledger_py.remoting.commands.offsets import GetMinOffset, SearchOffset
from dledger_py.remoting.commands.operations import GetConsumeStats
from dledger_py.remoting.commands.statistics import ConsumeStats, QueueProgress
from dledger_py.remoting.commands.unfinished_work import UnfinishedWork
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.values.times import MARKER_MAX

NO_OFFSET: Final = -1


@frozen(kw_only=True)
class OffsetMove:
    """The offset of a consumer group in one queue, before and after a reset."""

    broker_name: str
    queue_id: int
    """For a lite group, this is `ALL_LITE_TOPICS`, and the offsets are sums over lite topics."""
    before: int
    after: int
    gaps: Gaps = NO_GAPS
    finished: tuple[Range, ...] = ()
    """The offsets beyond `before` that pop consumers have already finished."""
    is_known: bool = True
    """False if `after` only repeats `before`. Brokers cannot look up a time in lite topics."""
    priority: int | None = None

    @property
    def is_empty_level(self) -> bool:
        """Whether the queue is a priority level in which no message is repeated or skipped."""
        return self.priority is not None and not self.repeated and not self.skipped

    @property
    def repeated(self) -> int:
        """The number of messages that will be redelivered to the group."""
        return self.gaps.count(self.after, self.before) + self._count_finished(self.after, NO_END)

    @property
    def skipped(self) -> int:
        """The number of messages that the group will skip."""
        return self.gaps.count(self.before, self.after) - self._count_finished(0, self.after)

    def _count_finished(self, first: int, end: int) -> int:
        first = max(first, self.before)  # A skip moves the offset past ranges that a lease keeps.
        return sum(self.gaps.count(max(first, low), min(end, high)) for low, high in self.finished)


async def preview_reset(
    admin: BaseAdmin,
    group: str,
    topic: str,
    at_ms: int,
    *,
    queue_id: int = -1,
    offset: int = NO_OFFSET,
    broker_name: str | None = None,
    lite_topic: str | None = None,
) -> tuple[OffsetMove, ...]:
    """Preview a call of `groups.reset` with the same arguments.

    **Raises** NoRoute if the topic does not exist, UnknownName if the queue or the lite topic does
    not exist or a broker group lacks the consumer group, and Refused if the offset is outside the
    queue.
    """
    addresses, progress = await _progress(admin, group, topic, broker_name)
    if lite_topic is not None:
        moves = await map_concurrently(
            addresses.items(),
            lambda broker: _lite_move(admin, *broker, group, topic, lite_topic, at_ms, offset),
        )
        if not any(moves):
            raise UnknownName(f"lite topic {lite_topic!r} does not exist")
        return tuple(filter(None, moves))
    await _check_group(admin, addresses, group)

    async def move(queue: tuple[str, int]) -> OffsetMove:
        (broker, number), end = queue, progress[queue].broker_offset
        after: int | None = end
        if offset != NO_OFFSET and queue_id >= 0:
            reply = await ask(admin, addresses[broker], GetMinOffset(topic=topic, queue_id=number))
            after = min(_checked(offset, reply.header.offset, end + 1), end)  # As on the broker.
        elif at_ms >= 0 and number == ALL_LITE_TOPICS:
            after = None
        elif at_ms >= 0:
            search = SearchOffset(topic=topic, queue_id=number, timestamp=at_ms)
            after = (await ask(admin, addresses[broker], search)).header.offset
        return _move(*queue, progress[queue], after)

    queues = [queue for queue in sorted(progress) if queue_id < 0 or queue[1] == queue_id]
    if queue_id >= 0 and not queues:
        raise UnknownName(f"consumer group {group!r} has no queue {queue_id} in topic {topic!r}")
    return await map_concurrently(queues, move)


async def preview_clone(
    admin: BaseAdmin, source: str, destination: str, topic: str
) -> tuple[OffsetMove, ...]:
    """Preview a copy of the offsets of *source* to *destination*.

    **Raises** NoRoute if the topic does not exist, and Refused if either group is a lite group.
    """
    _, new = await _progress(admin, source, topic)
    _, old = await _progress(admin, destination, topic)
    if any(number == ALL_LITE_TOPICS for _, number in (*new, *old)):
        raise Refused("the offsets of a lite group cannot be copied")
    return tuple(
        _move(*queue, old[queue], new[queue].consumer_offset)
        for queue in sorted(old.keys() & new.keys())
    )


async def costs_of_reset(
    admin: BaseAdmin,
    group: str,
    topic: str,
    at_ms: int,
    *,
    queue_id: int = -1,
    offset: int = NO_OFFSET,
    broker_name: str | None = None,
    lite_topic: str | None = None,
) -> list[Consequence]:
    """Return what a reset skips. The arguments and errors are those of `preview_reset`."""
    if offset == NO_OFFSET and 0 <= at_ms <= MARKER_MAX:  # This is the oldest message.
        return []
    change = f"Resetting {group} in {topic}"

    async def count() -> list[Cost]:
        moves = await preview_reset(
            admin,
            group,
            topic,
            at_ms,
            queue_id=queue_id,
            offset=offset,
            broker_name=broker_name,
            lite_topic=lite_topic,
        )
        costs = _skips(change, moves)
        is_purge = at_ms < 0 and queue_id < 0 and lite_topic is None
        if not is_purge and all(move.is_known for move in moves):
            return costs
        addresses = [*map(preferred_address, await admin.topic_hosts(topic, broker_name))]
        work = await unfinished.count_work(admin, addresses, group=group, topic=topic)
        if not is_purge:
            return costs + unfinished.costs_of(change, "may skip", evolve(work, scheduled=0))
        if work.pop_retries:
            retries = unfinished.counted(work.pop_retries, "failed message")
            costs.append(Cost(f"{change} drops {retries} that pop consumers would retry."))
        return costs + unfinished.costs_of(
            change, "drops", UnfinishedWork(is_complete=work.is_complete)
        )

    return await or_unknown(change, count())


async def costs_of_clone(
    admin: BaseAdmin, source: str, destination: str, topic: str
) -> list[Consequence]:
    """Return what a copy of offsets skips. The errors are those of `preview_clone`."""
    change = f"Copying the offsets of {source} in {topic} to {destination}"

    async def count() -> list[Cost]:
        return _skips(change, await preview_clone(admin, source, destination, topic))

    return await or_unknown(change, count())


def _skips(change: str, moves: Iterable[OffsetMove]) -> list[Cost]:
    count = sum(move.skipped for move in moves)
    return (
        [Cost(f"{change} skips {unfinished.counted(count, 'unfinished message')}.")]
        if count
        else []
    )


async def _check_group(admin: BaseAdmin, addresses: Mapping[str, str], group: str) -> None:
    """**Raises** UnknownName unless each of these broker groups has the consumer group."""
    request, none_code = GetGroup(group=group), ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
    configs = await map_concurrently(
        addresses.values(), lambda at: ask_for_optional(admin, at, request, GroupConfig, none_code)
    )
    if lacking := [name for name, config in zip(addresses, configs, strict=True) if not config]:
        raise UnknownName(
            f"consumer group {group!r} does not exist in {', '.join(sorted(lacking))}; "
            "create it there with updateSubGroup"
        )


async def _progress(
    admin: BaseAdmin, group: str, topic: str, broker_name: str | None = None
) -> tuple[dict[str, str], dict[tuple[str, int], QueueProgress]]:
    """Return the address of each broker group, and the progress in each readable queue."""
    hosts = await admin.topic_hosts(topic, broker_name)
    addresses = {broker.broker_name: preferred_address(broker) for broker in hosts}
    route = await admin.topic_route(topic)
    read_queue_counts = {queues.broker_name: queues.read_queue_nums for queues in route.queue_datas}
    # Without `topic_list`, Apache's brokers omit a topic that the consumers have left.
    request = GetConsumeStats(
        consumer_group=group, topic=topic, topic_list=topic, with_finished=True
    )
    progress = {}
    for address in addresses.values():
        stats = await ask_for(admin, address, request, ConsumeStats)
        for queue, row in stats.offset_table.items():
            if queue.queue_id < read_queue_counts.get(queue.broker_name, 0):
                progress[queue.broker_name, queue.queue_id] = row
    return addresses, progress


async def _lite_move(
    admin: BaseAdmin,
    broker: str,
    address: str,
    group: str,
    parent: str,
    name: str,
    at_ms: int,
    offset: int,
) -> OffsetMove | None:
    """Preview the reset in one lite topic, or return None if this broker group does not have it."""
    group_request = lite_admin.GetLiteGroupInfo(group=group, lite_topic=name)
    info = await ask_for(admin, address, group_request, lite_admin.LiteGroupInfo)
    if info.parent_topic != parent:
        raise Refused(f"consumer group {group!r} is not bound to topic {parent!r}")
    if (progress := info.lite_topic_offset_wrapper) is None:
        return None
    topic_request = lite_admin.GetLiteTopicInfo(parent_topic=parent, lite_topic=name)
    stored = (await ask_for(admin, address, topic_request, lite_admin.LiteTopicInfo)).topic_offset
    after = None
    if offset != NO_OFFSET:
        after = _checked(offset, stored.min_offset, stored.max_offset)
    elif not 0 <= at_ms <= stored.last_update_timestamp:
        after = stored.max_offset
    elif at_ms <= MARKER_MAX:
        after = stored.min_offset
    return _move(broker, ALL_LITE_TOPICS, progress, after)


def _checked(offset: int, least: int, most: int) -> int:
    if not least <= offset <= most:
        raise Refused(f"invalid offset {offset} (expected {least} to {most})")
    return offset


def _move(broker: str, queue_id: int, progress: QueueProgress, after: int | None) -> OffsetMove:
    return OffsetMove(
        broker_name=broker,
        queue_id=queue_id,
        before=progress.consumer_offset,
        after=progress.consumer_offset if after is None else after,
        gaps=Gaps(progress.gaps or ()),
        finished=progress.finished or (),
        is_known=after is not None,
        priority=progress.priority,
    )
