"""Estimates the effect of a reset from offsets, for brokers that cannot preview it.

These are Apache's brokers and those of release 0.11. An estimate ignores filters and retries.
"""

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.requests.requester import ask, ask_for, ask_for_optional, map_concurrently
from dledger_py.client.errors import Refused
from dledger_py.remoting.commands import lite_admin
from dledger_py.remoting.commands.gaps import NO_END, Gaps
from dledger_py.remoting.commands.groups import GetGroup, GroupConfig
from dledger_py.remoting.commands.lite_admin import ALL_LITE_TOPICS
from dledger_py.remoting.commands.offsets import GetMinOffset, SearchOffset
from dledger_py.remoting.commands.operations import GetConsumeStats
from dledger_py.remoting.commands.resets import PreviewReset, QueueMove
from dledger_py.remoting.commands.statistics import ConsumeStats, QueueProgress
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.values.times import MARKER_MAX


async def estimate_moves(
    admin: BaseAdmin, broker_name: str, address: str, request: PreviewReset
) -> tuple[QueueMove, ...] | None:
    """Return the moves in one broker group, or None if it lacks the consumer group.

    **Raises** Refused if the request is invalid.
    """
    if request.lite_topic is not None:
        return await _lite_moves(admin, address, request, request.lite_topic)
    route = await admin.topic_route(request.topic)
    read_queue_counts = {queues.broker_name: queues.read_queue_nums for queues in route.queue_datas}
    queue_count = read_queue_counts.get(broker_name, 0)
    progress = await _progress(admin, address, request.group, request.topic, queue_count)
    if request.src_group:
        copied = await _progress(admin, address, request.src_group, request.topic, queue_count)
        if ALL_LITE_TOPICS in (*progress, *copied):
            raise Refused("the offsets of a lite group cannot be copied")
        return tuple(
            estimate_move(queue_id, progress[queue_id], copied[queue_id].consumer_offset)
            for queue_id in sorted(progress.keys() & copied.keys())
        )
    query, none_code = GetGroup(group=request.group), ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
    if await ask_for_optional(admin, address, query, GroupConfig, none_code) is None:
        return None

    async def move(queue_id: int) -> QueueMove:
        end = progress[queue_id].broker_offset
        after: int | None = end
        if request.offset is not None and request.queue_id >= 0:
            reply = await ask(admin, address, GetMinOffset(topic=request.topic, queue_id=queue_id))
            after = min(_checked(request.offset, reply.header.offset, end + 1), end)
        elif request.timestamp >= 0 and queue_id == ALL_LITE_TOPICS:
            after = None
        elif request.timestamp >= 0:
            search = SearchOffset(
                topic=request.topic, queue_id=queue_id, timestamp=request.timestamp
            )
            after = (await ask(admin, address, search)).header.offset
        return estimate_move(queue_id, progress[queue_id], after)

    queue_ids = [number for number in sorted(progress) if request.queue_id in (-1, number)]
    return await map_concurrently(queue_ids, move)


def estimate_move(queue_id: int, progress: QueueProgress, after: int | None) -> QueueMove:
    """Count the messages between a group's offset and its new one, if that is known."""
    before, gaps = progress.consumer_offset, Gaps(progress.gaps or ())
    if after is None:
        return QueueMove(queue_id=queue_id, before=before, priority=progress.priority)

    def finished(first: int, end: int) -> int:
        first = max(first, before)  # A skip moves the offset past ranges that a lease keeps.
        ranges = progress.finished or ()
        return sum(gaps.count(max(first, low), min(end, high)) for low, high in ranges)

    return QueueMove(
        queue_id=queue_id,
        before=before,
        after=after,
        repeated=gaps.count(after, before) + finished(after, NO_END),
        skipped=gaps.count(before, after) - finished(0, after),
        priority=progress.priority,
    )


async def _progress(
    admin: BaseAdmin, address: str, group: str, topic: str, queue_count: int
) -> dict[int, QueueProgress]:
    """Return the progress in each readable queue."""
    # Without `topic_list`, Apache's brokers omit a topic that the consumers have left.
    request = GetConsumeStats(
        consumer_group=group, topic=topic, topic_list=topic, with_finished=True
    )
    rows = (await ask_for(admin, address, request, ConsumeStats)).offset_table
    return {queue.queue_id: row for queue, row in rows.items() if queue.queue_id < queue_count}


async def _lite_moves(
    admin: BaseAdmin, address: str, request: PreviewReset, name: str
) -> tuple[QueueMove, ...]:
    """Return the move in one lite topic, or nothing if this broker group does not have it."""
    group, parent = request.group, request.topic
    group_request = lite_admin.GetLiteGroupInfo(group=group, lite_topic=name)
    info = await ask_for(admin, address, group_request, lite_admin.LiteGroupInfo)
    if info.parent_topic != parent:
        raise Refused(f"consumer group {group!r} is not bound to topic {parent!r}")
    if (progress := info.lite_topic_offset_wrapper) is None:
        return ()
    topic_request = lite_admin.GetLiteTopicInfo(parent_topic=parent, lite_topic=name)
    stored = (await ask_for(admin, address, topic_request, lite_admin.LiteTopicInfo)).topic_offset
    after = None
    if request.offset is not None:
        after = _checked(request.offset, stored.min_offset, stored.max_offset)
    elif not 0 <= request.timestamp <= stored.last_update_timestamp:
        after = stored.max_offset
    elif request.timestamp <= MARKER_MAX:
        after = stored.min_offset
    return (estimate_move(ALL_LITE_TOPICS, progress, after),)


def _checked(offset: int, least: int, most: int) -> int:
    if not least <= offset <= most:
        raise Refused(f"invalid offset {offset} (expected {least} to {most})")
    return offset
