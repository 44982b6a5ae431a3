"""Rejects messages while the disk is nearly full, because a failed write would stop the process.

The thresholds are expressed in bytes of free space, because a fixed percentage
would reserve too much on a large disk and too little on a small one.

- Below twice `disk_floor_bytes`, the leader gives up abandoned backlogs (`retention.unfinished`).
- Below `disk_floor_bytes`, the member rejects sends with an explanatory remark. It still serves
  reads, offset commits, retries and administrative changes, so that consumers can catch up.
- Consuming also writes to the log, so it has limits too. Below `COPIES_SHARE` of the floor, no
  retry, delayed message or chunk is copied, and below `POPS_SHARE`, nothing is popped. The group
  thus keeps a leader, without which an operator could not purge anything.
- Below half the floor, the member also gives up leadership and does not stand for election.

The member recovers automatically once the free space exceeds the threshold by a small margin. If
the disk fills up anyway, the member stops at the first failed write.

The monitor also measures how fast the disk has been filling, over at most the last hour.

A member's *room* is its free space above its floor. The leader also knows the other members' room.
It rejects sends if backlogs have used up a voter's room, because they cannot be consumed once a
majority has stopped. A follower's disk that something else has filled affects only that follower.
"""

import shutil
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

import structlog
from attrs import define, field

from dledger_py.broker.errors import DiskLow
from dledger_py.broker.settings.live import LiveSettings
from dledger_py.broker.state.archive import Archive
from dledger_py.ledger.ledger import Ledger
from dledger_py.storage import FileSystem
from dledger_py.values.sizes import format_size

log = structlog.get_logger()

# To prevent flapping, sends resume only when the room reaches this percentage of the floor.
RECOVERY_PERCENT: Final = 10

SAMPLE_INTERVAL_S: Final = 10
SAMPLES_MAX: Final = 360  # One hour
SAMPLES_MIN: Final = 12  # A shorter trend mostly shows the files that a member creates at startup.

COPIES_SHARE: Final = 5 / 8  # With the defaults, a whole chunk fits between this and the floor.
POPS_SHARE: Final = 9 / 16

CHECKS_PER_FLOOR: Final = 64
"""How often the space is checked while the log grows by the floor, so that no burst can skip it."""

NAMED_BACKLOGS_MAX: Final = 5


class Backlog(NamedTuple):
    """The disk space that a topic's unfinished messages hold, and the group furthest behind."""

    size_bytes: int
    topic: str
    group: str


def growth_per_s(free_bytes: Sequence[int]) -> float | None:
    """Return how fast the disk fills, in bytes per second, or None if there are too few samples.

    Retention frees whole segments, so the free space of a disk that is not filling still rises and
    falls. Comparing the lowest values of the two halves of the period ignores that.
    """
    if len(free_bytes) < SAMPLES_MIN:
        return None
    half = len(free_bytes) // 2
    decline = min(free_bytes[-2 * half : -half]) - min(free_bytes[-half:])
    return max(0, decline) / (half * SAMPLE_INTERVAL_S)


