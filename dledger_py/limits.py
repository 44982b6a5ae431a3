"""Shares a bounded table between its owners, and counts who has reached which limit.

An *owner* is the topic, consumer group, user or connection to which a row of the table belongs.
Up to its limit, a table admits anyone. Beyond the limit, it has a reserve of another quarter, and
admits an owner only while that owner uses less than what is left of the reserve.

Invariants:

* An owner that is alone can use the whole limit, and nothing of the reserve.
* Whoever has filled the table is refused first. A newcomer can have half of the remaining reserve.
* A table never exceeds its `capacity`.

The module is pure, so that replicated tables can use it.

See also: docs/decisions/fair-shares.md, and the list of limits in docs/reference/limits.md.

**Source**: Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet
switches" (1998).
"""

from collections.abc import Callable, Hashable
from typing import Final, Protocol

from attrs import define, field

OWNERS_COUNTED_MAX: Final = 100
"""How many owners have their own count for each limit. The others share `OTHER_OWNERS`."""

OTHER_OWNERS: Final = "(others)"


def capacity(limit: int) -> int:
    """Return the size that a table never exceeds, which is its limit plus its reserve."""
    return limit + limit // 4


def room(limit: int, *, total: int, used: int) -> int:
    """Return how much an owner that holds `used` of a table's `total` may add, if positive."""
    return max(limit - total, (capacity(limit) - total - used + 1) // 2)


def has_room(limit: int, *, total: int, used: int, amount: int = 1) -> bool:
    """Check whether an owner that holds `used` of a table's `total` may add `amount`."""
    return total + amount <= limit or amount <= room(limit, total=total, used=used)


@define
class Usage[OwnerT: Hashable]:
    """How much of a table each owner uses."""

    total: int = 0
    by_owner: dict[OwnerT, int] = field(factory=dict)
    """The owners that use something."""
    _teams: tuple[Callable[[OwnerT], str], Usage[str]] | None = field(default=None, eq=False)

    def add(self, owner: OwnerT, amount: int = 1) -> None:
        """Record that an owner uses more, or less if `amount` is negative."""
        self.total += amount
        if used := self.by_owner.get(owner, 0) + amount:
            self.by_owner[owner] = used
        else:
            self.by_owner.pop(owner, None)
        if self._teams is not None:
            team_of, by_team = self._teams
            by_team.add(team_of(owner), amount)

    def of_team(self, team: str, team_of: Callable[[OwnerT], str]) -> int:
        """Return how much a team's owners use. The sums are built on first use, and maintained."""
        if self._teams is None or self._teams[0] != team_of:
            self._teams = team_of, Usage()
            for owner, used in self.by_owner.items():
                self._teams[1].add(team_of(owner), used)
        return self._teams[1].of(team)

    def of(self, owner: OwnerT) -> int:
        """Return how much an owner uses."""
        return self.by_owner.get(owner, 0)

    def has_room(self, limit: int, owner: OwnerT, amount: int = 1) -> bool:
        """Check whether an owner may add `amount`."""
        return has_room(limit, total=self.total, used=self.by_owner.get(owner, 0), amount=amount)

    def reserve_for(self, limit: int, owner: OwnerT) -> int:
        """Return what is left of the capacity, minus what the owner already uses.

        This is for tables that learn a size only after they have admitted it. An owner that has
        overshot the limit in this way does not reduce the reserve of the others.
        """
        overshoot = max(0, max(self.by_owner.values()) - limit) if self.total > limit else 0
        return capacity(limit) - (self.total - overshoot) - self.by_owner.get(owner, 0)


class LimitRecorder(Protocol):
    """A `ReachedLimits`, or an object that forwards to one."""

    def record(self, limit: str, owner: str) -> None: ...


@define(eq=False)
class ReachedLimits:
    """Counts how often each owner was refused or held back, for metrics and events."""

    counts: dict[str, dict[str, int]] = field(factory=dict)
    """The counts since startup, by limit and owner."""
    _recent: dict[tuple[str, str], None] = field(factory=dict)

    def record(self, limit: str, owner: str) -> None:
        """Count one occasion. `limit` is a name from the page on limits, such as `half_messages`.

        `owner` names the kind of owner too, as in `topic Orders` or `group billing`.
        """
        counts = self.counts.setdefault(limit, {})
        if len(self._recent) < OWNERS_COUNTED_MAX:
            self._recent[limit, owner] = None
        if owner not in counts and len(counts) >= OWNERS_COUNTED_MAX:
            owner = OTHER_OWNERS
        counts[owner] = counts.get(owner, 0) + 1

    def take_recent(self) -> list[tuple[str, str]]:
        """Return the limits and owners that have been recorded since the previous call."""
        recent, self._recent = self._recent, {}
        return list(recent)
