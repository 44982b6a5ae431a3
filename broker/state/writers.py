"""Records the numbers that the group's leaders have used to name objects in the bucket.

Invariants: A number is recorded before it is used. A broker group that is copied, restored or
rescued inherits the table, but never learns the numbers that the original records afterwards.

See also: `archive.claims` chooses the numbers, and decides which objects may be deleted.
"""

from typing import NamedTuple

from attrs import define, field


class Writer(NamedTuple):
    """A number that starts the names of objects."""

    number: int
    term: int
    """The term of the leader that chose it, or 0 if it was used below feature level 7."""
    recorded_ms: int


@define
class Writers:
    """The writers that may have objects in the bucket."""

    by_number: dict[int, Writer] = field(factory=dict)

    def rows(self) -> list[Writer]:
        return sorted(self.by_number.values())
