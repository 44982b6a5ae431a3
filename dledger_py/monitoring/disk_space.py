"""Defines how full a disk is and what holds its space, for brokers, `health` and the console.

This module does no I/O.

See also: `broker.store.disk_monitor` enforces the stages, `broker.retention.holders` measures the
holders, and `admin.health.disk_health` gives the advice.
"""

from collections.abc import Iterable
from typing import Final

from attrs import frozen

from dledger_py.values.sizes import format_size

WARNING_SHARE: Final = 0.7
RECOVERY_SHARE: Final = 0.6
"""The share at which the advice aims. Trims and merges make the share fluctuate."""

COPIES_SHARE: Final = 5 / 8  # With the defaults, a whole chunk fits between this and the floor.
POPS_SHARE: Final = 9 / 16
LEADER_SHARE: Final = 1 / 2
"""These three are shares of `disk_floor_bytes`, below which copying, popping and leading stop."""

TRIM_SHARE: Final = (POPS_SHARE + LEADER_SHARE) / 2
"""What a trim that frees more than it copies leaves free. It needs a leader to be committed."""


def used_share(*, used_bytes: int, room_bytes: int) -> float:
    """Return how full a file system is. At 1, only the floor is free, and sends are refused.

    `used_bytes` counts the files of all programs. `room_bytes` is the free space above the floor.
    """
    return used_bytes / (used_bytes + room_bytes) if room_bytes > 0 else 1.0


def of_majority(amounts: Iterable[int], voter_count: int) -> int:
    """Return the most that a majority of the voters has. `amounts` omits those that are down."""
    return sorted(amounts, reverse=True)[: voter_count // 2 + 1][-1]


@frozen(kw_only=True)
class Holder:
    """Messages of one topic that stay on the disk until they are finished or given up."""

    kind: str
    """`backlog`, `unread`, `dead letters`, `transactions`, `scheduled`, `rule` or `internal`."""
    size_bytes: int
    log_bytes: int = 0
    """The part of `size_bytes` that is in the log. The rest is in the archive."""
    topic: str
    groups: tuple[str, ...] = ()
    """The consumer groups in whose name the messages can be purged."""
    rule: dict[str, str] | None = None
    """The attributes of the topic's retention rule, if the kind is `rule`."""
    stored_bytes: int = 0
    """The size that the rule counts, which includes the chunks in a bucket."""

    def describe(self) -> str:
        """Return a phrase such as `5 MiB of Jobs for workers`."""
        size, topic = format_size(self.size_bytes), self.topic
        return {
            "backlog": f"{size} of {topic} for {' and '.join(self.groups)}",
            "unread": f"{size} of {topic}, which no group reads",
            "dead letters": f"{size} of dead letters in {topic}",
            "transactions": f"{size} of expired transactions",
            "scheduled": f"{size} of scheduled messages for {topic}",
            "rule": f"{size} of {topic} under its retention rule",
        }.get(self.kind, f"{size} of {topic}")


@frozen(kw_only=True)
class Holdings:
    """What holds the space of a broker group's messages. It is the same on every member."""

    holders: tuple[Holder, ...] = ()
    """The largest holders, largest first."""
    held_bytes: int = 0
    """The size of all holders."""
    spare_bytes: int = 0
    """What trimming all complete segments of the log would free."""
    released_bytes: int = 0
    """The size of the chunks that are about to be deleted."""
    log_bytes: int = 0
    active_segment_bytes: int = 0
    """The size of the log's last segment, which cannot be trimmed."""
    segment_bytes: int = 0
    limit_bytes: int = 0
    """The value of `retention_bytes`."""
    keeps_unfinished: bool = True
