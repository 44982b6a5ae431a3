"""The deduplication cache, which maps the identities of recent messages to their log positions.

The leader fills the cache from the entries that it applies. A new leader first loads the tail of
the log (see `load`). The cache is derived entirely from the log, so it is neither replicated nor
persisted.

Invariants:

- The cache contains the newest `count` messages. It may exceed `count` by up to a third, plus the
  messages of one log entry or loading step. If two messages have the same identity, the cache keeps
  the newer message.
- Work is done per entry, not per message. The messages of an entry share one location, and
  eviction drops an entire table (the oldest of four). Each message uses about 60 bytes.

See also: `duplicate_lookup` decides whether a message is a duplicate. `deduplication_loader`
decides when the cache is enabled and loaded.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import Final

from attrs import define, field
from msgspec import Struct

from dledger_py import native
from dledger_py.broker.formats import UNIT_LOCATION
from dledger_py.broker.produce.message_identity import IdentityReader, scattered_identities
from dledger_py.broker.state import put_messages
from dledger_py.broker.state.effects import IndexMessages
from dledger_py.broker.state.put_messages import HEAD, MESSAGE, decode_put_messages
from dledger_py.broker.state.replies import MessageReply
from dledger_py.ledger.machine import Applied, Committed
from dledger_py.ledger.persistence.log_commands import Payload
from dledger_py.storage.formats import PAYLOAD_MAX_BYTES

_TABLE_COUNT: Final = 4  # Three tables hold `count` messages while the fourth fills.

_SLOT_COUNT: Final = 1 << 20
_SLOT_MASK: Final = _SLOT_COUNT - 1
_GENERATION_MAX: Final = 255  # A table's generation must fit in one byte.

_SIZE_BITS: Final = PAYLOAD_MAX_BYTES.bit_length()
_SIZE_MASK: Final = (1 << _SIZE_BITS) - 1

_STEP_ENTRIES: Final = 64  # log entries in the first loading step
_STEP_ENTRIES_MAX: Final = 4096
_STEP_BYTES: Final = 4 * 1024 * 1024  # the target size of a loading step
_STEP_BYTES_MAX: Final = 2 * _STEP_BYTES  # A larger step is retried with fewer entries.

_GAP_MAX_MS: Final = 5_000  # A longer gap between two entries may be a clock adjustment.

LOAD_ENTRIES_MAX: Final = 20_000
LOAD_BYTES_MAX: Final = 256 * 1024 * 1024
"""The limits on loading. A new leader serves no clients until loading is complete. Loading takes at
most a few tenths of a second if the entries are in the page cache. A busy broker group writes this
many entries in about ten seconds.
"""

PayloadLocation = tuple[int, int]
"""The log position and size of a command's payload, shared by all messages in the command."""


class _UnreadEntry(Struct):
    """An applied entry whose messages have not been added to the tables yet."""

    committed: Committed
    outcome: Applied
    identities: list[int] | None = None


class Failover(Struct, frozen=True, kw_only=True):
    """The part of the log that a leader took over from a predecessor that had failed."""

    confirmed_position: int
    """The predecessor had reported the entries before this position as committed, so it had also
    responded to their sends.
    """
    end_position: int


def _empty_tables() -> list[dict[int, int]]:
    return [{} for _ in range(_TABLE_COUNT)]


