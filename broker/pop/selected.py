"""The query for one queue of a pop, and its possible results."""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import takewhile
from math import inf
from typing import Final, NamedTuple, Protocol

from attrs import define, field, frozen

from dledger_py.broker.consume.reserved_messages import Reserved
from dledger_py.broker.consume_checks import MessageFilter
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.pop.other_tags import OtherTags
from dledger_py.broker.state.lease_requests import (
    FairLeaseRequest,
    LeaseRequest,
    Run,
    offsets_to_runs,
    runs_to_offsets,
)
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.store.message_reader import FetchedRecords, MessageReader
from dledger_py.broker.store.units import Units
from dledger_py.remoting.commands.lite import QUEUE_NAME_PREFIX
from dledger_py.remoting.commands.pop import Origin

NO_OFFSETS: Final = range(0)

RECHECK_MS: Final = 200
"""How long to wait before rechecking a queue that has proposals in flight."""

UNAVAILABLE_MS: Final = 1_000
"""How long to wait before rechecking a queue whose archived messages could not be read."""

_NO_BYTE_LIMIT: Final = 1 << 62  # The limits were applied when the messages were selected.


class QueueIndex(Protocol):
    """Finds the messages of queues. Ordinary topics and lite topics have separate indexes."""

    def min_offset(self, topic: str, queue_id: int) -> int: ...
    def next_offset(self, topic: str, queue_id: int) -> int: ...
    def range(self, topic: str, queue_id: int, offset: int, limit: int) -> Units: ...


class QueueQuery(NamedTuple):
    """The parameters of a pop's search in one queue."""

    group_queue: GroupQueue
    origin: Origin
    message_filter: MessageFilter
    init_mode: int
    ordered: bool = False
    attempt_id: str = ""
    keyed: bool = False
    """Whether the pop keeps order per message group."""
    one_key: bool = False
    """Whether a keyed pop must return the messages of a single message group."""
    reader: MessageReader | None = None
    """A reader that has already loaded the records, if they were not cached."""
    has_suspects: bool = False
    """Whether this is the retry queue of the suspects."""
    deaths_max: float = inf
    """The consumer has no room for a suspect that has seen more deaths than this."""
    other_tags: OtherTags | None = None
    retry_tags: OtherTags | None = None
    """Replaces `other_tags` in a retry queue if the consumer cannot return such messages."""
    reserved: Reserved | None = None
    """The messages at which the pop must wait. `message_filter` does not reject them."""
    left_offsets: frozenset[int] = frozenset()
    """The reserved messages that a keyed pop has found among the admitted ones."""
    fair: bool = False
    """Whether an unordered pop serves the message groups in turn."""
    expects_message: bool = False
    """Whether a message is about to be stored, which the pop may lease (see `early_leases`)."""


class Span(NamedTuple):
    """The index entries for consecutive messages, some of which were selected."""

    units: Units
    chosen: Sequence[int]
    """The indexes of the selected units."""

    @property
    def size(self) -> int:
        """The total size of the selected records."""
        return sum(unit_sizes(self.units, self.chosen))


@define(kw_only=True, eq=False)
class SelectedMessages:
    """The messages selected from one queue, with their locations in the log.

    An instance is never modified. The class is not frozen, because every pop creates one.
    """

    group_queue: GroupQueue
    origin: Origin
    lease_request: LeaseRequest
    spans: Sequence[Span] = ()
    count: int = 0
    size: int = 0
    fetched: FetchedRecords | None = None
    """The records, if the filter had to read them."""
    follows_failure: bool = False
    """Whether these are ordered messages that were popped before but not acknowledged."""
    is_suspect: bool = False
    """Whether this is a single message that may have killed its consumers (see `suspects`)."""
    deaths: int = 0
    """The deaths of a suspect's consumers. An unordered suspect's record must be read first."""
    keys: frozenset[int] = frozenset()
    """The keys of the messages that a keyed pop leases or admits."""
    served: Sequence[int] = ()
    """The key of each message that a keyed or fair pop leases, in the order of their turns."""
    are_missing: bool = False
    """Whether the lease request is for messages in flight that have been deleted, for example by
    compaction. The broker acknowledges them itself, because they would block the later messages.
    """
    is_early: bool = False
    """Whether this is a message that is not stored yet, so that it has no location and no size."""

    @property
    def is_fair(self) -> bool:
        """Whether this is an unordered lease of admitted messages."""
        return isinstance(self.lease_request, FairLeaseRequest)

    @property
    def is_archived(self) -> bool:
        """Whether any of the records are in the archive."""
        return bool(self.spans) and self.spans[0].units.chunks is not None

    def read(self, reader: MessageReader, *, nowait: bool) -> bytes:
        """Return the encoded records. See `MessageReader.read` for blocking and exceptions."""
        if self.fetched is not None:
            return bytes(self.fetched.body)
        return read_spans(reader, self.spans, nowait=nowait)

    @property
    def offsets(self) -> Sequence[int]:
        """The queue offsets of the selected messages."""
        return runs_to_offsets(self.lease_request.runs)


