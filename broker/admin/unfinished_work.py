"""Counts the unfinished work that an operator's change would affect.

Invariant: A count that runs out of time says so, because tools take zero as permission to proceed.

See also: `dledger_py.admin.costs` asks for these counts, and decides what needs a confirmation.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final

import trio
from attrs import define, evolve

from dledger_py.broker.admin.message_states import READING_S
from dledger_py.broker.admin.selected_messages import broadcasters
from dledger_py.broker.clients.current_readers import (
    awaited_offsets,
    current_groups,
    current_readers,
    current_topics,
)
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import MessagesTrimmed
from dledger_py.broker.message_states.counter import Count, MessageCounter
from dledger_py.broker.retention.sizes import stored_messages
from dledger_py.broker.state import names
from dledger_py.broker.state.readers import is_lite_parent
from dledger_py.broker.store.queue_scans import read_properties
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.message_states import StateCounts
from dledger_py.remoting.commands.offset_ranges import joined, outside
from dledger_py.remoting.commands.unfinished_work import GetUnfinishedWork, UnfinishedWork
from dledger_py.remoting.router import Refused, RequestContext, Response, handles
from dledger_py.remoting.wire import properties as props

COUNTING_S: Final = 2.0
"""How long a request may take. A follower waits three seconds for the leader's response."""

HALF_MESSAGES_PER_READ: Final = 256  # Reading them takes about 3 ms.


@define(eq=False)
class UnfinishedWorkHandler:
    """Responds from this member's state (code 59238)."""

    broker: BrokerContext
    counter: MessageCounter

    @handles(GetUnfinishedWork)
    async def count(self, request: GetUnfinishedWork, context: RequestContext) -> Response[None]:
        """Count the unfinished work. Neither the consumer group nor the topic has to exist."""
        deadline = trio.current_time() + COUNTING_S
        survey = _Survey(self.broker, await self.counter.start(READING_S), deadline)
        if request.consumer_group:
            work = await survey.of_group(request.consumer_group, request.topic, request.new_parent)
        elif request.topic:
            work = await survey.of_topic(request.topic)
        else:
            work = await survey.of_topics_without_rule()
        is_complete = survey.is_complete and survey.count.delayed.is_complete
        return Response(body=encode_body(evolve(work, is_complete=is_complete)))


