"""The deduplication cache: where in the log the newest messages are, by their identity.

The leader keeps it, from the entries that it applies; a new leader first loads the end of the log
(`load`). It is derived from the log alone, so it is neither replicated nor stored.

Invariants:
- It holds the newest `count` messages, at most a third more, plus one entry or one step of loading.
  Of two messages with one identity it holds the newer.
- Work is done per entry, not per message: the messages of an entry share one place, and the oldest
  of four tables is dropped as a whole. A message takes some 60 bytes.

See also: how duplicates are decided (`duplicate_lookup`), when the cache is kept and loaded
(`deduplication_loader`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import Final

from attrs import define, field
from msgspec import Struct

from dledger_py import native
from dledger_py.broker.formats import UNIT_PLACE
from dledger_py.broker.produce.message_identity import IdentityReader, scattered_identities
from dledger_py.broker.state import put_messages
from dledger_py.broker.state.effects import IndexMessages
from dledger_py.broker.state.put_messages import HEAD, MESSAGE, decode_put_messages
from dledger_py.broker.state.replies import MessageReply
from dledger_py.ledger.log_commands import Payload
from dledger_py.ledger.machine import Applied, Committed
from dledger_py.storage.formats import PAYLOAD_MAX_BYTES

_TABLES: Final = 4  # a fourth of the memory is for messages beyond `count`

_SLOTS: Final = 1 << 20
_SLOT_MASK: Final = _SLOTS - 1
_GENERATIONS: Final = 255  # of tables, as a byte tells them apart

_SIZE_BITS: Final = PAYLOAD_MAX_BYTES.bit_length()
_SIZE_MASK: Final = (1 << _SIZE_BITS) - 1

_STEP_ENTRIES: Final = 64  # log entries in the first step of loading
_STEP_ENTRIES_MAX: Final = 4096
_STEP_BYTES: Final = 4 * 1024 * 1024  # a step aims at this, as each one has a fixed cost
_STEP_BYTES_MAX: Final = 2 * _STEP_BYTES  # a larger step is repeated with fewer entries

_GAP_MAX_MS: Final = 5_000  # between the stamps of two entries; more may be a clock that was set

LOAD_ENTRIES_MAX: Final = 20_000
LOAD_BYTES_MAX: Final = 256 * 1024 * 1024
"""A new leader answers no client while it loads: some tenths of a second at most, if this part of
the log is in the page cache. A busy group writes so many entries in some ten seconds."""

Place = tuple[int, int]
"""Log position and size of a command's payload; all messages of the command share it."""


class _UnreadEntry(Struct):
    """An applied entry whose messages are not in the tables yet."""

    committed: Committed
    outcome: Applied
    identities: list[int] | None = None