@frozen
class QueueBlocked:
    """Indicates that an ordered queue cannot be popped because it has messages in flight."""

    until_ms: int


class InFlightLimitReached(Exception):
    """Raised when no more messages can be popped because too many are in flight."""


@define(eq=False)
class Cursor:
    """The expected progress of a consumer group in a queue."""

    next_offset: int
    """The group's predicted next offset. It is valid only while proposals are in flight."""
    proposed: list[SelectedMessages] = field(factory=list)
    """The lease requests that are in flight, oldest first."""
    unmatched: range = NO_OFFSETS
    """No message with one of these offsets matches `message_filter`."""
    message_filter: MessageFilter = None

    def scan_start(self, offset: int, message_filter: MessageFilter) -> int:
        """Return where a scan from `offset` continues. After a reset, it has to start again."""
        is_scanned = offset in self.unmatched and message_filter == self.message_filter
        return self.unmatched.stop if is_scanned else offset


def skip_to(query: QueueQuery, first: int, next_offset: int) -> SelectedMessages:
    """Return a selection that leases nothing, and only moves the group to `next_offset`."""
    _group, topic, queue_id = query.group_queue
    lease_request = LeaseRequest(
        topic=topic, queue_id=queue_id, first_offset=first, next_offset=next_offset, runs=()
    )
    return SelectedMessages(
        group_queue=query.group_queue, origin=query.origin, lease_request=lease_request
    )


def next_message(query: QueueQuery, end: int) -> SelectedMessages:
    """Return a selection of the next message to be stored in a queue that ends at `end`."""
    _group, topic, queue_id = query.group_queue
    lease_request = LeaseRequest(
        topic=topic, queue_id=queue_id, first_offset=end, next_offset=end + 1, runs=((end, 1),)
    )
    return SelectedMessages(
        group_queue=query.group_queue,
        origin=query.origin,
        lease_request=lease_request,
        count=1,
        is_early=True,
    )


def located(index: QueueIndex, part: SelectedMessages) -> SelectedMessages:
    """Look up the message of an early lease that has been applied. Its offset may be in a gap."""
    spans = spans_of(index, part.group_queue, part.lease_request.runs)
    return SelectedMessages(
        group_queue=part.group_queue,
        origin=part.origin,
        lease_request=part.lease_request,
        spans=spans,
        count=len(spans),
        size=sum(span.size for span in spans),
        are_missing=not spans,
    )


def unit_sizes(units: Units, indexes: Sequence[int]) -> Sequence[int]:
    """Return the sizes of the records that the units at these indexes refer to."""
    return pick(units.sizes(), indexes)


def pick(numbers: Sequence[int], indexes: Sequence[int]) -> Sequence[int]:
    """Return the numbers at these indexes, which are usually a range."""
    if type(indexes) is range:
        return numbers[indexes.start : indexes.stop : indexes.step]
    return [*map(numbers.__getitem__, indexes)]


def index_of(broker: BrokerContext, topic: str) -> QueueIndex:
    """Return the index that has the queues of a topic or a lite topic."""
    return broker.lite_index if topic.startswith(QUEUE_NAME_PREFIX) else broker.queues


def spans_of(index: QueueIndex, group_queue: GroupQueue, runs: Sequence[Run]) -> list[Span]:
    """Look up runs of offsets that may be far apart. Offsets without a message are omitted."""
    _group, topic, queue_id = group_queue
    spans = []
    for first, count in runs:
        offset, end = first, first + count
        while offset < end:  # A run may continue in another chunk, or in the log.
            units = index.range(topic, queue_id, offset, end - offset)
            if found := bisect_left(units.offsets, end):
                spans.append(Span(units, range(found)))
            offset = max(units.next_offset, offset + 1)
    return spans


def read_spans(reader: MessageReader, spans: Sequence[Span], *, nowait: bool) -> bytes:
    """Return the selected records. See `MessageReader.read` for blocking and exceptions."""
    return b"".join(
        reader.read(
            span.units,
            span.chosen,
            messages_max=len(span.chosen),
            bytes_max=_NO_BYTE_LIMIT,
            nowait=nowait,
        ).body
        for span in spans
    )


def leading_offsets(
    index: QueueIndex, group_queue: GroupQueue, offsets: Sequence[int], bytes_max: int
) -> tuple[Sequence[int], bool]:
    """Return the leading offsets to lease, and whether their messages are missing.

    If the first message exists, the result ends before the first message that is missing or does
    not fit in `bytes_max`. The first message always fits.
    """
    sizes: dict[int, int] = {}
    for span in spans_of(index, group_queue, offsets_to_runs(sorted(offsets))):
        sizes.update(zip(span.units.offsets, unit_sizes(span.units, span.chosen), strict=False))
    if missing := list(takewhile(lambda offset: offset not in sizes, offsets)):
        return missing, True
    total = 0
    for count, offset in enumerate(offsets):
        total += sizes.get(offset, 0)
        if offset not in sizes or (count and total > bytes_max):
            return offsets[:count], False
    return offsets, False
