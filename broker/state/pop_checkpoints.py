"""The messages that one unordered pop has in flight. See `pops` for the table that holds them."""

from bisect import bisect_left
from collections.abc import Iterable, Sequence

from attrs import define, field

from dledger_py.broker.state.handles import StoredError
from dledger_py.broker.state.lease_requests import Run


@define
class Checkpoint:
    """The messages that one pop received from one queue."""

    offsets: Sequence[int]
    pending: int
    """Bit *i* is set while `offsets[i]` is in flight."""
    until_ms: int
    changed: bool = field(default=False, eq=False, kw_only=True)
    """Whether the consumer changed the invisible time. Only the test clock reads this field, and it
    is not stored in snapshots.
    """
    released: bool = field(default=False, kw_only=True)
    """Whether the consumer returned the message without attempting to process it."""
    deaths: int = field(default=0, kw_only=True)
    """1 if the consumer's connection has closed. The records count the earlier deaths."""
    error: StoredError | None = field(default=None, kw_only=True)

    @property
    def lowest(self) -> int:
        """The lowest offset that is still in flight."""
        return self.offsets[(self.pending & -self.pending).bit_length() - 1]

    def interrupt(self, _alone_deaths: int) -> None:
        """Record that the consumer may have died. Redelivery decides whether that is an attempt."""
        self.deaths = 1

    def in_flight(self) -> tuple[int, ...]:
        """Return the in-flight offsets in ascending order."""
        return tuple(
            offset for number, offset in enumerate(self.offsets) if self.pending >> number & 1
        )

    def bit(self, offset: int) -> int:
        """Return the bit for an offset if it is in flight, and 0 otherwise."""
        try:
            return self.pending & 1 << self.offsets.index(offset)
        except ValueError:
            return 0

    def bits(self, runs: Iterable[Run]) -> int:
        """Like `bit`, for all the offsets in the runs."""
        offsets, mask = self.offsets, 0
        for first, count in runs:
            mask |= (1 << bisect_left(offsets, first + count)) - (1 << bisect_left(offsets, first))
        return self.pending & mask
