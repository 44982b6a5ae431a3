"""Records when each definition was last changed in this broker group.

Broker groups store their definitions separately, and one of them may miss a change. These times
show which group has the later decision. They are also the versions of `commands.versions`.

Invariants: A time outlives its definition, so the time of an absent definition is that of its
deletion. A definition that was created automatically has a time only if it replaced a deleted one.
The table is bounded. When a kind is full, its oldest time is evicted.
"""

from collections.abc import Iterator
from typing import Final

from attrs import define, field

TOPIC: Final = "topic"
GROUP: Final = "group"
USER: Final = "user"
"""A user's time also covers the user's policies and quotas."""
SUBSCRIPTION: Final = "subscription"
"""The name of a subscription comes from `subscription_name`."""
BACKLOG_SKIP: Final = "backlog skip"
"""When a subscription's offsets were reset to after the latest loss, or 0 after a further reset."""
CLOSURE: Final = "closure"
"""The broker group's closure and retirement, from feature level 9. The name is empty."""

ROWS_PER_KIND_MAX: Final = 200_000
"""This is twice the limit on topics. Each kind has its own limit, so that short-lived topics cannot
evict the deletion of a user. Raising the limit requires a new feature level.
"""

NAME_LENGTH_MAX: Final = 512  # No valid name is longer, but a deletion may contain any name.

ChangeTimeRow = tuple[str, int, str, int]
"""The kind, the row's rank by age within its kind, the name, and the time."""


def subscription_name(group: str, topic: str) -> str:
    """Return the name under which a subscription is recorded. Valid names contain no spaces."""
    return f"{group} {topic}"


@define
class ChangeTimes:
    """The time of the latest change of each definition, from feature level 8."""

    by_kind: dict[str, dict[str, int]] = field(factory=dict)
    """The times, keyed by kind and name. Each kind is in the order of its changes."""

    def get(self, kind: str, name: str) -> int | None:
        """Return the time of the latest change, or None if none is recorded."""
        return self.by_kind.get(kind, {}).get(name)

    def put(self, kind: str, name: str, changed_ms: int) -> None:
        """Record a change."""
        times = self.by_kind.setdefault(kind, {})
        times.pop(name, None)
        times[name] = changed_ms
        if len(times) > ROWS_PER_KIND_MAX:
            del times[next(iter(times))]

    def rows(self) -> Iterator[ChangeTimeRow]:
        """Yield the rows by kind, oldest first."""
        for kind, times in sorted(self.by_kind.items()):
            for rank, (name, changed_ms) in enumerate(times.items()):
                yield kind, rank, name, changed_ms
