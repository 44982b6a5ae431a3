"""Handles requests for offsets, message ages, consumer lag and consume queue entries.

Any member can serve these requests from its local state. Every member also knows the connected
clients, because clients send heartbeats to all members.

Source: docs/internals/protocol/admin.md; AdminBrokerProcessor.java, ConsumerOffsetManager.java.
"""

from collections.abc import Collection, Iterator
from typing import Final

from attrs import define, evolve

from dledger_py.access.permissions import GET
from dledger_py.broker.clients.current_readers import current_topics
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.formats import UNIT
from dledger_py.broker.message_access import MessageAccess
from dledger_py.broker.message_states.leases import finished_ranges
from dledger_py.broker.message_states.lite_progress import count_in_flight, offset_sums
from dledger_py.broker.message_states.positions import only_broadcasts
from dledger_py.broker.pop.retry_queues import shown_priority
from dledger_py.broker.request_checks import check_has_queue_offsets, known_queue, known_topic
from dledger_py.broker.state import names
from dledger_py.broker.state.timer_wheel import LEVELS_MS
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite_admin import ALL_LITE_TOPICS
from dledger_py.remoting.commands.operations import GetConsumeStats, GetTopicStats
from dledger_py.remoting.commands.progress import (
    AllConsumeStats,
    CorrectionOffsets,
    DelayOffsets,
    GetAllConsumeStats,
    GetAllOffsets,
    GetDelayOffsets,
    GroupSubscription,
    OffsetTable,
    QueryConsumeQueue,
    QueryCorrectionOffsets,
    QueryGroupTopics,
    QuerySubscription,
    QueryTimeSpans,
    QueueEntries,
    QueueEntry,
    TimeSpan,
    TimeSpans,
)
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.statistics import (
    ConsumeStats,
    MessageQueue,
    QueueOffsets,
    QueueProgress,
    TopicStats,
)
from dledger_py.remoting.router import Refused, RequestContext, Response, handles
from dledger_py.remoting.wire.message import unpack_host

ENTRIES_MAX: Final = 1_000  # Consume queue entries per response. Tools request 10.
TPS_WINDOW_S: Final = 10  # The averaging window for the admin tools' TPS column.
INT64_MAX: Final = 2**63 - 1


