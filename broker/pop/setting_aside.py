"""Sets aside the messages with other consumers' tags, so that an unordered pop can pass them.

They move to the retry topic, like released messages, and wait there for their consumers. They are
set aside again only if a pop must reach a later retry. If the broker cannot set messages aside at
all, they reach the pop's consumer, which returns them. A consumer that cannot return them, such as
one of Apache's, waits instead.

See also: docs/decisions/worker-consumers.md.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from attrs import asdict, define, evolve, field

from dledger_py.broker.filters.sql import SqlFilter
from dledger_py.broker.pop.other_tags import WINDOW
from dledger_py.broker.pop.redelivery import BYTES_MAX
from dledger_py.broker.pop.selected import (
    RECHECK_MS,
    QueueBlocked,
    QueueQuery,
    SelectedMessages,
    Span,
    pick,
    skip_to,
)
from dledger_py.broker.pop.selection import OFFSET_SPREAD_MAX, PopSelection
from dledger_py.broker.state import pops
from dledger_py.broker.state.lease_requests import Aside, SortingLeaseRequest, offsets_to_runs
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.store.message_reader import matching_indexes
from dledger_py.broker.store.units import Units
from dledger_py.remoting.commands.pop import Origin
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record

DELAY_MS_MIN: Final = 1_000
DELAY_MS_MAX: Final = 10_000
"""A retry that is passed waits for as long as its consumers have been absent, within these limits.

It is therefore copied at most about 35 times before its tag expires.
"""

PASSED_MAX: Final = 1_024
PASSED_BYTES_MAX: Final = 4 * 1024 * 1024
"""How much of a connected consumer's backlog in a retry queue is set aside per `DELAY_MS_MIN`.

Its tag does not expire, so a slow consumer's backlog could otherwise be copied in a busy loop.
"""


def set_aside(
    selection: PopSelection, query: QueueQuery, part: SelectedMessages, limit: int, bytes_max: int
) -> SelectedMessages | QueueBlocked:
    """Select again from the first message of `part`, but without other consumers' messages."""
    others, codes, lease = query.other_tags, query.message_filter, part.lease_request
    assert others is not None
    broker = selection.broker
    queue = broker.state.pops.get(query.group_queue) or pops.PopQueue(0)
    if isinstance(codes, SqlFilter) or part.is_suspect or not _is_possible(broker.state, queue):
        return part
    if queue.in_flight > pops.IN_FLIGHT_MAX // 2:
        selection.redelivery.current.move_early(query.group_queue)
    first = part.offsets[0]
    units = broker.queues.range(lease.topic, lease.queue_id, first, WINDOW)
    units = units.before(first + OFFSET_SPREAD_MAX)
    passing = _Passing(selection, query, queue)
    chosen: list[int] = []
    by_delay = defaultdict[int, list[int]](list)
    sizes, size, next_offset = units.sizes(), 0, first
    for index in matching_indexes(units, codes):
        if (absence_ms := others.absence_ms(units, index)) is not None:
            if (
                delay_ms := passing.delay_ms(units.offsets[index], sizes[index], absence_ms)
            ) is None:
                break
            by_delay[delay_ms].append(index)
        elif not limit or (chosen and size + sizes[index] > bytes_max):
            break
        else:
            chosen.append(index)
            size += sizes[index]
        next_offset = units.offsets[index] + 1
        if chosen and len(chosen) == limit:
            break
    if not chosen and not by_delay:
        return QueueBlocked(broker.now_ms() + RECHECK_MS)
    runs = offsets_to_runs(pick(units.offsets, chosen))
    lease = evolve(lease, next_offset=next_offset, runs=runs)
    if by_delay:
        aside = tuple(_checkpoints(units, by_delay))
        lease = SortingLeaseRequest(**asdict(lease, recurse=False), aside=aside)
    spans = (Span(units, chosen),) if chosen else ()
    return evolve(part, lease_request=lease, spans=spans, count=len(chosen), size=size)


def pass_leading(
    selection: PopSelection, query: QueueQuery, part: SelectedMessages, are_needed: Sequence[bool]
) -> SelectedMessages | QueueBlocked:
    """Pass the unwanted messages at the start of `part`, and lease none.

    They are set aside again if their tag is in force, and are skipped if no consumer needs them.
    """
    tags, (span,) = query.retry_tags, part.spans
    assert tags is not None
    next_offset = None
    for index, is_needed in zip(span.chosen, are_needed, strict=True):
        if is_needed or tags.absence_ms(span.units, index) is not None:
            break
        next_offset = span.units.offsets[index] + 1
    if next_offset is not None:
        return skip_to(query, part.lease_request.first_offset, next_offset)
    passed = set_aside(selection, query._replace(other_tags=tags), part, limit=0, bytes_max=0)
    return QueueBlocked(selection.broker.now_ms() + RECHECK_MS) if passed is part else passed


def was_tried(record: Record) -> bool:
    """Check whether a message in a retry topic has failed, was interrupted or was resent."""
    marks = (props.CONSUMER_DEATHS, props.RESEND_KEYS)
    return record.reconsume_times > 0 or any(record.property(name) is not None for name in marks)


def _is_possible(state: Tables, queue: pops.PopQueue) -> bool:
    """Check whether the broker can keep other consumers' messages from an unordered pop."""
    return not queue.order.is_active and state.pops.count < pops.CHECKPOINTS_MAX // 2


@define(eq=False)
class _Passing:
    """Decides how far one selection may pass other consumers' messages."""

    _selection: PopSelection
    _query: QueueQuery
    _queue: pops.PopQueue
    _own_offset: int = field(default=-1, init=False)
    _passed: int | None = field(default=None, init=False)

    def delay_ms(self, offset: int, size: int, absence_ms: int) -> int | None:
        """Return how long to set a message aside, or None if the selection must stop before it."""
        if self._queue.in_flight + 2 * WINDOW >= pops.IN_FLIGHT_MAX:
            return None
        if self._query.origin is Origin.TOPIC:
            return DELAY_MS_MIN
        if not self._precedes_own(offset) or not (absence_ms or self._count_passed(size)):
            return None
        return min(max(absence_ms, DELAY_MS_MIN), DELAY_MS_MAX)

    def _precedes_own(self, offset: int) -> bool:
        if self._own_offset <= offset:
            selection, query = self._selection, self._query
            assert query.other_tags is not None
            self._own_offset = selection.own_messages.last_known(
                selection.broker.queues, query.group_queue, query.other_tags, offset
            )
        return offset < self._own_offset

    def _count_passed(self, size: int) -> bool:
        """Count a connected consumer's message, and check whether it is within the limits."""
        if self._passed is None:
            soon = self._queue.due(self._selection.broker.now_ms() + DELAY_MS_MIN)
            self._passed = sum(item.pending.bit_count() for _id, item in soon if item.released)
        passed, self._passed = self._passed, self._passed + 1
        return passed < PASSED_MAX and passed * size < PASSED_BYTES_MAX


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
