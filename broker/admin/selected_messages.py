"""Counts the messages in ranges of offsets that a consumer group's filters select.

Invariant: A message that cannot be read before the deadline counts as selected.
"""

from collections import Counter
from collections.abc import Set
from contextlib import suppress
from typing import Final

import trio
from attrs import define, field

from dledger_py.broker.clients.client_table import ConsumerGroup
from dledger_py.broker.clients.filter_terms import ALL, is_tag
from dledger_py.broker.consume.reserved_messages import filter_of_terms
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import MessagesTrimmed
from dledger_py.broker.formats import UNIT_TAGS_CODE
from dledger_py.broker.message_states.queue_work import QueueWork
from dledger_py.broker.message_states.summaries import BLOCK_MESSAGES_MAX, Properties
from dledger_py.broker.pop.key_scan import key_of
from dledger_py.broker.retention.sizes import stored_messages
from dledger_py.broker.state import names
from dledger_py.broker.store.queue_scans import read_properties
from dledger_py.broker.store.units import Units
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.gaps import Range
from dledger_py.remoting.commands.offset_ranges import Ranges, joined
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.message import tags_code

UNITS_PER_STEP: Final = 16_384  # Counting their tags takes about 3 ms.


def broadcasters(broker: BrokerContext, group: str, topic: str) -> ConsumerGroup | None:
    """Return a connected group that subscribes to a topic, if all its consumers broadcast."""
    online = broker.client_table.consumer_group(group)
    if online is None or online.consumer_subscriptions.clustering():
        return None
    return online if topic in online.subscriptions else None


def group_terms(broker: BrokerContext, group: str, topic: str) -> Set[str]:
    """Return the terms of the filters that select a group's messages, or none if unknown."""
    if names.is_retry_topic(topic):
        return {ALL}
    if (online := broadcasters(broker, group, topic)) is not None:
        consumers = online.consumer_subscriptions.distinct
        return {term for consumer in consumers for term in consumer.terms(topic)}
    online = broker.client_table.consumer_group(group)
    if online is not None and online.consumer_subscriptions.has_suspicious_filter:
        return {ALL}  # The group waits at the messages that the filter was meant to select.
    return broker.tags_in_force.terms(group, topic)


@define(eq=False)
class SelectedMessages:
    """Reads the queues of one topic for one count. Without terms, every message is selected."""

    broker: BrokerContext
    topic: str
    terms: Set[str]
    deadline: float
    is_exact: bool = field(default=True, init=False)
    _yielder: Yielder = field(factory=Yielder, init=False)

    async def count(self, queue_id: int, ranges: Ranges) -> int:
        """Count the stored messages in these ranges that a term selects."""
        total, is_filtered = 0, self.terms and ALL not in self.terms
        for first, end in ranges:
            if is_filtered:
                count, first = await self._read_selected(queue_id, (first, end))
                total += count
            unread = stored_messages(self.broker, self.topic, queue_id, (first, end))
            self.is_exact &= not (is_filtered and unread)
            total += unread
            await self._yielder.step()
        return total

    async def deferred(self, queue_id: int, work: QueueWork) -> tuple[Ranges, Ranges]:
        """Return the deferred messages of a queue, and the range that could not be read."""
        found, end = list[Range](), work.next_offset
        offset = min([end, *work.deferred.values()])
        with trio.move_on_at(self.deadline), suppress(MessagesTrimmed, Refused):
            while offset < end:
                units, messages, offset = await self._read(queue_id, (offset, end))
                found += joined(
                    (number, number + 1)
                    for number, message in zip(units.offsets, messages, strict=False)
                    if number >= work.deferred.get(key_of(message), end)
                )
        self.is_exact &= offset >= end
        return joined(found), joined([(offset, end)])

    async def _read_selected(self, queue_id: int, offsets: Range) -> tuple[int, int]:
        """Return the number of selected messages, and the offset up to which they were read."""
        (offset, end), count = offsets, 0
        by_tag = all(map(is_tag, self.terms))  # The consume queue has the hash of each tag.
        codes, wanted = {*map(tags_code, self.terms)}, filter_of_terms(self.terms)
        with trio.move_on_at(self.deadline), suppress(MessagesTrimmed, Refused):
            while offset < end:
                if by_tag:
                    units = await self._units(queue_id, (offset, end), UNITS_PER_STEP)
                    found = Counter(UNIT_TAGS_CODE.iter_unpack(units.data))
                    count += sum(found[code,] for code in codes)
                    offset = units.next_offset if units.next_offset > offset else end
                else:
                    _units, messages, offset = await self._read(queue_id, (offset, end))
                    count += sum(map(wanted.matches, messages))
        return count, min(offset, end)

    async def _read(self, queue_id: int, offsets: Range) -> tuple[Units, list[Properties], int]:
        """Read the first messages of a range, and also return the offset at which to continue."""
        units = await self._units(queue_id, offsets, BLOCK_MESSAGES_MAX)
        messages = await read_properties(self.broker, units) if units else []
        offset = units.offsets[len(messages)] if len(messages) < len(units) else units.next_offset
        return units, messages, offset if offset > offsets[0] else offsets[1]

    async def _units(self, queue_id: int, offsets: Range, limit: int) -> Units:
        await trio.lowlevel.checkpoint()
        queues, (first, end) = self.broker.queues, offsets
        first = min(max(first, queues.min_offset(self.topic, queue_id)), end)
        return queues.range(self.topic, queue_id, first, min(limit, end - first + 1)).before(end)
