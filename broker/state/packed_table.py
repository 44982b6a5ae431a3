"""A hash table for millions of small rows, which are stored in encoded form.

A dictionary of Python objects would take several hundred bytes per row. It would also stall the
event loop whenever it was resized, scanned by the garbage collector or copied for a snapshot. This
table distributes its rows over a fixed number of buckets, and each bucket is one immutable byte
string. A lookup decodes one bucket, and a change encodes it again.

Invariants: A bucket is a MessagePack map with sorted keys, so equal tables have equal bytes. A
row's bucket is the CRC-32 of its key modulo `BUCKETS`. Both rules are part of the snapshot format.
"""

import zlib
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec
from attrs import define, field

from dledger_py.broker.state.errors import MalformedCommand

BUCKETS: Final = 65_536
"""With a million rows, a bucket has 15 rows on average, and decoding it takes a few
microseconds.
"""


@define
class PackedTable[RowT]:
    """Maps strings to rows, which must be immutable."""

    _decoder: msgspec.msgpack.Decoder[dict[str, RowT]] = field(eq=False)
    _buckets: dict[int, bytes] = field(factory=dict)
    """The buckets that are not empty, by number."""
    _cached: tuple[int, dict[str, RowT]] | None = field(default=None, eq=False)
    """The decoded bucket that was used last. Consecutive calls usually concern the same row."""

    def get(self, key: str) -> RowT | None:
        """Return a row, or None if there is no such row."""
        return self._cached_bucket(_bucket_number(key)).get(key)

    def put(self, key: str, row: RowT) -> None:
        """Add or replace a row."""
        number = _bucket_number(key)
        rows = self._cached_bucket(number)
        rows[key] = row
        self._store(number, rows)

    def delete(self, key: str) -> None:
        """Remove a row if it exists."""
        number = _bucket_number(key)
        rows = self._cached_bucket(number)
        rows.pop(key, None)
        self._store(number, rows)

    def bucket(self, number: int) -> dict[str, RowT]:
        """Return the rows of one bucket."""
        encoded = self._buckets.get(number)
        return {} if encoded is None else self._decoder.decode(encoded)

    def bucket_numbers(self) -> list[int]:
        """Return the numbers of the buckets that are not empty, in no particular order."""
        return list(self._buckets)

    def copy_buckets(self) -> dict[int, bytes]:
        """Return an immutable copy of the contents, for `bucket_rows`."""
        return self._buckets.copy()

    def restore(self, number: int, encoded: bytes) -> None:
        """Restore a bucket from a snapshot. **Raises** `MalformedCommand` if it is invalid."""
        try:
            rows = self._decoder.decode(encoded)
        except msgspec.DecodeError as error:
            raise MalformedCommand(f"cannot decode bucket {number}: {error}") from error
        if not rows or _bucket_number(next(iter(rows))) != number:
            raise MalformedCommand(f"bucket {number} is empty or contains another bucket's rows")
        self._buckets[number], self._cached = encoded, None

    def _cached_bucket(self, number: int) -> dict[str, RowT]:
        if self._cached is None or self._cached[0] != number:
            self._cached = number, self.bucket(number)
        return self._cached[1]

    def _store(self, number: int, rows: dict[str, RowT]) -> None:
        if rows:
            self._buckets[number] = msgspec.msgpack.encode(dict(sorted(rows.items())))
        else:
            self._buckets.pop(number, None)


def bucket_rows(buckets: Mapping[int, bytes]) -> Iterator[tuple[int, bytes]]:
    """Yield the number and the contents of each bucket, in ascending order."""
    # Sorting all bucket numbers in one step would stall the event loop.
    numbers = sorted(buckets) if len(buckets) < BUCKETS // 16 else range(BUCKETS)
    return ((number, buckets[number]) for number in numbers if number in buckets)


def _bucket_number(key: str) -> int:
    return zlib.crc32(key.encode()) % BUCKETS
