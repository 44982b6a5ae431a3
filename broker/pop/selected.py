"""The query for one queue of a pop, and its possible results."""

from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

from attrs import define, field, frozen

from dledger_py.broker.consume_checks import MessageFilter
from dledger_py.broker.formats import UNIT, UNIT_LOCATION
from dledger_py.broker.state.pops import Claim, PopKey, Run, offsets_to_runs, runs_to_offsets
from dledger_py.broker.store.message_reader import FetchedRecords, MessageReader
from dledger_py.remoting.commands.pop import Origin

RECHECK_MS: Final = 200
"""How long to wait before rechecking a queue that has proposals in flight."""


class QueueIndex(Protocol):
    """Finds the messages of queues. Ordinary topics and lite topics have separate indexes."""

    def min_offset(self, topic: str, queue_id: int) -> int: ...
    def next_offset(self, topic: str, queue_id: int) -> int: ...
    def range(self, topic: str, queue_id: int, offset: int, limit: int) -> bytes: ...


class QueueQuery(NamedTuple):
    """The parameters of a pop's search in one queue."""

    key: PopKey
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


class Span(NamedTuple):
    """The index entries for consecutive offsets, some of which were selected."""

    first_offset: int
    units: bytes
    chosen: Sequence[int]
    """The indexes of the selected units."""

    @property
    def size(self) -> int:
        """The total size of the selected records."""
        return sum(unit_sizes(self.units, self.chosen))


@frozen(kw_only=True, eq=False)
class SelectedMessages:
    """The messages selected from one queue, with their locations in the log."""

    key: PopKey
    origin: Origin
    claim: Claim
    spans: Sequence[Span] = ()
    count: int = 0
    size: int = 0
    fetched: FetchedRecords | None = None
    """The records, if the filter had to read them."""
    follows_failure: bool = False
    """Whether these are ordered messages that were popped before but not acknowledged."""
    keys: frozenset[int] = frozenset()
    """The keys of the messages that a keyed pop claims or admits."""

    @property
    def offsets(self) -> Sequence[int]:
        """The queue offsets of the selected messages."""
        return runs_to_offsets(self.claim.runs)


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
    """The claims that are in flight, oldest first."""
    scanned_to: int = 0
    """No message before this offset matches `message_filter`."""
    message_filter: MessageFilter = None


def unit_sizes(units: bytes, indexes: Sequence[int]) -> list[int]:
    """Return the sizes of the records that the units at these indexes refer to."""
    unpack, step = UNIT_LOCATION.unpack_from, UNIT.size
    return [unpack(units, index * step)[1] for index in indexes]


def spans_of(index: QueueIndex, key: PopKey, runs: Sequence[Run]) -> list[Span]:
    """Look up runs of offsets that may be far apart."""
    _group, topic, queue_id = key
    return [
        Span(first, index.range(topic, queue_id, first, count), range(count))
        for first, count in runs
    ]


def count_within(index: QueueIndex, key: PopKey, offsets: Sequence[int], bytes_max: int) -> int:
    """Return how many of the leading offsets fit in `bytes_max`. The first one always fits."""
    sizes = {
        span.first_offset + number: size
        for span in spans_of(index, key, offsets_to_runs(sorted(offsets)))
        for number, size in enumerate(unit_sizes(span.units, span.chosen))
    }
    total = 0
    for count, offset in enumerate(offsets):
        total += sizes[offset]
        if count and total > bytes_max:
            return count
    return len(offsets)