@define(eq=False)
class DiskMonitor:
    """Compares the free disk space with the thresholds whenever `check` is called."""

    settings: LiveSettings
    files: FileSystem
    ledger: Ledger
    archive: Archive
    backlogs: Sequence[Backlog] = ()
    """The backlogs that the leader found in its last retention check, largest first."""
    free_bytes: int = 0
    """The free space at the last check, which determines `low_on_space` and `electable`."""
    low_on_space: bool = False
    electable: bool = True
    refuses_sends: bool = False
    filled_voters: Sequence[str] = ()
    """The voters that have no room, but would have some without the backlogs."""
    due_position: float = inf
    """Call `update_refusal` when the log has reached this position."""
    _other_capacities: Mapping[str, int] = field(factory=dict)
    """For each member that responded to the last survey, the `used_bytes` that end its room."""
    _lowest_room_bytes: int = 0
    """The least room of this member and `filled_voters`."""
    _checks: int = 0
    _samples: deque[int] = field(factory=lambda: deque(maxlen=SAMPLES_MAX))

    @property
    def floor_bytes(self) -> int:
        """The free space, in bytes, below which sends are rejected."""
        return self.settings.config.disk_floor_bytes

    def is_below(self, share: float) -> bool:
        """Check whether a disk that causes sends to be rejected is below a share of the floor."""
        return self.refuses_sends and self._lowest_room_bytes < (share - 1) * self.floor_bytes

    def admit(self, *, is_retry: bool = False) -> None:
        """Check that messages may be stored. **Raises** `DiskLow` if a disk is nearly full.

        Retries and dead letters are accepted for longer, because a consumer that cannot return a
        failed message cannot finish its backlog.
        """
        if not self.refuses_sends or (is_retry and not self.is_below(COPIES_SHARE)):
            return
        if self.low_on_space:
            reason = (
                f"the broker's disk is nearly full ({self.free_bytes >> 20} MiB free, more than "
                f"{(self.floor_bytes + self._recovery_bytes) >> 20} MiB required)"
            )
        else:
            reason = f"the broker's disk is nearly full on {', '.join(self.filled_voters)}"
        if self.backlogs and self.settings.config.access.enforces:  # They may be another team's.
            reason += "; `dledger health` names the backlogs that hold the room"
        elif self.backlogs:
            reason += f"; {self.describe_backlogs()}"
        raise DiskLow(reason)

    def describe_backlogs(self) -> str:
        """Name the largest backlogs, and say how to free their room."""
        largest = ", ".join(
            f"{format_size(size_bytes)} of {topic} for {group}"
            for size_bytes, topic, group in self.backlogs[:NAMED_BACKLOGS_MAX]
        )
        return (
            f"it keeps {largest}; consume or purge backlogs, discard dead letters, unsubscribe "
            "unused groups, or add space"
        )

    def growth_per_s(self) -> float | None:
        """Return how fast the disk fills, in bytes per second, or None if that is not known yet."""
        return growth_per_s(list(self._samples))

    def used_bytes(self) -> int:
        """Return the size of the log and of the archive's files."""
        return self.ledger.committed_position - self.ledger.first_position + self.archive.disk_bytes

    def own_room_bytes(self) -> int | None:
        """Return this member's room, or None before the first check."""
        return self.free_bytes - self.floor_bytes if self._checks else None

    def set_other_rooms(self, rooms: Mapping[str, int]) -> None:
        """Store the room that the other members have just reported."""
        self._other_capacities = {node: self.used_bytes() + room for node, room in rooms.items()}

    def rooms(self) -> dict[str, int]:
        """Return each known member's room, allowing for what was stored since its report."""
        rooms = {node: size - self.used_bytes() for node, size in self._other_capacities.items()}
        if (own_bytes := self.own_room_bytes()) is not None:
            rooms[self.settings.config.node] = own_bytes
        return rooms

    def bytes_to_free(self, *, available_bytes: int) -> int:
        """Return how much of `available_bytes` is worth deleting to make room.

        Each member should have twice the floor free. Less than that is worth a deletion only if it
        ends the rejection of sends.
        """
        amounts = [0]
        for room_bytes in self.rooms().values():
            if room_bytes + available_bytes >= self.floor_bytes:
                amounts.append(self.floor_bytes - room_bytes)
            elif room_bytes < self._recovery_bytes <= room_bytes + available_bytes:
                amounts.append(available_bytes)
        return max(amounts)

    def used_share(self) -> float:
        """Return how much of the space before the first threshold is used on the fullest disk.

        With `group_count`, it includes the other groups, or many small ones would warn too late.
        """
        config, used_bytes, others_bytes = self.settings.config, self.used_bytes(), 0
        if config.group_count > 1:
            with suppress(OSError):
                rest_bytes = max(0, shutil.disk_usage(config.data_dir).used - used_bytes)
                others_bytes = min(rest_bytes, (config.group_count - 1) * used_bytes)
        used_bytes += others_bytes
        left_bytes = max(0, min(self.rooms().values(), default=inf) - self.floor_bytes)
        return used_bytes / max(1, used_bytes + left_bytes)

    def check(self) -> None:
        """Check the free space and update the state. Call this about once per second.

        **Raises** `OSError` if the free space cannot be determined.
        """
        self.update_refusal()
        if self._checks % SAMPLE_INTERVAL_S == 0:
            self._samples.append(self.free_bytes)
        self._checks += 1
        electable = self.free_bytes >= self.floor_bytes * (0.5 if self.electable else POPS_SHARE)
        if electable != self.electable:
            self.electable = electable
            self.ledger.set_electable(electable)

    def update_refusal(self) -> None:
        """Measure the free space, and decide whether to reject sends. **Raises** like `check`."""
        free_bytes = self.free_bytes = self.files.free_bytes(str(self.settings.config.data_dir))
        floor_bytes = self.floor_bytes
        step_bytes = floor_bytes // CHECKS_PER_FLOOR
        self.due_position = self.ledger.committed_position + step_bytes if step_bytes else inf
        low_on_space = free_bytes - floor_bytes < (self._recovery_bytes if self.low_on_space else 0)
        filled = self._rooms_of_filled_voters()
        self.filled_voters = sorted(filled)
        self._lowest_room_bytes = min([free_bytes - floor_bytes, *filled.values()])
        self.refuses_sends = low_on_space or bool(filled)
        if low_on_space != self.low_on_space:
            self.low_on_space = low_on_space
            if low_on_space:
                log.warning("disk.ran_low", free_bytes=free_bytes, floor_bytes=floor_bytes)
            else:
                log.info("disk.recovered", free_bytes=free_bytes, floor_bytes=floor_bytes)

    @property
    def _recovery_bytes(self) -> int:
        return self.floor_bytes * RECOVERY_PERCENT // 100

    def _rooms_of_filled_voters(self) -> dict[str, int]:
        backlog_bytes = sum(backlog.size_bytes for backlog in self.backlogs)
        return {
            node: room_bytes
            for node, room_bytes in self.rooms().items()
            if room_bytes < 0 < room_bytes + backlog_bytes and node in self.ledger.members.voters
        }
