"""Computes the effect of `groups.reset` without changing any offsets."""

from attrs import frozen

from dledger_py.admin.admin import Admin
from dledger_py.admin.groups import END_OF_QUEUE_MS
from dledger_py.admin.requester import decode_response, map_concurrently, preferred_address
from dledger_py.remoting.commands.gaps import NO_GAPS, Gaps
from dledger_py.remoting.commands.offsets import SearchOffset
from dledger_py.remoting.commands.operations import GetConsumeStats
from dledger_py.remoting.commands.statistics import ConsumeStats, MessageQueue, QueueProgress


@frozen(kw_only=True)
class OffsetMove:
    """The offset of a consumer group in one queue, before and after a reset."""

    broker_name: str
    queue_id: int
    before: int
    after: int
    gaps: Gaps = NO_GAPS

    @property
    def repeated(self) -> int:
        """The number of messages that will be redelivered to the group."""
        return self.gaps.count(self.after, self.before)

    @property
    def skipped(self) -> int:
        """The number of messages that the group will skip."""
        return self.gaps.count(self.before, self.after)


async def preview_reset(admin: Admin, group: str, topic: str, at_ms: int) -> tuple[OffsetMove, ...]:
    """Preview a reset to *at_ms*, which is either a timestamp or `END_OF_QUEUE_MS`.

    The result is empty for a lite group, which has no offsets in queues.

    **Raises** NoRoute if the topic does not exist.
    """
    route = await admin.topic_route(topic)
    addresses = {broker.broker_name: preferred_address(broker) for broker in route.broker_datas}
    read_queue_counts = {queues.broker_name: queues.read_queue_nums for queues in route.queue_datas}
    # Setting `topic_list` makes brokers report the topic even if the group has unsubscribed.
    request = GetConsumeStats(consumer_group=group, topic=topic, topic_list=topic)
    progress: dict[MessageQueue, QueueProgress] = {}
    for address in addresses.values():
        reply = await admin.ask(address, request)
        progress.update(decode_response(ConsumeStats, reply.body, address).offset_table)

    async def move(queue: MessageQueue) -> OffsetMove:
        after = progress[queue].broker_offset
        if at_ms != END_OF_QUEUE_MS:
            search = SearchOffset(topic=topic, queue_id=queue.queue_id, timestamp=at_ms)
            after = (await admin.ask(addresses[queue.broker_name], search)).header.offset
        return OffsetMove(
            broker_name=queue.broker_name,
            queue_id=queue.queue_id,
            before=progress[queue].consumer_offset,
            after=after,
            gaps=Gaps(progress[queue].gaps or ()),
        )

    readable_queues = [
        candidate
        for candidate in progress
        if 0 <= candidate.queue_id < read_queue_counts.get(candidate.broker_name, 0)
    ]
    return await map_concurrently(sorted(readable_queues), move)
