"""Unblocks a queue in which a message from another kind of pop waits for its retry.

See also: `state.mode_changes` lists the cases.
"""

from collections.abc import Sequence

from attrs import asdict, evolve

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.pop.running_keys import NO_GROUP, keys_of
from dledger_py.broker.pop.selected import (
    QueueIndex,
    QueueQuery,
    SelectedMessages,
    skip_to,
    spans_of,
)
from dledger_py.broker.state.lease_requests import DeferringLeaseRequest, offsets_to_runs
from dledger_py.broker.state.mode_changes import waiting_sequences
from dledger_py.broker.state.pops import PopQueue


def needs_handover(broker: BrokerContext, query: QueueQuery, queue: PopQueue) -> bool:
    """Check whether an ordered message blocks this pop, although the pop need not wait for it."""
    is_other_kind = not query.ordered or (query.keyed and not queue.order.allows_keyed_pops)
    return is_other_kind and bool(waiting_sequences(queue.order, broker.now_ms()))


def needs_early_move(broker: BrokerContext, query: QueueQuery, queue: PopQueue) -> bool:
    """Check whether returned checkpoints block an ordered pop, or the refill of a deferred key."""
    is_blocked = query.ordered or bool(queue.order.deferred)
    return is_blocked and any(queue.returned(broker.state.feature_level))


def handover(index: QueueIndex, query: QueueQuery, queue: PopQueue) -> SelectedMessages:
    """Return the lease request that hands over the queue. A keyed pop must apply `with_keys`."""
    offset = queue.order.first_offset(queue.next_offset)
    runs = offsets_to_runs(queue.order.held) if query.keyed else ()
    return evolve(skip_to(query, offset, offset), spans=spans_of(index, query.group_queue, runs))


def with_keys(part: SelectedMessages, offsets: Sequence[int], records: bytes) -> SelectedMessages:
    """Add the keys of these offsets to a handover. `records` are those that still exist."""
    stored = (span.units.offsets[index] for span in part.spans for index in span.chosen)
    keys = dict(zip(stored, keys_of(records), strict=True))
    keyed_request = DeferringLeaseRequest(
        **asdict(part.lease_request, recurse=False),
        admitted=tuple((offset, keys.get(offset, NO_GROUP)) for offset in offsets),
    )
    return evolve(part, lease_request=keyed_request, spans=(), fetched=None)