@define(eq=False)
class DeduplicationCache:
    """Used on the event loop; a thread may `load` an instance of its own."""

    count: int
    """How many of the newest messages it holds at least."""
    kept: bool = field(default=False, init=False)
    """Whether applied entries are added."""
    oldest_position: int = field(default=0, init=False)
    """Messages before this log position are too old to be found."""
    _newest: dict[int, int] = field(factory=dict, init=False)
    """Identity to place. A place is packed into one number: the garbage collector skips tables that
    hold only numbers, and scanning tables of this size would cost more than all other work here."""
    _second: dict[int, int] = field(factory=dict, init=False)
    _third: dict[int, int] = field(factory=dict, init=False)
    _oldest: dict[int, int] = field(factory=dict, init=False)
    _slots: bytearray = field(factory=partial(bytearray, _SLOTS), init=False)
    """By the low bits of an identity: the generation of the newest table that has such a one. Most
    messages are new, and one look here shows it instead of one into each table."""
    _generation: int = field(default=_TABLES, init=False)
    """Of the newest table; the others have the generations before it."""
    _unread: _UnreadEntry | None = field(default=None, init=False)
    _reader: IdentityReader = field(factory=IdentityReader, init=False)

    def __len__(self) -> int:
        """How many messages it holds."""
        return len(self._newest) + len(self._second) + len(self._third) + len(self._oldest)

    def __contains__(self, identity: int) -> bool:
        """Whether there may be a message of this identity."""
        if self._unread is not None:
            self.read_entry()
        return self._slots[identity & _SLOT_MASK] > self._generation - _TABLES and (
            identity in self._newest
            or identity in self._second
            or identity in self._third
            or identity in self._oldest
        )

    def filter(self) -> tuple[bytearray, int]:
        """For compiled code: an identity is new if the byte at its low bits is at most the number.
        Valid until the next entry is applied."""
        if self._unread is not None:
            self.read_entry()
        return self._slots, self._generation - _TABLES

    def find(self, identity: int) -> Place | None:
        """The entry with the newest message that may have this identity."""
        self.read_entry()
        for table in (self._newest, self._second, self._third, self._oldest):
            found = table.get(identity)
            if found is not None:
                position = found >> _SIZE_BITS
                return None if position < self.oldest_position else (position, found & _SIZE_MASK)
        return None

    def start(self) -> None:
        """Clear the cache, and add what is applied from here on."""
        self.stop()
        self.kept = True

    def stop(self) -> None:
        """Clear the cache, and add nothing more."""
        self.kept, self.oldest_position = False, 0
        self._unread = None
        self._newest, self._second, self._third, self._oldest = {}, {}, {}, {}
        self._slots, self._generation = bytearray(_SLOTS), _TABLES

    def add_older(self, older: DeduplicationCache) -> None:
        """Take over the messages of another cache, all of which came before those in this one. The
        other cache must not be used afterwards."""
        self.read_entry()
        for table in (self._oldest, self._third, self._second, self._newest):
            older._add(table)
        self._newest, self._second = older._newest, older._second
        self._third, self._oldest = older._third, older._oldest
        self._slots, self._generation = older._slots, older._generation

    def applied(self, committed: Committed, outcome: Applied) -> None:
        """Remember an applied entry. Its messages are read when they are needed, unless its
        proposer names their identities (`completed`) before."""
        if self.kept and committed.payload[0] == put_messages.TAG:
            if self._unread is not None:
                self.read_entry()
            self._unread = _UnreadEntry(committed, outcome)

    def completed(
        self,
        replies: Sequence[MessageReply],
        identities: Collection[int],
        others: Collection[int] = (),
    ) -> None:
        """The entry that got these replies has messages of these identities. If that is one for
        each message, the entry need not be read."""
        unread = self._unread
        if unread is None or unread.outcome.reply is not replies:
            return
        if len(replies) == len(identities) + len(others):
            unread.identities = [*identities, *others]

    def read_entry(self) -> None:
        """Add the messages of the entry that was applied last, if that was not done."""
        unread, self._unread = self._unread, None
        if unread is None:
            return
        committed = unread.committed
        place = pack_place(committed.position, len(committed.payload))
        if unread.identities is not None:
            self._put_entry(unread.identities, place)
            return
        payload, position = bytes(committed.payload), committed.position
        for effect in unread.outcome.effects:
            if type(effect) is IndexMessages:
                records = list(UNIT_PLACE.iter_unpack(effect.units))
                identities = self._reader.stored(effect.topic, records, payload, position)
                self._put_entry(identities, place)

    def identities_of(self, topic: str, records: Sequence[bytes]) -> list[int]:
        """Identities of records that are about to be stored in the topic they are meant for."""
        return self._reader.unstored(topic, records)

    # --- loading -------------------------------------------------------------------------------

    def load(
        self,
        first_index: int,
        last_index: int,
        payloads: Callable[[int, int], Iterable[Payload]],
        age_max_ms: int,
    ) -> None:
        """Fill an empty cache from these entries of the log, the newest first, until the limits
        above, `count` or `age_max_ms` is reached.

        `payloads` returns the commands from one entry to another; its LookupError means that
        retention has removed them, any other exception is passed on. **Blocks.**

        The age of an entry is the sum of the gaps between the stamps behind it, each limited:
        leaders' clocks may differ, and a leap between two entries must not make messages old.
        """
        assert not len(self), "only an empty cache can be loaded"
        newer: list[dict[int, int]] = []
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
            begin = max(first_index, last_index - step + 1)
            try:
                found, stamps_ms, step_size = self._read_step(payloads(begin, last_index))
            except LookupError:
                break
            if step_size > _STEP_BYTES_MAX and begin < last_index:
                step = max(1, (last_index - begin + 1) // 8)
                continue
            newer.append(found)
            count += len(found)
            size += step_size
            if stamps_ms:
                age_ms += _passed_ms([*stamps_ms, next_ms or stamps_ms[-1]])
                next_ms = stamps_ms[0]
            last_index = begin - 1
            step = max(1, min(step * _STEP_BYTES // max(1, step_size), 2 * step, _STEP_ENTRIES_MAX))
        for found in reversed(newer):
            self._rotate_if_full()
            self._add(found)

    def _read_step(self, payloads: Iterable[Payload]) -> tuple[dict[int, int], list[int], int]:
        """The places by identity, the stamps of the puts, and the bytes read. Reading stops beyond
        `_STEP_BYTES_MAX`."""
        found: dict[int, int] = {}
        hashes: dict[bytes, int | None] = {}
        stamps_ms: list[int] = []
        read_bytes = 0
        for data, start, end, position in payloads:
            if read_bytes > _STEP_BYTES_MAX:
                break
            size = end - start
            read_bytes += size
            if data[start] != put_messages.TAG:
                continue
            _tag, _version, stamped_ms, queues, messages = HEAD.unpack_from(data, start)
            stamps_ms.append(stamped_ms)
            place = pack_place(position, size)
            if messages < 2 * queues:
                scattered = scattered_identities(data, start + HEAD.size, queues, messages, hashes)
                if scattered is not None:
                    found.update(dict.fromkeys(scattered, place))
                    continue
            payload = bytes(data[start:end])
            for name, records in _by_topic(payload, position).items():
                identities = self._reader.stored(name, records, payload, position)
                found.update(dict.fromkeys(identities, place))
        return found, stamps_ms, read_bytes

    # --- tables --------------------------------------------------------------------------------

    def _put_entry(self, identities: list[int], place: int) -> None:
        self._rotate_if_full()
        if compiled := native.compiled:
            compiled.add_identities(self._newest, self._slots, self._generation, identities, place)
        else:
            self._add(dict.fromkeys(identities, place))

    def _rotate_if_full(self) -> None:
        """Replace a full newest table by an empty one, and drop the oldest."""
        if len(self._newest) * (_TABLES - 1) >= self.count:
            self._oldest, self._third, self._second = self._third, self._second, self._newest
            self._newest = {}
            self._generation += 1
            if self._generation > _GENERATIONS:
                self._restart_generations()

    def _add(self, found: Mapping[int, int]) -> None:
        """Add places to the newest table, even if it is full."""
        self._newest.update(found)
        _mark(self._slots, self._generation, found)

    def _restart_generations(self) -> None:
        self._slots, self._generation = bytearray(_SLOTS), _TABLES
        for generation, table in enumerate((self._oldest, self._third, self._second), 1):
            _mark(self._slots, generation, table)


def pack_place(position: int, size: int) -> int:
    """A place as the tables hold it."""
    return position << _SIZE_BITS | size


def _by_topic(payload: bytes, position: int) -> dict[str, list[tuple[int, int]]]:
    """Log position and size of each record of a `PutMessages`, by the topic it is stored in."""
    put = decode_put_messages(payload)
    at = position + put.records_at
    if len(put.queues) == 1:
        sizes = [size for _number, size, _tags_code in MESSAGE.iter_unpack(put.table)]
        return {put.queues[0][0]: list(zip(accumulate(sizes, initial=at), sizes, strict=False))}
    found: dict[str, list[tuple[int, int]]] = {}
    for number, size, _tags_code in MESSAGE.iter_unpack(put.table):
        found.setdefault(put.queues[number][0], []).append((at, size))
        at += size
    return found


def _mark(slots: bytearray, generation: int, identities: Iterable[int]) -> None:
    for identity in identities:
        slots[identity & _SLOT_MASK] = generation


def _passed_ms(stamps_ms: Sequence[int]) -> int:
    """The time from the first stamp to the last, each gap limited."""
    gaps = (later - earlier for earlier, later in pairwise(stamps_ms))
    return sum(gap if 0 <= gap < _GAP_MAX_MS else _GAP_MAX_MS for gap in gaps)
