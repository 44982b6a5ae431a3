"""Handles the administrative requests about lite topics.

Any member can serve these requests from its local state.

Invariant: Every list in a response is bounded. Only a ranking visits all lite topics, and it yields
to other requests as it does so.

Source: docs/internals/protocol/lite-and-priority.md; LiteManagerProcessor.java.
"""

from contextlib import suppress
from heapq import heappush, heappushpop, nsmallest
from itertools import islice

import trio
from attrs import define, field

from dledger_py.access.permissions import GET, on_topic
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, MessagesTrimmed
from dledger_py.broker.message_states.lite_progress import (
    LOOKUP_STEPS,
    count_in_flight,
    offset_in,
    scan_lite_topics,
)
from dledger_py.broker.produce.message_types import LITE, topic_type
from dledger_py.broker.request_checks import known_group, known_topic
from dledger_py.broker.state.lite_topics import LiteTopic
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.readers import lite_groups
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands import lite_admin as wire
from dledger_py.remoting.commands.attribute_names import LITE_EXPIRATION, LITE_PARENT, MESSAGE_TYPE
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite import lite_queue_name
from dledger_py.remoting.commands.lite_names import lite_name_error
from dledger_py.remoting.commands.statistics import QueueOffsets, QueueProgress
from dledger_py.remoting.router import RequestContext, Response, handles