@define(eq=False)
class DeduplicationCache:
    """Maps message identities to the log entries that contain them.

    The cache is used on the event loop. A worker thread may call `load` on a separate instance.
    """

    count: int
    """The minimum number of recent messages to keep."""
    enabled: bool = field(default=False, init=False)
    """Whether applied entries are being added to the cache."""
    oldest_position: int = field(default=0, init=False)
    """Messages before this log position are too old to be used for deduplication."""
    reused: set[int] = field(factory=set, init=False)
    """The identities that are known to have been sent more than once."""
    failover: Failover | None = field(default=None, init=False)
    """What this leader took over, or None if its predecessor is not known to have failed."""
    is_taking_over: bool = field(default=False, init=False)
    """Whether the applied entries are another leader's, whose repeats were not looked up here."""
    _tables: list[dict[int, int]] = field(factory=_empty_tables, init=False)
    """The tables, newest first, which map identities to payload locations. Each location is packed
    into an integer, because the garbage collector skips dicts that contain only numbers. Scanning
    dicts of this size would cost more than all the other work in this class.
    """
    _slots: bytearray = field(factory=partial(bytearray, _SLOT_COUNT), init=False)
    """A filter that identifies most new messages with a single lookup. It is indexed by the low
    bits of an identity. Each slot records the generation of the table that last wrote to it.
    """
    _generation: int = field(default=_TABLE_COUNT, init=False)
    """The generation of the newest table. The other tables have the preceding generations."""
    _unread_entry: _UnreadEntry | None = field(default=None, init=False)
    _reader: IdentityReader = field(factory=IdentityReader, init=False)

    def __len__(self) -> int:
        """Return the number of cached messages."""
        return sum(map(len, self._tables))

    def __contains__(self, identity: int) -> bool:
        """Check whether the cache may contain this identity."""
        if self._unread_entry is not None:
            self.read_entry()
        newest, second, third, oldest = self._tables  # A loop would slow down the fast path.
        return self._slots[identity & _SLOT_MASK] > self._generation - _TABLE_COUNT and (
            identity in newest or identity in second or identity in third or identity in oldest
        )

    def filter(self) -> tuple[bytearray, int]:
        """Return the filter slots and a generation threshold, for use by the compiled code.

        An identity is new if the value in its slot does not exceed the threshold. The result is
        valid until the next entry is applied.
        """
        if self._unread_entry is not None:
            self.read_entry()
        return self._slots, self._generation - _TABLE_COUNT

    def find(self, identity: int) -> PayloadLocation | None:
        """Return the location of the newest entry that may contain a message with this identity."""
        self.read_entry()
        for table in self._tables:
            location = table.get(identity)
            if location is not None:
                position = location >> _SIZE_BITS
                return (
                    None if position < self.oldest_position else (position, location & _SIZE_MASK)
                )
        return None

    def mark_reused(self, identity: int) -> None:
        """Record that an identity has been sent again."""
        if len(self.reused) >= self.count:
            self.reused.clear()  # An identity that is still in use returns with its next send.
        self.reused.add(identity)

    def start(self) -> None:
        """Clear the cache, and start adding applied entries to it."""
        self.stop()
        self.enabled = True

    def stop(self) -> None:
        """Clear the cache, and stop adding entries to it."""
        self.enabled, self.oldest_position = False, 0
        self.reused, self.failover, self.is_taking_over = set(), None, False
        self._unread_entry = None
        self._tables = _empty_tables()
        self._slots, self._generation = bytearray(_SLOT_COUNT), _TABLE_COUNT

    def add_older(self, older_cache: DeduplicationCache) -> None:
        """Merge in a cache that contains only older messages.

        The other cache must not be used afterwards.
        """
        self.read_entry()
        self.reused |= older_cache.reused
        for table in reversed(self._tables):
            self.reused.update(filter(older_cache.__contains__, table))
            older_cache._add(table)
        self._tables = older_cache._tables
        self._slots, self._generation = older_cache._slots, older_cache._generation

    def applied(self, committed: Committed, outcome: Applied) -> None:
        """Record an applied entry.

        The entry's messages are read lazily. They are not read at all if the proposer supplies
        their identities first, by calling `completed`.
        """
        if self.enabled and committed.payload[0] == put_messages.TAG:
            if self._unread_entry is not None:
                self.read_entry()
            self._unread_entry = _UnreadEntry(committed, outcome)

    def completed(
        self,
        replies: Sequence[MessageReply],
        identities: Collection[int],
        others: Collection[int] = (),
    ) -> None:
        """Supply the identities of the messages in the entry that produced these replies.

        If every message has an identity, the entry does not need to be read.
        """
        entry = self._unread_entry
        if entry is None or entry.outcome.reply is not replies:
            return
        if len(replies) == len(identities) + len(others):
            entry.identities = [*identities, *others]

    def read_entry(self) -> None:
        """Add the messages of the most recently applied entry, if they have not been added yet."""
        entry, self._unread_entry = self._unread_entry, None
        if entry is None:
            return
        committed = entry.committed
        location = pack_location(committed.position, len(committed.payload))
        if entry.identities is not None:
            self._put_entry(entry.identities, location)
            return
        payload, position = bytes(committed.payload), committed.position
        for effect in entry.outcome.effects:
            if type(effect) is IndexMessages:
                records = list(UNIT_LOCATION.iter_unpack(effect.units))
                identities = self._reader.stored(effect.topic, records, payload, position)
                self._put_entry(identities, location)

    def identities_of(self, topic: str, records: Sequence[bytes]) -> list[int]:
        """Return the identities of records about to be stored in their destination topic."""
        return self._reader.for_new_records(topic, records)

    # --- loading -------------------------------------------------------------------------------

    def load(
        self,
        first_index: int,
        last_index: int,
        payloads: Callable[[int, int], Iterable[Payload]],
        age_max_ms: int,
    ) -> None:
        """Fill an empty cache from a range of log entries, newest first.

        Loading stops at `LOAD_ENTRIES_MAX`, `LOAD_BYTES_MAX`, `count` or `age_max_ms`, whichever is
        reached first. This method blocks, so call it in a worker thread.

        `payloads` returns the commands in a range of entries. If it raises `LookupError`, retention
        has removed those entries and loading stops. Any other exception propagates.

        An entry's age is the sum of the timestamp gaps between it and the newest entry. Leaders'
        clocks may differ, so each gap is capped to prevent a clock jump from making messages appear
        old.
        """
        assert not len(self), "only an empty cache can be loaded"
        step_results: list[dict[int, int]] = []
        occurrences = Counter[int]()
        count = size = age_ms = 0
        next_ms = None
        step = _STEP_ENTRIES
        first_index = max(first_index, last_index - LOAD_ENTRIES_MAX + 1)
        while (
            first_index <= last_index
            and count < self.count
            and size < LOAD_BYTES_MAX
            and age_ms <= age_max_ms
        ):
            step_start = max(first_index, last_index - step + 1)
            try:
                locations, identities, timestamps_ms, step_size = self._read_step(
                    payloads(step_start, last_index)
                )
            except LookupError:
                break
            if step_size > _STEP_BYTES_MAX and step_start < last_index:
                step = max(1, (last_index - step_start + 1) // 8)
                continue
            step_results.append(locations)
            occurrences.update(identities)
            count += len(locations)
            size += step_size
            if timestamps_ms:
                age_ms += _elapsed_ms([*timestamps_ms, next_ms or timestamps_ms[-1]])
                next_ms = timestamps_ms[0]
            last_index = step_start - 1
            step = max(1, min(step * _STEP_BYTES // max(1, step_size), 2 * step, _STEP_ENTRIES_MAX))
        for locations in reversed(step_results):
            self._rotate_if_full()
            self._add(locations)
        self.reused = _repeated(occurrences)

    def _read_step(
        self, payloads: Iterable[Payload]
    ) -> tuple[dict[int, int], list[int], list[int], int]:
        """Read one loading step, and stop early if it exceeds `_STEP_BYTES_MAX`.

        Return the locations keyed by identity, the identity of every message, the timestamps of the
        `PutMessages` commands, and the number of bytes read.
        """
        locations: dict[int, int] = {}
        all_identities: list[int] = []
        hashes: dict[bytes, int | None] = {}
        timestamps_ms: list[int] = []
        read_bytes = 0
        for data, start, end, position in payloads:
            if read_bytes > _STEP_BYTES_MAX:
                break
            size = end - start
            read_bytes += size
            if data[start] != put_messages.TAG:
                continue
            _tag, _version, stamped_ms, queues, messages = HEAD.unpack_from(data, start)
            timestamps_ms.append(stamped_ms)
            location = pack_location(position, size)
            if messages < 2 * queues:
                scattered_ids = scattered_identities(
                    data, start + HEAD.size, queues, messages, hashes
                )
                if scattered_ids is not None:
                    locations.update(dict.fromkeys(scattered_ids, location))
                    all_identities += scattered_ids
                    continue
            payload = bytes(data[start:end])
            for name, records in _records_by_topic(payload, position).items():
                identities = self._reader.stored(name, records, payload, position)
                locations.update(dict.fromkeys(identities, location))
                all_identities += identities
        return locations, all_identities, timestamps_ms, read_bytes

    # --- tables --------------------------------------------------------------------------------

    def _put_entry(self, identities: list[int], location: int) -> None:
        if self.is_taking_over:
            self.reused.update(
                _repeated(Counter(identities)), filter(self.__contains__, identities)
            )
        self._rotate_if_full()
        if compiled := native.compiled:
            compiled.add_identities(
                self._tables[0], self._slots, self._generation, identities, location
            )
        else:
            self._add(dict.fromkeys(identities, location))

    def _rotate_if_full(self) -> None:
        """If the newest table is full, start a new table and drop the oldest."""
        if len(self._tables[0]) * (_TABLE_COUNT - 1) >= self.count:
            self._tables = [{}, *self._tables[:-1]]
            self._generation += 1
            if self._generation > _GENERATION_MAX:
                self._restart_generations()

    def _add(self, locations: Mapping[int, int]) -> None:
        """Add locations to the newest table, even if it is full."""
        self._tables[0].update(locations)
        _mark_slots(self._slots, self._generation, locations)

    def _restart_generations(self) -> None:
        self._slots, self._generation = bytearray(_SLOT_COUNT), _TABLE_COUNT
        for generation, table in enumerate(reversed(self._tables), 1):
            _mark_slots(self._slots, generation, table)


def pack_location(position: int, size: int) -> int:
    """Pack a payload's position and size into the integer that the tables store."""
    return position << _SIZE_BITS | size


def _records_by_topic(payload: bytes, position: int) -> dict[str, list[tuple[int, int]]]:
    """Return the log position and size of each record in a `PutMessages`, grouped by topic."""
    put = decode_put_messages(payload)
    record_position = position + put.records_at
    if len(put.queues) == 1:
        sizes = [size for _number, size, _tags_code in MESSAGE.iter_unpack(put.table)]
        return {
            put.queues[0][0]: list(
                zip(accumulate(sizes, initial=record_position), sizes, strict=False)
            )
        }
    records: dict[str, list[tuple[int, int]]] = {}
    for number, size, _tags_code in MESSAGE.iter_unpack(put.table):
        records.setdefault(put.queues[number][0], []).append((record_position, size))
        record_position += size
    return records


def _repeated(occurrences: Counter[int]) -> set[int]:
    return {identity for identity, count in occurrences.items() if count > 1}


def _mark_slots(slots: bytearray, generation: int, identities: Iterable[int]) -> None:
    for identity in identities:
        slots[identity & _SLOT_MASK] = generation


def _elapsed_ms(timestamps_ms: Sequence[int]) -> int:
    """Return the time from the first timestamp to the last, with each gap capped."""
    gaps = (later - earlier for earlier, later in pairwise(timestamps_ms))
    return sum(gap if 0 <= gap < _GAP_MAX_MS else _GAP_MAX_MS for gap in gaps)
