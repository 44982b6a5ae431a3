"""A compact table of recalled messages whose delivery time has not been reached.

A recall is stored as a 64-bit hash of the topic, the unique id and the delivery time. Hashes keep
the table small even if producers recall most of their messages. The probability that two given
recalls for the same minute collide is about 1 in 10^19.

Invariants: The same recalls always produce the same table. Recalls are grouped by delivery minute.
A minute's recalls are removed once messages scheduled an hour later have been delivered.

See also: `moves` decides whether to accept a recall, and prevents recalled messages from being
delivered.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Final

from attrs import define, field

from dledger_py.broker.state.cbor import Primitives
from dledger_py.broker.state.feature_level import FeatureLevel

MINUTE_MS: Final = 60_000

RETENTION_MS: Final = 3_600_000
"""How long to keep a recall once `Moves.delivered_up_to_ms` has passed the message's delivery time.
This allows for clock skew between successive leaders. Afterwards, no message with that delivery
time can still be waiting.
"""

RECALLS_MAX: Final = 4_000_000
"""The limit on stored recalls. A full table uses 32 MB, and corresponds to 500 recalls per
second for two hours. This limit and `MINUTES_MAX` affect the results of commands, so raising either
requires a new feature level. The leader shares both between topics (see `RecallShares`).
"""

MINUTES_MAX: Final = 100_000
"""The maximum number of distinct minutes that can have recalls (about ten weeks in total)."""

SECTION_RECALLS_MAX: Final = 20_000  # A snapshot section with this many recalls is about 180 KB.

Row = tuple[int, int, Sequence[int]]
"""(minute, sequence number of its latest recall, hashes of its recalls)."""


@define
class Minute:
    """The recalls of all messages that are scheduled for the same minute."""

    latest: int = 0
    """The sequence number of the latest recall. Recalls are numbered in log order."""
    keys: array[int] = field(factory=lambda: array("q"))


@define
class Recalls:
    """The recalls, grouped by the minute of their delivery time."""

    count: int = 0
    _minutes: dict[int, Minute] = field(factory=dict)
    _cached_minute: tuple[int, set[int]] = field(default=(-1, set()), eq=False)
    """A cache of the most recently searched minute, with its recalls as a set."""

    def __contains__(self, message: tuple[str, str, int]) -> bool:
        number = message[2] // MINUTE_MS
        minute = self._minutes.get(number)
        return minute is not None and recall_hash(*message) in self._keys(number, minute)

    def latest_between(self, earliest_ms: int, latest_ms: int) -> int:
        """Return the sequence number of the latest recall in this time range, or 0 if none."""
        first, last = earliest_ms // MINUTE_MS, latest_ms // MINUTE_MS
        if last - first < len(self._minutes):
            minutes = (self._minutes.get(number) for number in range(first, last + 1))
            return max((minute.latest for minute in minutes if minute is not None), default=0)
        return max(
            (minute.latest for number, minute in self._minutes.items() if first <= number <= last),
            default=0,
        )

    @property
    def minute_count(self) -> int:
        """The number of minutes that have recalls."""
        return len(self._minutes)

    def has_minute(self, number: int) -> bool:
        """Check whether a minute has recalls."""
        return number in self._minutes

    def add(
        self, topic: str, unique_id: str, deliver_ms: int, number: int, level: FeatureLevel
    ) -> str | None:
        """Add a recall. Return an error message if the table is full."""
        minute_number = deliver_ms // MINUTE_MS
        minute = self._minutes.get(minute_number)
        key = recall_hash(topic, unique_id, deliver_ms)
        if minute is None:
            if len(self._minutes) >= level.capacity(MINUTES_MAX):
                return (
                    f"too many recalls (at most {MINUTES_MAX} different delivery minutes can be "
                    "stored at a time)"
                )
            minute = Minute()
        keys = self._keys(minute_number, minute)
        if key not in keys:
            if self.count >= level.capacity(RECALLS_MAX):
                return f"too many recalls (at most {RECALLS_MAX} can be stored at a time)"
            keys.add(key)
            minute.keys.append(key)
            self.count += 1
        minute.latest = number
        self._minutes[minute_number] = minute
        return None

    def forget(self, delivered_up_to_ms: int) -> None:
        """Remove obsolete recalls. `delivered_up_to_ms` is the latest delivery time reached so
        far.
        """
        cutoff = (delivered_up_to_ms - RETENTION_MS) // MINUTE_MS
        for number in [minute for minute in self._minutes if minute < cutoff]:
            self.count -= len(self._minutes.pop(number).keys)
            self._cached_minute = -1, set()

    def rows(self) -> list[Row]:
        """Return a copy of the table, sorted by minute. The copy uses 8 bytes per recall."""
        return [
            (number, minute.latest, minute.keys[:])
            for number, minute in sorted(self._minutes.items())
        ]

    def restore(self, number: int, latest: int, keys: Sequence[int]) -> None:
        """Restore a minute from a snapshot."""
        self._minutes[number] = Minute(latest, array("q", keys))
        self.count += len(keys)

    def _keys(self, number: int, minute: Minute) -> set[int]:
        if self._cached_minute[0] != number or len(self._cached_minute[1]) != len(minute.keys):
            self._cached_minute = number, set(minute.keys)
        return self._cached_minute[1]


def recall_hash(topic: str, unique_id: str, deliver_ms: int) -> int:
    """Return the hash that identifies a recall."""
    text = f"{topic}\0{unique_id}\0{deliver_ms}".encode(errors="surrogatepass")
    return int.from_bytes(blake2b(text, digest_size=8).digest(), "big", signed=True)


def row_to_primitives(row: Row) -> Primitives:
    """Convert the row of one minute to primitives."""
    number, latest, keys = row
    return [number, latest, sorted(keys)]


def split_into_sections(rows: Iterable[Row]) -> Iterator[Primitives]:
    """Yield sections of about `SECTION_RECALLS_MAX` recalls each, without splitting any row."""
    part: list[Primitives] = []
    size = 0
    for row in rows:
        part.append(row_to_primitives(row))
        size += 1 + len(row[2])
        if size >= SECTION_RECALLS_MAX:
            yield part
            part, size = [], 0
    if part:
        yield part