@define(eq=False)
class LiteAdminHandler:
    """Handles the administrative requests about lite topics (codes 200074 to 200079)."""

    broker: BrokerContext
    _scan_lock: trio.Lock = field(factory=trio.Lock, init=False)
    """Rankings run one at a time, so that together they pause the event loop no longer than one."""

    @handles(wire.GetBrokerLiteInfo)
    async def broker_info(
        self, request: wire.GetBrokerLiteInfo, context: RequestContext
    ) -> Response[None]:
        """Return the totals of the broker group, and its parent topics and lite groups."""
        state = self.broker.state
        groups = lite_groups(state)
        pairs = [(parent, group) for parent in groups for group in groups[parent]]
        in_flight_topics, _messages = await count_in_flight(state, (pair[1] for pair in pairs))
        parents = (topic for topic in state.topics.by_name.values() if topic_type(topic) == LITE)
        group_meta: dict[str, list[str]] = {}
        for parent, group in pairs[: wire.LIST_MAX]:
            group_meta.setdefault(parent, []).append(group)
        body = wire.BrokerLiteInfo(
            max_lmq_num=self.broker.config.lite_topics_max,
            current_lmq_num=state.lite_topics.count,
            lite_subscription_count=state.lite_subscriptions.count,
            order_info_count=in_flight_topics,
            topic_meta={topic.name: _expiration(topic) for topic in islice(parents, wire.LIST_MAX)},
            group_meta={parent: tuple(names) for parent, names in group_meta.items()},
        )
        return Response(body=encode_body(body))

    @handles(wire.GetParentTopicInfo)
    def parent_info(
        self, request: wire.GetParentTopicInfo, context: RequestContext
    ) -> Response[None]:
        """Return the totals and the lite groups of a parent topic."""
        state, topic = self.broker.state, self._parent(request.topic)
        totals = state.lite_topics.parents.get(topic.name)
        subscriptions = state.lite_subscriptions.by_client.values()
        body = wire.ParentTopicInfo(
            topic=topic.name,
            ttl=_expiration(topic),
            groups=tuple(lite_groups(state).get(topic.name, [])[: wire.LIST_MAX]),
            lmq_num=state.lite_topics.count,
            lite_topic_count=totals.topics if totals else 0,
            subscription_count=sum(
                len(row.names) for row in subscriptions if row.parent == topic.name
            ),
        )
        return Response(body=encode_body(body))

    @handles(wire.GetLiteTopicInfo)
    def topic_info(self, request: wire.GetLiteTopicInfo, context: RequestContext) -> Response[None]:
        """Return a lite topic's offsets and subscribers. It may have subscribers before it
        exists.
        """
        state, parent = self.broker.state, self._parent(request.parent_topic).name
        name = checked_lite_name(request.lite_topic)
        row = state.lite_topics.get(parent, name)
        offsets = QueueOffsets(min_offset=0, max_offset=0)
        if row is not None:
            offsets = QueueOffsets(
                min_offset=self.broker.lite_index.min_offset(
                    lite_queue_name(parent, name), row.queue_id
                ),
                max_offset=row.next_offset,
                last_update_timestamp=row.last_stored_ms,
            )
        clients = [
            (group, "*")
            for group in lite_groups(state).get(parent, ())
            if state.groups.options(group).is_wildcard
        ]
        clients += islice(state.lite_subscriptions.subscribers(parent, name), wire.TOP_MAX)
        body = wire.LiteTopicInfo(
            parent_topic=parent,
            lite_topic=name,
            subscriber=tuple(
                wire.Subscriber(group=group, client_id=client_id)
                for group, client_id in nsmallest(wire.TOP_MAX, clients)
            ),
            topic_offset=offsets,
            sharding_to_broker=row is not None,
        )
        return Response(body=encode_body(body))

    @handles(wire.GetLiteClientInfo)
    def client_info(
        self, request: wire.GetLiteClientInfo, context: RequestContext
    ) -> Response[None]:
        """Return the lite topics that a client subscribes to."""
        parent = self._parent(request.parent_topic).name
        if self._parent_of(request.group) != parent:
            raise InvalidParameter(
                f"consumer group {request.group!r} is not bound to topic {parent!r}"
            )
        if request.max_count < 0:
            raise InvalidParameter(f"invalid maxCount {request.max_count} (expected 0 or more)")
        subscriptions = self.broker.state.lite_subscriptions
        client = (request.group, request.client_id)
        names = subscriptions.names(client, parent)
        body = wire.LiteClientInfo(
            parent_topic=parent,
            group=request.group,
            client_id=request.client_id,
            last_access_time=subscriptions.by_client[client].renewed_ms if names else -1,
            lite_topic_count=len(names) or -1,
            lite_topic_set=tuple(sorted(names)[: min(request.max_count, wire.LIST_MAX)]),
        )
        return Response(body=encode_body(body))

    @handles(wire.GetLiteGroupInfo)
    async def group_info(
        self, request: wire.GetLiteGroupInfo, context: RequestContext
    ) -> Response[None]:
        """Return a lite group's lag in one lite topic, or its total lag and two rankings."""
        group, parent = request.group, self._parent_of(request.group)
        self.broker.guard.require(context, on_topic(parent, GET))
        if request.lite_topic:
            body = await self._progress(group, parent, checked_lite_name(request.lite_topic))
            return Response(body=encode_body(body))
        if not 0 <= request.top_k <= wire.TOP_MAX:
            raise InvalidParameter(f"invalid topK {request.top_k} (expected 0 to {wire.TOP_MAX})")
        state, ranking = self.broker.state, _Ranking(self.broker, group, parent, request.top_k)
        if request.top_k and state.lite_topics.lag(group, parent):
            async with self._scan_lock:
                await scan_lite_topics(state, parent, ranking.visit)
        by_age = await self._lags(group, parent, ranking.oldest)
        body = wire.LiteGroupInfo(
            group=group,
            parent_topic=parent,
            lag_count_top_k=await self._lags(group, parent, ranking.largest),
            lag_timestamp_top_k=by_age,
            earliest_unconsumed_timestamp=by_age[0].earliest_unconsumed_timestamp if by_age else -1,
            total_lag_count=state.lite_topics.lag(group, parent),
        )
        return Response(body=encode_body(body))

    @handles(wire.TriggerLiteDispatch)
    def dispatch(
        self, request: wire.TriggerLiteDispatch, context: RequestContext
    ) -> Response[None]:
        """Wake the pops that wait on this member.

        RocketMQ needs this request because it can drop events. This broker does not drop any.
        """
        self._parent_of(request.group)
        self.broker.held_pops.wake_lite(request.group, request.client_id or None)
        return Response()

    def _parent(self, name: str) -> TopicConfig:
        topic = known_topic(self.broker.state, name)
        if topic_type(topic) != LITE:
            raise InvalidParameter(
                f"topic {name!r} has no lite topics, because its {MESSAGE_TYPE} is not {LITE}"
            )
        return topic

    def _parent_of(self, group: str) -> str:
        if parent := known_group(self.broker.state, group).options.lite_parent:
            return parent
        raise InvalidParameter(
            f"consumer group {group!r} is not a lite group, because it has no {LITE_PARENT}"
        )

    async def _progress(self, group: str, parent: str, name: str) -> wire.LiteGroupInfo:
        state = self.broker.state
        row, progress, earliest_ms = state.lite_topics.get(parent, name), None, -1
        if row is not None:
            offset = offset_in(state, group, parent, row)
            popped = state.pops.get((group, lite_queue_name(parent, name), row.queue_id))
            progress = QueueProgress(
                broker_offset=row.next_offset,
                consumer_offset=offset,
                pull_offset=popped.next_offset if popped else offset,
                last_timestamp=max(0, await self._stored_ms(row, offset - 1)),
            )
            earliest_ms = await self._stored_ms(
                row, self.broker.lite_index.next_stored(row, offset)
            )
        return wire.LiteGroupInfo(
            group=group,
            parent_topic=parent,
            lite_topic=name,
            earliest_unconsumed_timestamp=earliest_ms,
            total_lag_count=progress.broker_offset - progress.consumer_offset if progress else -1,
            lite_topic_offset_wrapper=progress,
        )

    async def _lags(
        self, group: str, parent: str, heap: list[tuple[int, str]]
    ) -> tuple[wire.LiteLag, ...]:
        """Describe the lite topics of a ranking that still have lag."""
        lags, yielder = [], Yielder()
        for _score, name in sorted(heap, key=lambda entry: (-entry[0], entry[1])):
            info = await self._progress(group, parent, name)
            if info.total_lag_count > 0:
                lags.append(
                    wire.LiteLag(
                        lite_topic=name,
                        lag_count=info.total_lag_count,
                        earliest_unconsumed_timestamp=info.earliest_unconsumed_timestamp,
                    )
                )
            await yielder.step(2 * LOOKUP_STEPS)
        return tuple(lags)

    async def _stored_ms(self, row: LiteTopic, offset: int) -> int:
        """Return the store time of a message, or -1 if there is no such message."""
        index_offset, stored_ms = self.broker.lite_index.index_offset(row, offset), None
        if index_offset is not None and self.broker.lite_index.unit(index_offset):
            with suppress(MessagesTrimmed):
                stored_ms = await self.broker.stored_times.of(LITE_INDEX, 0, index_offset)
        return -1 if stored_ms is None else stored_ms