@define(eq=False)
class QueueStatisticsHandler:
    """Handles queue statistics requests (codes 43, 45, 202, 208, 303, 308, 317, 321, 343, 345)."""

    broker: BrokerContext

    @handles(GetTopicStats)
    async def topic_stats(self, request: GetTopicStats, context: RequestContext) -> Response[None]:
        """Return the minimum and maximum offset of each queue in a topic."""
        broker = self.broker
        topic = known_topic(broker.state, request.topic)
        table = {}
        for queue_id in self._queue_ids(topic.name, topic.queues):
            first, end = broker.queues.bounds(topic.name, queue_id)
            table[broker.message_queue(topic.name, queue_id)] = QueueOffsets(
                min_offset=first,
                max_offset=end,
                last_update_timestamp=await self._stored_before(topic.name, queue_id, end) or 0,
                gaps=broker.state.queues.gaps(topic.name, queue_id).ranges or None,
                priority=shown_priority(broker.state.topics, topic.name, queue_id),
            )
        tps = broker.rates.put_by_topic.of(topic.name).per_second(TPS_WINDOW_S)
        return Response(body=encode_body(TopicStats(offset_table=table, topic_put_tps=tps)))

    @handles(GetConsumeStats)
    async def consume_stats(
        self, request: GetConsumeStats, context: RequestContext
    ) -> Response[None]:
        """Return a consumer group's progress in each queue of its topics."""
        broker = self.broker
        group = request.consumer_group
        table: dict[MessageQueue, QueueProgress] = {}
        tps = 0.0
        parent = self._lite_parent(group)
        requested = (
            request.topic_list.split(";") if request.topic_list else [request.topic or parent]
        )
        if parent and parent in requested:
            stats = await self._lite_stats(group, parent)
            table, tps = dict(stats.offset_table), stats.consume_tps
        for topic, queue_id in self._queues_of(group, request.topic, request.topic_list):
            if topic == parent:
                continue
            progress = await self._progress(group, topic, queue_id)
            if request.with_finished and (
                popped := broker.state.pops.get((group, topic, queue_id))
            ):
                progress = evolve(progress, finished=finished_ranges(popped))
            table[broker.message_queue(topic, queue_id)] = progress
            if queue_id == 0:
                tps += broker.rates.delivered_by_group.of((topic, group)).per_second(TPS_WINDOW_S)
        idle_topics = self._idle_topics(group, {queue.topic for queue in table})
        is_unread = request.topic and request.topic not in self._topics_of(group)
        stats = ConsumeStats(
            offset_table=table,
            consume_tps=tps,
            idle_topics=idle_topics or None,
            is_unread=True if is_unread else None,
        )
        return Response(body=encode_body(stats))

    @handles(GetAllOffsets)
    def all_offsets(self, request: GetAllOffsets, context: RequestContext) -> Response[None]:
        """Return the committed offsets of all consumer groups."""
        offsets = self.broker.state.offsets
        table = {
            f"{topic}@{group}": offsets.of_topic(group, topic)
            for group in offsets.groups()
            for topic in offsets.topics_of(group)
        }
        return Response(body=encode_body(OffsetTable(offset_table=table)))

    @handles(GetDelayOffsets)
    def delay_offsets(self, request: GetDelayOffsets, context: RequestContext) -> Response[None]:
        """Return the current delivery offset of each delay level."""
        table = {
            level: self.broker.state.moves.cursor(names.SCHEDULE_TOPIC, level - 1)
            for level in range(1, len(LEVELS_MS) + 1)
        }
        used_levels = {level: offset for level, offset in table.items() if offset}
        return Response(body=encode_body(DelayOffsets(offset_table=used_levels)))

    @handles(QueryGroupTopics)
    def topics_of_group(self, request: QueryGroupTopics, context: RequestContext) -> Response[None]:
        """Return the topics that a consumer group reads."""
        topics = current_topics(self.broker, request.group)
        return Response(body=encode_body(TopicList(topic_list=tuple(sorted(topics)))))

    @handles(QuerySubscription)
    def subscription(self, request: QuerySubscription, context: RequestContext) -> Response[None]:
        """Return a consumer group's current subscription to a topic."""
        subscription = self.broker.client_table.subscriptions_of(request.group).get(request.topic)
        body = GroupSubscription(
            group=request.group, topic=request.topic, subscription_data=subscription
        )
        return Response(body=encode_body(body))

    @handles(QueryTimeSpans)
    async def time_spans(self, request: QueryTimeSpans, context: RequestContext) -> Response[None]:
        """Return the store times of each queue's oldest, newest and last consumed messages."""
        topic = known_topic(self.broker.state, request.topic)
        check_has_queue_offsets(self.broker.state, request.group, topic.name)
        spans = [
            await self._time_span(topic.name, queue_id, request.group)
            for queue_id in range(topic.write_queues)
        ]
        return Response(body=encode_body(TimeSpans(consume_time_span_set=tuple(spans))))

    @handles(QueryCorrectionOffsets)
    def corrections(
        self, request: QueryCorrectionOffsets, context: RequestContext
    ) -> Response[None]:
        """For each queue, return the lowest committed offset across all consumer groups.

        The result for a queue is `INT64_MAX` if `compare_group` lags behind all the other groups.
        """
        topic, offsets = request.topic, self.broker.state.offsets
        check_has_queue_offsets(self.broker.state, request.compare_group, topic)
        compared_offsets = dict(offsets.of_topic(request.compare_group, topic))
        ignored_groups = set(request.filter_groups.split(","))
        lowest_offsets: dict[int, int] = {}
        for group in offsets.groups_of(topic):
            if group in ignored_groups:
                continue
            for queue_id, offset in offsets.of_topic(group, topic).items():
                if offset >= self.broker.queues.min_offset(topic, queue_id):
                    lowest_offsets[queue_id] = min(offset, lowest_offsets.get(queue_id, INT64_MAX))
        for queue_id, offset in compared_offsets.items():
            if lowest_offsets.get(queue_id, INT64_MAX) > offset:
                lowest_offsets[queue_id] = INT64_MAX
        return Response(body=encode_body(CorrectionOffsets(correction_offsets=lowest_offsets)))

    @handles(GetAllConsumeStats)
    async def all_consume_stats(
        self, request: GetAllConsumeStats, context: RequestContext
    ) -> Response[None]:
        """Return the progress of every consumer group in the topics that it reads."""
        broker = self.broker
        stats = []
        lag = in_flight = 0
        for group in broker.state.groups.names():
            group_stats = []
            for name in current_topics(broker, group):
                topic = broker.state.topics.get(name)
                if topic is None or (request.is_order and not topic.order):
                    continue
                topic_stats = await self._consume_stats(group, topic)
                group_stats.append(topic_stats)
                for row in topic_stats.offset_table.values():
                    lag += row.distance_to(row.broker_offset)
                    in_flight += row.distance_to(row.pull_offset)
            stats.append({group: tuple(group_stats)})
        body = AllConsumeStats(
            broker_addr="{}:{}".format(*unpack_host(broker.store_host)),
            consume_stats_list=tuple(stats),
            total_diff=lag,
            total_inflight_diff=in_flight,
        )
        return Response(body=encode_body(body))

    @handles(QueryConsumeQueue)
    def entries(self, request: QueryConsumeQueue, context: RequestContext) -> Response[None]:
        """Return entries of a consume queue.

        **Raises** TopicNotFound or QueueNotFound if the queue does not exist, and Refused if it has
        no entry at the requested index.
        """
        broker = self.broker
        topic = known_queue(broker.state, request.topic, request.queue_id)
        limit = max(0, min(request.count, ENTRIES_MAX))
        entries: list[tuple[int, tuple[int, int, int]]] = []
        offset = request.index
        while len(entries) < limit:  # The entries may be in several chunks and in the log.
            try:
                count = limit - len(entries)
                units = broker.queues.range(topic.name, request.queue_id, offset, count)
            except ArchiveUnavailable:
                if not entries:
                    raise
                break
            entries += zip(units.offsets, UNIT.iter_unpack(units.data), strict=True)
            if units.next_offset == offset:
                break
            offset = units.next_offset
        if not entries:
            raise Refused(f"Index {request.index} of {request.queue_id}@{topic.name} is not exist!")
        subscription = filter_data = None
        if request.consumer_group:
            subscriptions = broker.client_table.subscriptions_of(request.consumer_group)
            subscription = subscriptions.get(topic.name)
            if subscription is None:
                filter_data = f"{request.consumer_group}@{topic.name} is not online!"
        # The consume queue does not record a message's original topic.
        access = MessageAccess.of(broker, context, topic.name, GET)
        shows_tags = access is None or access.covers_every_topic()
        body = QueueEntries(
            min_queue_index=broker.queues.min_offset(topic.name, request.queue_id),
            max_queue_index=broker.queues.next_offset(topic.name, request.queue_id),
            queue_data=tuple(
                QueueEntry(
                    physic_offset=position,
                    physic_size=size,
                    tags_code=tags_code if shows_tags else 0,
                    queue_offset=None if offset == request.index + number else offset,
                )
                for number, (offset, (position, size, tags_code)) in enumerate(entries)
            ),
            subscription_data=subscription,
            filter_data=filter_data,
        )
        return Response(body=encode_body(body))

    # --- helpers ---------------------------------------------------------------------------------

    async def _time_span(self, topic: str, queue_id: int, group: str) -> TimeSpan:
        broker = self.broker
        first, end = broker.queues.bounds(topic, queue_id)
        offset = broker.state.offsets.get(group, topic, queue_id) or 0
        oldest_ms = await self._stored_ms(topic, queue_id, first)
        unconsumed_ms = await self._stored_ms(topic, queue_id, max(first, offset))
        return TimeSpan(
            message_queue=broker.message_queue(topic, queue_id),
            min_time_stamp=oldest_ms,
            max_time_stamp=await self._stored_before(topic, queue_id, end) or -1,
            consume_time_stamp=(await self._stored_before(topic, queue_id, offset) or -1)
            if offset
            else oldest_ms,
            delay_time=0 if unconsumed_ms < 0 else max(0, broker.now_ms() - unconsumed_ms),
        )

    async def _stored_ms(self, topic: str, queue_id: int, offset: int) -> int:
        stored_ms = await self.broker.stored_times.if_available(topic, queue_id, offset)
        return -1 if stored_ms is None else stored_ms

    async def _stored_before(self, topic: str, queue_id: int, offset: int) -> int | None:
        """Return the store time of the message that precedes an offset."""
        previous = self.broker.state.queues.gaps(topic, queue_id).previous(offset)
        return await self.broker.stored_times.if_available(topic, queue_id, previous)

    def _lite_parent(self, group: str) -> str | None:
        parent = self.broker.state.groups.options(group).lite_parent
        return parent if parent in self.broker.state.topics else None

    def _idle_topics(self, group: str, topics: Collection[str]) -> tuple[str, ...]:
        """Return those of the topics that the group holds, although no consumer consumes them."""
        state, online_group = self.broker.state, self.broker.client_table.consumer_group(group)
        return tuple(
            topic
            for topic in sorted(state.subscribed_topics(group) if group in state.groups else ())
            if topic in topics
            and not names.is_retry_topic(topic)
            and not (online_group and online_group.consumes(topic))
        )

    async def _lite_stats(self, group: str, parent: str) -> ConsumeStats:
        """Return a lite group's progress as a single queue, so that every tool shows its lag."""
        broker = self.broker
        _topics, in_flight = await count_in_flight(broker.state, [group])
        offset, end = offset_sums(broker.state, group, parent)
        progress = QueueProgress(
            broker_offset=end, consumer_offset=offset, pull_offset=min(end, offset + in_flight)
        )
        return ConsumeStats(
            offset_table={broker.message_queue(parent, ALL_LITE_TOPICS): progress},
            consume_tps=broker.rates.delivered_by_group.of((parent, group)).per_second(
                TPS_WINDOW_S
            ),
        )

    async def _consume_stats(self, group: str, topic: TopicConfig) -> ConsumeStats:
        broker = self.broker
        if topic.name == self._lite_parent(group):
            return await self._lite_stats(group, topic.name)
        table = {
            broker.message_queue(topic.name, queue_id): await self._progress(
                group, topic.name, queue_id
            )
            for queue_id in self._queue_ids(topic.name, topic.write_queues, group)
        }
        tps = broker.rates.delivered_by_group.of((topic.name, group)).per_second(TPS_WINDOW_S)
        return ConsumeStats(offset_table=table, consume_tps=tps)

    async def _progress(self, group: str, topic: str, queue_id: int) -> QueueProgress:
        broker = self.broker
        gaps = broker.state.queues.gaps(topic, queue_id)
        if (offset := broker.state.offsets.get(group, topic, queue_id)) is None:
            offset = broker.state.first_readable_offset(topic, queue_id)
        offset = gaps.skip(offset)  # Tools subtract the offsets, so show the end of a gap.
        online_group = broker.client_table.consumer_group(group)
        pull_offset = online_group.delivery_offsets.get((topic, queue_id), 0) if online_group else 0
        if (popped := broker.state.pops.get((group, topic, queue_id))) is not None:
            pull_offset = min([pull_offset, *popped.order.deferred.values()])
        return QueueProgress(
            broker_offset=broker.queues.next_offset(topic, queue_id),
            consumer_offset=offset,
            pull_offset=max(pull_offset, offset),
            gaps=gaps.ranges or None,
            last_timestamp=await self._stored_before(topic, queue_id, offset) or 0,
            priority=shown_priority(broker.state.topics, topic, queue_id),
        )

    def _topics_of(self, group: str) -> list[str]:
        """Return the topics that a consumer group reads or is consuming."""
        consuming = self.broker.client_table.subscriptions_of(group)
        return sorted({*current_topics(self.broker, group), *consuming})

    def _queues_of(
        self, group: str, topic: str | None, topic_list: str | None
    ) -> Iterator[tuple[str, int]]:
        """Yield the queues to include in a consumer group's statistics.

        These are the readable queues of the requested topics, and any queues beyond `readQueueNums`
        that have unconsumed messages. The default is every topic that the group reads or is
        consuming. Deleted topics are omitted, because admin tools fail if a topic has no route.
        """
        broker = self.broker
        if topic_list:
            topics = topic_list.split(";")
        elif topic:
            topics = [topic]
        else:
            topics = self._topics_of(group)
        for name in topics:
            config = broker.state.topics.get(name)
            if config is not None:
                for queue_id in self._queue_ids(name, config.read_queues, group):
                    yield name, queue_id

    def _queue_ids(self, topic: str, count: int, group: str | None = None) -> list[int]:
        """Return the first `count` queue ids, plus the ids of any later queues that have messages.

        Such queues are left over when a topic's queue count is reduced. If `group` is given, only
        the group's unconsumed messages count, which are unknown for a broadcasting group.
        """
        state, queues = self.broker.state, self.broker.queues
        queue_ids = list(range(count))
        if group and only_broadcasts(self.broker, group, topic):
            return queue_ids
        for queue_id in state.queues.queue_ids(topic):
            if queue_id >= count:
                committed_offset = state.offsets.get(group, topic, queue_id) if group else None
                first = max(committed_offset or 0, queues.min_offset(topic, queue_id))
                if state.queues.gaps(topic, queue_id).skip(first) < queues.next_offset(
                    topic, queue_id
                ):
                    queue_ids.append(queue_id)
        return queue_ids
