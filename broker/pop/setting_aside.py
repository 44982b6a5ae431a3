"""Sets aside the messages with other consumers' tags, so that an unordered pop can pass them.

They return through the retry topic, like released messages. Whatever is not set aside reaches the
pop's consumer, which returns it.

See also: docs/decisions/worker-consumers.md.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from attrs import evolve

from dledger_py.broker.filters.sql import SqlFilter
from dledger_py.broker.pop.other_tags import WINDOW
from dledger_py.broker.pop.redelivery import BYTES_MAX
from dledger_py.broker.pop.selected import QueueQuery, SelectedMessages, Span, pick
from dledger_py.broker.pop.selection import OFFSET_SPREAD_MAX, PopSelection
from dledger_py.broker.state import pops
from dledger_py.broker.state.feature_level import GROUP_TAGS
from dledger_py.broker.state.lease_requests import Aside, SortingLeaseRequest, offsets_to_runs
from dledger_py.broker.store.message_reader import matching_indexes
from dledger_py.broker.store.units import Units
from dledger_py.remoting.commands.pop import Origin

DELAY_MS_MIN: Final = 1_000
DELAY_MS_MAX: Final = 60_000
"""A message waits for as long as its consumers have been absent, within these limits.

It is therefore copied about a dozen times before its tag expires.
"""


def set_aside(
    selection: PopSelection, query: QueueQuery, part: SelectedMessages, limit: int, bytes_max: int
) -> SelectedMessages:
    """Select again from the first message of `part`, but set other consumers' messages aside."""
    others, codes, lease = query.other_tags, query.message_filter, part.lease_request
    assert others is not None
    if isinstance(codes, SqlFilter) or part.is_suspect or not _make_room(selection, query):
        return part
    first = part.offsets[0]
    units = selection.broker.queues.range(lease.topic, lease.queue_id, first, WINDOW)
    units = units.before(first + OFFSET_SPREAD_MAX)
    chosen: list[int] = []
    by_delay = defaultdict[int, list[int]](list)
    sizes, size, next_offset = units.sizes(), 0, first
    for index in matching_indexes(units, codes):
        absence_ms = others.absence_ms(units, index)
        # A connected subscriber gets its turn at a retry only if this consumer returns it.
        if absence_ms is not None and (absence_ms or query.origin is Origin.TOPIC):
            by_delay[min(max(absence_ms, DELAY_MS_MIN), DELAY_MS_MAX)].append(index)
        elif chosen and size + sizes[index] > bytes_max:
            break
        else:
            chosen.append(index)
            size += sizes[index]
        next_offset = units.offsets[index] + 1
        if len(chosen) == limit:
            break
    if not by_delay:
        return part
    sorting = SortingLeaseRequest(
        topic=lease.topic,
        queue_id=lease.queue_id,
        first_offset=lease.first_offset,
        next_offset=next_offset,
        runs=offsets_to_runs(pick(units.offsets, chosen)),
        aside=tuple(_checkpoints(units, by_delay)),
    )
    spans = (Span(units, chosen),) if chosen else ()
    return evolve(part, lease_request=sorting, spans=spans, count=len(chosen), size=size)


def _make_room(selection: PopSelection, query: QueueQuery) -> bool:
    """Move a large backlog to the timer wheel, and check whether more can be set aside."""
    state = selection.broker.state
    queue = state.pops.get(query.group_queue) or pops.PopQueue(0)
    if not state.feature_level.has(GROUP_TAGS) or queue.order.is_active:
        return False
    if queue.in_flight > pops.IN_FLIGHT_MAX // 2:
        selection.redelivery.move_early(query.group_queue)
    return (
        queue.in_flight + 2 * WINDOW < pops.IN_FLIGHT_MAX
        and state.pops.count < pops.CHECKPOINTS_MAX // 2
    )


def _checkpoints(units: Units, by_delay: Mapping[int, Sequence[int]]) -> Iterator[Aside]:
    """Divide the units at these indexes into parts that one log entry can redeliver."""
    sizes = units.sizes()
    for delay_ms, indexes in by_delay.items():
        offsets: list[int] = []
        size = 0
        for index in indexes:
            if offsets and (len(offsets) == pops.MESSAGES_MAX or size + sizes[index] > BYTES_MAX):
                yield Aside(delay_ms, tuple(offsets))
                offsets, size = [], 0
            offsets.append(units.offsets[index])
            size += sizes[index]
        yield Aside(delay_ms, tuple(offsets))