@define(eq=False)
class _Ranking:
    """Collects the lite topics with the largest lag, and those with the oldest unconsumed
    message.
    """

    broker: BrokerContext
    group: str
    parent: str
    length: int
    largest: list[tuple[int, str]] = field(factory=list)
    """A heap of (lag, name)."""
    oldest: list[tuple[int, str]] = field(factory=list)
    """A heap of (negated index offset of the first unconsumed message, name)."""

    def visit(self, name: str, row: LiteTopic) -> int:
        offset = offset_in(self.broker.state, self.group, self.parent, row)
        if offset >= row.next_offset:
            return 0
        if len(self.largest) < self.length or row.next_offset - offset > self.largest[0][0]:
            self._add(self.largest, row.next_offset - offset, name)
        if len(self.oldest) == self.length and -row.queue_id < self.oldest[0][0]:
            return 0  # Even the lite topic's first message is too recent.
        first = self.broker.lite_index.next_stored(row, offset)
        if (index_offset := self.broker.lite_index.index_offset(row, first)) is not None:
            self._add(self.oldest, -index_offset, name)
        return LOOKUP_STEPS

    def _add(self, heap: list[tuple[int, str]], score: int, name: str) -> None:
        if len(heap) < self.length:
            heappush(heap, (score, name))
        else:
            heappushpop(heap, (score, name))


def checked_lite_name(name: str) -> str:
    """Return the name of a lite topic. **Raises** `InvalidParameter` if it is invalid."""
    if error := lite_name_error(name):
        raise InvalidParameter(error)
    return name


def _expiration(topic: TopicConfig) -> int:
    return int(dict(topic.attributes).get(LITE_EXPIRATION, -1))
