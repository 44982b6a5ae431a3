"""Rejects messages while the disk is nearly full, because a failed write would stop the process.

The thresholds are expressed in bytes of free space, because a fixed percentage
would reserve too much on a large disk and too little on a small one.

A member's *room* is its free space above `disk_floor_bytes`. The leader also knows the other
members' room, and goes by the room that a majority of the voters has, so a minority's full disks
stop no client.

- Below twice the floor, the leader gives up backlogs for `abandoned_after_s`, if that is set.
- Below the floor, it rejects sends with an explanatory remark. It still serves reads, offset
  commits, retries and administrative changes, so that consumers can catch up.
- Consuming also writes to the log, so it has limits too. Below `COPIES_SHARE` of the floor, no
  retry or delayed message is copied, and below `POPS_SHARE`, nothing is popped. The group thus
  keeps a leader, without which an operator could not purge anything.

A member's own disk decides whether it leads. Below the floor, it hands over to a voter that has
room (`leadership.preferred_leader`). Below `LEADER_SHARE` of the floor, it gives up leadership in
any case, and does not stand for election.

The member recovers automatically once the free space exceeds the threshold by a small margin. If
the disk fills up anyway, the member stops at the first failed write.

The monitor also measures how fast the disk has been filling, over at most the last hour.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from math import inf
from typing import Final, NamedTuple

import structlog
import trio
from attrs import define, field

from dledger_py.broker.errors import DiskLow
from dledger_py.broker.settings.live import LiveSettings
from dledger_py.broker.state.archive import Archive
from dledger_py.ledger.ledger import Ledger
from dledger_py.monitoring.disk_space import COPIES_SHARE as COPIES_SHARE
from dledger_py.monitoring.disk_space import (
    LEADER_SHARE,
    RECOVERY_SHARE,
    Holdings,
    of_majority,
    used_share,
)
from dledger_py.monitoring.disk_space import POPS_SHARE as POPS_SHARE
from dledger_py.storage import FileSystem

log = structlog.get_logger()

# To prevent flapping, sends resume only when the room reaches this percentage of the floor.
RECOVERY_PERCENT: Final = 10

SAMPLE_INTERVAL_S: Final = 10
SAMPLES_MAX: Final = 360  # One hour
SAMPLES_MIN: Final = 12  # A shorter trend mostly shows the files that a member creates at startup.

CHECKS_PER_FLOOR: Final = 64
"""How often the space is checked while the log grows by the floor, so that no burst can skip it."""

WRITE_FACTOR_MAX: Final = 32
"""How many times faster than the log a disk can plausibly fill on every member. Members and broker
groups can share a disk, and chunks are written before they are recorded.
"""


class Space(NamedTuple):
    """A member's report on its file system."""

    room_bytes: int
    used_bytes: int