@define(eq=False)
class _Survey:
    broker: BrokerContext
    count: Count
    deadline: float
    is_complete: bool = True

    async def of_group(
        self, group: str, topic: str | None, new_parent: str | None
    ) -> UnfinishedWork:
        if new_parent and not is_lite_parent(self.broker.state, new_parent):
            new_parent = None
        read = [name for name in current_topics(self.broker, group) if topic in (None, name)]
        sources = [name for name in read if not names.is_retry_topic(name) and name != new_parent]
        return UnfinishedWork(
            by_group=await self._by_group([group], [topic] if topic else None, new_parent),
            scheduled=sum(map(self._scheduled, sources)),
        )

    async def of_topic(self, topic: str) -> UnfinishedWork:
        if names.is_retry_topic(topic):  # The states count retries for their original topics.
            retries = StateCounts(retrying=self._retries_in(topic))
            return UnfinishedWork(by_group={names.group_of_retry_topic(topic): retries})
        broadcasts = self._broadcasts(topic)
        readers = (
            group for group in current_readers(self.broker, topic) if group not in broadcasts
        )
        by_group = await self._by_group(readers, [topic])
        by_group |= {group: StateCounts(ready=lag) for group, lag in broadcasts.items() if lag}
        return UnfinishedWork(
            by_group=by_group,
            unread=self._unread(topic),
            scheduled=self._scheduled(topic),
            transactions=await self._transactions(topic),
            dead_letters=self._dead_letters(topic),
        )

    async def of_topics_without_rule(self) -> UnfinishedWork:
        """Count what only `keep_unfinished` keeps. Pending messages are kept in any case."""
        state, totals = self.broker.state, Counter[str]()
        topics = set(state.queues.by_topic).difference(state.retention_rules())
        for topic in topics:
            totals.update(unread=self._unread(topic), dead_letters=self._dead_letters(topic))
            await self.count.yielder.step(10)
        return UnfinishedWork(
            by_group=await self._by_group(current_groups(self.broker), topics),
            unread=totals["unread"],
            dead_letters=totals["dead_letters"],
        )

    async def _by_group(
        self, groups: Iterable[str], topics: Collection[str] | None, new_parent: str | None = None
    ) -> dict[str, StateCounts]:
        """Count each group's messages in these topics, or in all of its topics."""
        by_group = {}
        for group in groups:
            if self._is_out_of_time():
                break
            counts = await self.count.of_group(group)
            self.is_complete &= counts.is_complete
            rows = (
                evolve(row, ready=0) if row.topic == new_parent else row
                for row in counts.topics
                if topics is None or row.topic in topics
            )
            total = evolve(StateCounts.sum_of(rows), scheduled=0, dead=0, oldest_ready_ms=None)
            if total != StateCounts():
                by_group[group] = total
        return by_group

    def _broadcasts(self, topic: str) -> dict[str, int]:
        """Return how many messages each broadcasting group has yet to pull.

        A reset gives such a group offsets that nothing moves. Other broker groups copy them as a
        subscription without a time, so only one with a time shows that there are clustering
        consumers.
        """
        broker, lags = self.broker, {}
        furthest_pulled = broker.client_table.furthest_pulled
        for group in broker.client_table.consumer_groups_of(topic):
            online = broadcasters(broker, group, topic)
            subscriber = broker.state.subscribers.by_pair.get((group, topic))
            is_shared = subscriber is not None and subscriber.since_ms > 0
            if online is not None and not is_shared and not names.is_system_group(group):
                starts = {
                    queue_id: offset
                    for queue_id in broker.state.queues.ends(topic)
                    if (offset := furthest_pulled(group, topic, queue_id)) is not None
                }
                lags[group] = self._stored_from(topic, starts)
        return lags

    def _scheduled(self, topic: str) -> int:
        return self.count.delayed.of(topic).total()

    def _retries_in(self, topic: str) -> int:
        state, group = self.broker.state, names.group_of_retry_topic(topic)
        starts = {
            queue_id: state.offsets.get(group, topic, queue_id) or 0
            for queue_id in state.queues.queue_ids(topic)
        }
        return self._stored_from(topic, starts) + self._scheduled(topic)

    def _unread(self, topic: str) -> int:
        return self._stored_from(topic, awaited_offsets(self.broker, topic) or {})

    def _stored_from(self, topic: str, starts: dict[int, int]) -> int:
        ends = self.broker.state.queues.ends(topic)
        return sum(
            stored_messages(self.broker, topic, queue_id, (start, ends[queue_id]))
            for queue_id, start in starts.items()
            if start < ends.get(queue_id, 0)
        )

    def _dead_letters(self, topic: str) -> int:
        state = self.broker.state
        ends = state.queues.ends(topic) if names.waits_for_operator(topic) else {}
        return sum(
            stored_messages(self.broker, topic, queue_id, part)
            for queue_id, end in ends.items()
            for part in outside(state.dead_letter_marks.get(topic, queue_id).handled, (0, end))
        )

    async def _transactions(self, topic: str) -> int:
        """Read the pending half messages, because only their records name their topics."""
        broker, count = self.broker, 0
        pending = joined((offset, offset + 1) for offset in broker.state.transactions.offsets())
        for offset, end in pending:
            while offset < end and not self._is_out_of_time():
                try:
                    wanted = min(end - offset, HALF_MESSAGES_PER_READ)
                    units = broker.queues.range(names.HALF_TOPIC, 0, offset, wanted)
                    messages = await read_properties(broker, units) if units else []
                except MessagesTrimmed, Refused:
                    messages = []
                if not messages:
                    self.is_complete = False
                    break
                for number, message in enumerate(messages):
                    is_current = not broker.state.deletions.deleted_after(
                        topic, units.location(number)[0]
                    )
                    count += is_current and message.get(props.REAL_TOPIC) == topic
                offset = units.offsets[len(messages) - 1] + 1
                await trio.lowlevel.checkpoint()
        return count

    def _is_out_of_time(self) -> bool:
        if is_late := trio.current_time() > self.deadline:
            self.is_complete = False
        return is_late
