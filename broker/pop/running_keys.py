"""Keeps the retry queues of an ordered consumer group from running a key twice at the same time.

The replicated state orders each queue separately. However, a resent dead letter or an older retry
is in a retry queue, while the other messages of its message group are in the topic. An ordered pop
therefore leaves a message for later if its key is *running* in one of these related queues, which
means that a consumer has it or that a lease request for it is in flight.

Only the leader needs this check, because it proposes every lease. Messages without a message group
never wait for another queue.
"""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Final

from attrs import define

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable, MessagesTrimmed
from dledger_py.broker.pop.key_scan import key_of
from dledger_py.broker.pop.selected import SelectedMessages, read_spans, spans_of
from dledger_py.broker.state import names
from dledger_py.broker.state.lease_requests import offsets_to_runs
from dledger_py.broker.state.ordered_pops import OrderedMessage, OrderedQueue
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import decode_records

NO_GROUP: Final = key_of({})

Proposals = Mapping[tuple[str, str], Sequence[SelectedMessages]]
"""The lease requests in flight, by consumer group and topic."""


def keys_of(records: bytes) -> list[int]:
    """Return the key of each encoded record."""
    return [key_of(props.decode(record.properties)) for record in decode_records(records)]


def running_keys(
    broker: BrokerContext, group_queue: GroupQueue, proposals: Proposals
) -> RunningKeys | None:
    """Return the keys that run in the queues related to this one, or None if those are idle."""
    group, topic, _queue_id = group_queue
    original = names.popped_topic(group, topic)
    retry_topics = names.pop_retry_topic_names(group, original)
    topics = [name for name in retry_topics if name in broker.state.topics]
    if topic != original:
        topics.append(original)
    orders = {
        other: queue.order
        for name in topics
        for other, queue in broker.state.pops.of_topic(name)
        if other[0] == group and other != group_queue and queue.order.held
    }
    parts = [
        part
        for name in topics
        for part in proposals.get((group, name), ())
        if part.count and part.group_queue != group_queue
    ]
    return RunningKeys(broker, orders, parts) if orders or parts else None


@define(eq=False, slots=False)
class RunningKeys:
    """The keys that are running in some queues. Do not keep an instance across an await."""

    broker: BrokerContext
    orders: Mapping[GroupQueue, OrderedQueue]
    proposed: Sequence[SelectedMessages]

    def __contains__(self, key: int) -> bool:
        if key == NO_GROUP:
            return False
        sequences = (order.by_key[key] for order in self.orders.values() if key in order.by_key)
        return (
            any(self._is_running(message) for found in sequences for message in found.popped())
            or any(key in part.keys for part in self.proposed)
            or self._unrecorded_keys is None
            or key in self._unrecorded_keys
        )

    def _is_running(self, message: OrderedMessage) -> bool:
        return not message.is_returned and message.until_ms > self.broker.now_ms()

    @cached_property
    def _unrecorded_keys(self) -> set[int] | None:
        """Read the keys that run in order per queue. Return None if that would block."""
        spans = [span for part in self.proposed if not part.keys for span in part.spans]
        try:
            for group_queue, order in self.orders.items():
                if not order.by_key:
                    held = order.held.items()
                    offsets = (offset for offset, message in held if self._is_running(message))
                    spans += spans_of(self.broker.queues, group_queue, offsets_to_runs(offsets))
            return set(keys_of(read_spans(self.broker.reader, spans, nowait=True)))
        except BlockingIOError, ArchiveUnavailable, MessagesTrimmed:
            return None