class _Usage(NamedTuple):
    """What the leader itself had stored, committed and free at some time."""

    stored_bytes: int
    position: int
    free_bytes: int

    def growth_since(self, earlier: _Usage) -> int:
        """Estimate how much of another member's disk has been filled since then.

        A faster loss of the leader's own space comes from another program, so it is not shared.
        """
        lost_bytes = earlier.free_bytes - self.free_bytes
        plausible_bytes = WRITE_FACTOR_MAX * (self.position - earlier.position)
        return max(self.stored_bytes - earlier.stored_bytes, min(lost_bytes, plausible_bytes))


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
    holdings: Holdings | None = None
    """What holds the space, if this member is the leader and has measured it during a shortage."""
    free_bytes: int = 0
    """The free space at the last check, which determines `low_on_space` and `electable`."""
    used_bytes: int = 0
    """The size of all programs' files on the file system, at the last check."""
    is_short: bool = False
    """Whether a disk or the archive's table is filling, so that the leader must watch them."""
    low_on_space: bool = False
    electable: bool = True
    refuses_sends: bool = False
    stopped_full: Sequence[str] = ()
    """The members that are down, and had no room when this leader last heard from them."""
    due_position: float = inf
    """Call `update_refusal` when the log has reached this position."""
    _others: Mapping[str, tuple[Space, _Usage] | None] = field(factory=dict)
    """Each other member's last report, with this member's usage at that time. It is None if the
    member is down. Only the leader knows this.
    """
    _majority_room_bytes: int = 0
    _shortage: trio.Event = field(factory=trio.Event)
    _checks: int = 0
    _samples: deque[int] = field(factory=lambda: deque(maxlen=SAMPLES_MAX))

    @property
    def floor_bytes(self) -> int:
        """The free space, in bytes, below which sends are rejected."""
        return self.settings.config.disk_floor_bytes

    def is_below(self, share: float) -> bool:
        """Check whether no majority of the voters has this share of the floor free."""
        return self.refuses_sends and self._majority_room_bytes < (share - 1) * self.floor_bytes

    def admit(self, *, is_retry: bool = False) -> None:
        """Check that messages may be stored. **Raises** `DiskLow` if the disks are nearly full.

        Retries and dead letters are accepted for longer, because a consumer that cannot return a
        failed message cannot finish its backlog.
        """
        if not self.refuses_sends or (is_retry and not self.is_below(COPIES_SHARE)):
            return
        free_mib = max(0, self._majority_room_bytes + self.floor_bytes) >> 20
        required_mib = (self.floor_bytes + self._recovery_bytes) >> 20
        reason = (
            f"the broker's disk is nearly full ({free_mib} MiB free, more than {required_mib} MiB "
            "required on a majority of the members)"
        )
        # With access control, the holders may be another team's.
        holders = "" if self.settings.config.access.enforces else self.describe_holders()
        raise DiskLow(f"{reason}{holders}; `dledger health` says how to make room")

    def describe_holders(self) -> str:
        """Return a clause that names the largest holders, or an empty string."""
        holders = self.holdings.holders if self.holdings else ()
        return "; it keeps " + ", ".join(holder.describe() for holder in holders) if holders else ""

    async def wait_short(self) -> None:
        """Wait for the next check that finds `is_short`."""
        await self._shortage.wait()

    def growth_per_s(self) -> float | None:
        """Return how fast the disk fills, in bytes per second, or None if that is not known yet."""
        return growth_per_s(list(self._samples))

    def stored_bytes(self) -> int:
        """Return the size of the log and of the archive's files."""
        return self.ledger.committed_position - self.ledger.first_position + self.archive.disk_bytes

    def own_space(self) -> Space | None:
        """Return this member's space, or None before the first check."""
        return Space(self.free_bytes - self.floor_bytes, self.used_bytes) if self._checks else None

    def set_other_spaces(self, spaces: Mapping[str, Space], *, down: Sequence[str] = ()) -> None:
        """Store the latest reports. A member that has not responded keeps its previous one."""
        full = {node for node, space in self.spaces().items() if space.room_bytes < 0}
        self.stopped_full = sorted(full.union(self.stopped_full).intersection(down))
        reported = {node: (space, self._usage()) for node, space in spaces.items()}
        names = self.ledger.members.names
        known = {node: report for node, report in self._others.items() if report and node in names}
        self._others = {**known, **dict.fromkeys(down), **reported}

    def stop_leading(self) -> None:
        """Forget what only the leader keeps up to date."""
        self._others, self.stopped_full, self.holdings = {}, (), None

    def spaces(self) -> dict[str, Space]:
        """Return each known member's space, allowing for what was stored since its report."""
        usage, spaces = self._usage(), {}
        for node, report in self._others.items():
            if report is not None:
                (room_bytes, used_bytes), then = report
                growth_bytes = usage.growth_since(then)
                spaces[node] = Space(room_bytes - growth_bytes, max(0, used_bytes + growth_bytes))
        if (own := self.own_space()) is not None:
            spaces[self.settings.config.node] = own
        return spaces

    def majority_room_bytes(self) -> int:
        """Return the room that a majority of the voters has.

        A voter that is down has none. One that has not reported yet is assumed to be like this one.
        """
        own_bytes = self.free_bytes - self.floor_bytes
        if not self._others:
            return own_bytes
        spaces, voters = self.spaces(), self.ledger.members.voters
        running = (node for node in voters if node in spaces or node not in self._others)
        rooms = [spaces[node].room_bytes if node in spaces else own_bytes for node in running]
        return of_majority(rooms or [own_bytes], len(voters))

    def has_room(self, node: str) -> bool:
        """Check whether another member could lead, as far as its disk is known."""
        if (space := self.spaces().get(node)) is None:
            return not self.low_on_space
        return space.room_bytes >= self._recovery_bytes

    def bytes_to_free(self, *, available_bytes: int) -> int:
        """Return how much of `available_bytes` is worth deleting to make room.

        A majority should have twice the floor free. Less than that is worth a deletion only if it
        ends the rejection of sends.
        """
        if not self._checks:
            return 0
        room_bytes = self.majority_room_bytes()
        if room_bytes + available_bytes >= self.floor_bytes:
            return max(0, self.floor_bytes - room_bytes)
        ends_refusal = room_bytes < self._recovery_bytes <= room_bytes + available_bytes
        return available_bytes if ends_refusal else 0

    def used_shares(self) -> dict[str, float]:
        """Return how full the disk of each known member is."""
        return {
            node: used_share(used_bytes=space.used_bytes, room_bytes=space.room_bytes)
            for node, space in self.spaces().items()
        }

    def highest_share(self) -> float:
        """Return how full the fullest known disk is."""
        return max(self.used_shares().values(), default=0.0)

    def check(self) -> None:
        """Check the free space and update the state. Call this about once per second.

        **Raises** `OSError` if the free space cannot be determined.
        """
        self.update_refusal()
        if self._checks % SAMPLE_INTERVAL_S == 0:
            self._samples.append(self.free_bytes)
        self._checks += 1
        self.used_bytes = self.files.usage(str(self.settings.config.data_dir)).used_bytes
        share = max(self.highest_share(), self.archive.used_share)
        self.is_short = share >= RECOVERY_SHARE or self.free_bytes < 2 * self.floor_bytes
        if self.is_short:
            self._shortage.set()
            self._shortage = trio.Event()
        else:
            self.holdings = None
        floor_share = LEADER_SHARE if self.electable else POPS_SHARE
        electable = self.free_bytes >= self.floor_bytes * floor_share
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
        room_bytes = self._majority_room_bytes = self.majority_room_bytes()
        self.refuses_sends = room_bytes < (self._recovery_bytes if self.refuses_sends else 0)
        if low_on_space != self.low_on_space:
            self.low_on_space = low_on_space
            if low_on_space:
                log.warning("disk.ran_low", free_bytes=free_bytes, floor_bytes=floor_bytes)
            else:
                log.info("disk.recovered", free_bytes=free_bytes, floor_bytes=floor_bytes)

    def _usage(self) -> _Usage:
        return _Usage(self.stored_bytes(), self.ledger.committed_position, self.free_bytes)

    @property
    def _recovery_bytes(self) -> int:
        return self.floor_bytes * RECOVERY_PERCENT // 100
