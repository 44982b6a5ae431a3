"""Handles the requests of `resizeTopic`: records its steps, and counts what it must wait for."""

from itertools import islice
from typing import Any, Final

import trio
from attrs import define

from dledger_py.broker.admin.message_states import READING_S
from dledger_py.broker.admin.whole_group import SEARCH_TIMEOUT_S, relay_to_leader
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.message_states.counter import MessageCounter
from dledger_py.broker.message_states.delayed import DelayedCounts
from dledger_py.broker.message_states.positions import is_unread, pull_offsets
from dledger_py.broker.produce.message_types import is_compacted
from dledger_py.broker.registration.placements import is_shared
from dledger_py.broker.request_checks import known_topic
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.resizes import RecordResize
from dledger_py.broker.state.readers import readers_of
from dledger_py.broker.state.resizes import ResizeRow
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.broker.store.cold_reads import wait_for_read
from dledger_py.broker.transaction.stored_halves import read_stored_half, source_of
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.resizes import GetResize, Phase, Resize, ResizeStatus, StepResize
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles

HALF_MESSAGES_READ_MAX: Final = 1_000
"""Only a half message's record names its topic. Those beyond this number count for every topic."""


@define(eq=False)
class ResizeHandler:
    """Handles the codes 59225 and 59226."""

    broker: BrokerContext
    counter: MessageCounter

    @handles(StepResize)
    def step(
        self, request: StepResize, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Record a step, and respond once the name servers have its queue counts."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        resize = decode_body(Resize, context.frame.body)
        name = self._topic(request.topic).name
        command = RecordResize(
            stamped_ms=broker.now_ms(),
            row=ResizeRow(name, resize.version, int(resize.phase), resize.before, resize.after),
            read_queues=request.read_queue_nums,
            listed_queues=request.write_queue_nums,
        )
        return broker.proposer.propose_and_respond([command], context)

    @handles(GetResize)
    async def status(self, request: GetResize, context: RequestContext) -> Response[Any]:
        """Count a topic's messages in the order in which they move, so that none is overlooked."""
        broker, state, name = self.broker, self.broker.state, request.topic
        if not broker.leadership.leads:
            return await relay_to_leader(broker, context, SEARCH_TIMEOUT_S)
        topic, resize = self._topic(name), Resize()
        if row := state.resizes.by_topic.get(name):
            resize = Resize(
                version=row.version, phase=Phase(row.phase), before=row.before, after=row.after
            )
        half_messages = await self._count_half_messages(name, context)
        delayed = await self.counter.delayed.count(trio.current_time() + READING_S)
        connected = broker.client_table.consumer_groups()
        online = [group for group in connected if name in group.subscriptions]
        broadcasting = {group.name for group in online if group.broadcasting_ids}
        clustering = {
            group.name for group in online if group.clients.keys() - group.broadcasting_ids
        }
        groups = sorted({*readers_of(state, name), *clustering})
        status = ResizeStatus(
            resize=resize,
            read_queues=topic.read_queues,
            listed_queues=state.closure.listed_queues(topic),
            unread_queues=0 if groups or broadcasting else self._used_read_queues(topic),
            half_messages=half_messages,
            delayed=delayed.of(name).total() or (0 if delayed.is_complete else None),
            lags={group: self._lag(group, name, delayed) for group in groups},
            stopped=tuple(group for group in groups if group not in clustering),
            broadcasting=tuple(sorted(broadcasting)),
        )
        return Response(body=encode_body(status))

    def _topic(self, name: str) -> TopicConfig:
        topic = known_topic(self.broker.state, name)
        if name == names.TEMPLATE_TOPIC or not is_shared(self.broker.config, name):
            raise InvalidParameter(f"{name!r} is a system or retry topic, and cannot be resized")
        if is_compacted(topic):
            raise InvalidParameter(
                f"topic {name!r} is compacted, and cannot be resized, because a moved key's last "
                "value would stay in its old queue; copy it to a new topic instead"
            )
        return topic

    def _used_read_queues(self, topic: TopicConfig) -> int:
        """Return the lowest number of read queues that covers the readable messages."""
        used = (
            queue_id + 1
            for queue_id, end in self.broker.state.queues.ends(topic.name).items()
            if queue_id < topic.read_queues
            and self.broker.queues.min_offset(topic.name, queue_id) < end
        )
        return max(used, default=0)

    def _lag(self, group: str, topic: str, delayed: DelayedCounts) -> int:
        """Count from the committed offsets, which stay at messages in flight and ordered retries.

        Pop retries count too, because no consumer pops from a broker group that has left the list.
        """
        state = self.broker.state
        if state.groups.options(group).lite_parent == topic:
            return state.lite_topics.lag(group, topic)
        retry_topics = names.pop_retry_topic_names(group, topic)
        lag = sum(delayed.of(name).total() for name in retry_topics)
        for name in (topic, *retry_topics):
            for queue_id, end in state.queues.ends(name).items():
                if not is_unread(self.broker, name, queue_id):
                    offset, _pulled = pull_offsets(self.broker, (group, name, queue_id))
                    lag += state.queues.gaps(name, queue_id).count(offset, end)
        return lag

    async def _count_half_messages(self, topic: str, context: RequestContext) -> int:
        broker, pending = self.broker, self.broker.state.transactions
        halves = [
            (source_of(broker, half), position, half.size)
            for position, half in islice(pending.newest_first(), HALF_MESSAGES_READ_MAX)
        ]
        unread = len(pending) - len(halves)

        def count(*, nowait: bool) -> int:
            return sum(read_stored_half(*half, nowait=nowait).topic == topic for half in halves)

        found: int = await wait_for_read(count, broker.cold_reads, broker.owner_of(context))
        return found + unread
