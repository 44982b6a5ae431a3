"""Transfers leadership to the preferred member when that is safe, and backs off after failures.

A process may run members of several broker groups. Each group has its own preferred leader, so that
the load is spread evenly again after a node has been down. The log names that member, or else the
settings do (see `ledger.membership.moves`). Leadership is transferred once the following conditions
have held for a waiting period:

- This member is the leader, and another member is preferred.
- The preferred member is a voter, is connected, has a correct clock and room on its disk, and can
  do a leader's duties (see `fitness`).
- The preferred member's log is close to the commit index.

The waiting period is short in a new group, and is `FAILURE_PAUSE_S` after the preferred member has
lost leadership. It quadruples whenever a transfer fails or the preferred member quickly loses
leadership again. A member with a bad disk may still look healthy to the leader, but this back-off
makes transfers to that member increasingly rare. The period is reset once the preferred member has
been the leader for `BACKOFF_RESET_S`. (DLedger has no back-off, so it repeatedly transfers
leadership to a faulty preferred member; see DLedger's issue 287.)

A failed transfer blocks writes for an election timeout, which is why the waiting periods are long.

A change of preference resets the back-off. A leader whose replacement is ready, whose disk is full
while a majority has room, or that keeps failing at a duty hands over to any voter that meets the
conditions, with a back-off of its own.

`HandoverPolicy` makes the decisions and reads no clock. `PreferredLeader` observes the group and
performs the transfer.
"""

from math import inf
from typing import Final

import structlog
import trio
from attrs import define, field, frozen

from dledger_py.actors import Chore, ChoreTask
from dledger_py.broker.clock.monitor import ClockMonitor
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.settings.group_count import default_leader
from dledger_py.ledger.errors import LedgerError
from dledger_py.ledger.ledger import LedgerStatistics
from dledger_py.ledger.membership.moves import preferred_leader
from dledger_py.monitoring.health import LAG_ENTRIES_MAX

log = structlog.get_logger()

CHECK_INTERVAL_S: Final = 0.5
"""The interval between checks."""

INITIAL_PAUSE_S: Final = 1.0
"""The waiting period if the preferred member has not lost leadership before."""

FAILURE_PAUSE_S: Final = 5.0
"""The waiting period after the preferred member's first failure.

It is long enough for a few elections.
"""

PAUSE_FACTOR: Final = 4
"""The factor by which the waiting period grows after each further failure."""

EXPONENT_MAX: Final = 5
"""The maximum exponent of `PAUSE_FACTOR`, which is enough to reach `PAUSE_MAX_S`."""

PAUSE_MAX_S: Final = 600.0
"""The longest waiting period. Each failed transfer blocks writes for an election timeout."""

BACKOFF_RESET_S: Final = 600.0
"""How long the preferred member must remain the leader before the back-off is reset."""

PREPARE_TIMEOUT_S: Final = 9.0
"""How long the successor may take to load its deduplication cache, which it keeps for 10 s.

Large messages take seconds to read. These transfers are not urgent, and writes would wait instead.
"""


@frozen(kw_only=True)
class Observation:
    """A snapshot of the broker group, as this member sees it."""

    leader: str | None
    leads: bool
    """Whether this member is the leader and is ready."""
    can_take_over: bool
    """Whether the preferred member appears able to take over immediately."""


@define(eq=False)
class HandoverPolicy:
    """Decides when to transfer leadership, based on a series of timed observations."""

    preferred: str
    failures: int = 0
    _leader: str | None = None
    _leader_since: float = 0.0
    _ready_since: float | None = None

    @property
    def pause_s(self) -> float:
        """How long the preferred member must be continuously ready before a transfer."""
        if not self.failures:
            return INITIAL_PAUSE_S
        factor: int = PAUSE_FACTOR ** min(self.failures - 1, EXPONENT_MAX)
        return min(FAILURE_PAUSE_S * factor, PAUSE_MAX_S)

    def update(self, observation: Observation, now_s: float) -> bool:
        """Record an observation, and return True if leadership should be transferred.

        Call this on every role change, and periodically in between.
        """
        self._track_leader(observation.leader, now_s)
        if not (observation.leads and observation.can_take_over):
            self._ready_since = None
            return False
        if self._ready_since is None:
            self._ready_since = now_s
        return now_s - self._ready_since >= self.pause_s

    def failed(self) -> None:
        """Record a failed transfer."""
        self.failures += 1
        self._ready_since = None

    def _track_leader(self, leader: str | None, now_s: float) -> None:
        if leader is None or leader == self._leader:
            return  # Leadership counts as lost only once another member is elected.
        if self._leader == self.preferred:
            if now_s - self._leader_since >= BACKOFF_RESET_S:
                self.failures = 0
            self.failures += 1
        self._leader = leader
        self._leader_since = now_s


def can_take_over(statistics: LedgerStatistics, preferred: str, *, silence_ticks_max: int) -> bool:
    """Check whether the preferred member is connected and nearly up to date.

    Only the leader calls this function.
    """
    raft = statistics.raft
    if preferred not in raft.voters or raft.transferring_to is not None:
        return False
    connected = any(link.peer == preferred and link.connected for link in statistics.links)
    return connected and any(
        peer.peer == preferred
        and peer.ticks_since_contact <= silence_ticks_max
        and peer.match >= raft.commit_index - LAG_ENTRIES_MAX
        for peer in raft.peers
    )


def preferred_leader_of(broker: BrokerContext) -> str:
    """Return the preferred leader of this member's site, or an empty string if it has none."""
    members = broker.ledger.members
    voters = [node for node in members.voters if members.site_of(node) == members.own_site]
    return preferred_leader(members, members.own_site, default_leader(broker.config, voters))


@define(eq=False)
class PreferredLeader(ChoreTask):
    """Transfers leadership to the preferred member, and away from one that cannot keep it."""

    broker: BrokerContext
    clocks: Chore[ClockMonitor]
    policy: HandoverPolicy = field(factory=lambda: HandoverPolicy(""), init=False)
    _is_leaving: bool = field(default=False, init=False)
    _is_unable: bool = field(default=False, init=False)
    _changed: trio.Event = field(factory=trio.Event, init=False)

    def subscribe(self) -> None:
        changes = self.broker.changes
        self.listen(changes.members, self.group_changed)
        self.listen(changes.role, lambda _view: self.group_changed())
        self.listen(changes.fitness, self.group_changed)

    def leave(self) -> None:
        """Hand over to any voter, for as long as this member is being replaced."""
        if not self._is_leaving:
            self.policy, self._is_leaving = HandoverPolicy(self.policy.preferred), True
            self.group_changed()

    def group_changed(self) -> None:
        """Update the policy immediately, because polling alone could miss a leader change."""
        self._due_successor()
        self._changed.set()

    async def work(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_disk)
            await self._hand_over_when_due()

    async def _hand_over_when_due(self) -> None:
        while True:
            self._changed = trio.Event()
            if (successor := self._due_successor()) is not None:
                await self._hand_over(successor)
            with trio.move_on_after(CHECK_INTERVAL_S if self._candidates() else inf):
                await self._changed.wait()

    async def _watch_disk(self) -> None:
        disk = self.broker.disk
        while True:
            await disk.wait_short()
            if disk.low_on_space:
                self.group_changed()

    async def _hand_over(self, successor: str) -> None:
        group, cause = self.broker.config.broker_name, self._cause()
        try:
            await self.broker.leadership.hand_over(successor, prepare_s=PREPARE_TIMEOUT_S)
        except LedgerError as error:
            self.policy.failed()
            log.warning(
                "leadership.not_handed_over",
                group=group,
                preferred=successor,
                reason=str(error),
                next_try_s=self.policy.pause_s,
            )
        else:
            log.info("leadership.handed_over", group=group, to=successor, cause=cause)

    def _cause(self) -> str:
        if not self.broker.fitness.is_fit:
            return "a task keeps crashing on this member; see `dledger tree --crashed`"
        if self._is_unable:
            return "the disk of this member is nearly full"
        return "this member is being replaced" if self._is_leaving else "that member is preferred"

    def _due_successor(self) -> str | None:
        """Update the policy, and return the member that should take over now, if any."""
        broker, view = self.broker, self.broker.view()
        preferred = preferred_leader_of(broker)
        self._is_leaving &= broker.config.node in broker.ledger.members.moves.values()
        lacks_room = broker.disk.low_on_space and not broker.disk.refuses_sends
        is_unable = lacks_room or not broker.fitness.is_fit
        if preferred != self.policy.preferred or (is_unable and not self._is_unable):
            self.policy = HandoverPolicy(preferred)
        self._is_unable = is_unable
        ready = list(filter(self._can_take_over, self._candidates()))
        # A failing duty may be the reason why a leader is not ready.
        leads = view.role == "leader" and (view.ready or not broker.fitness.is_fit)
        observation = Observation(leader=view.leader, leads=leads, can_take_over=bool(ready))
        if not self.policy.update(observation, trio.current_time()):
            return None
        return ready[self.policy.failures % len(ready)]

    def _candidates(self) -> list[str]:
        """Return the members to which this one should hand over, starting with the best."""
        broker, preferred = self.broker, self.policy.preferred
        if broker.view().role != "leader":
            return []
        voters = sorted(broker.ledger.members.voters, key=lambda voter: voter != preferred)
        must_leave = self._is_leaving or self._is_unable
        return [
            voter
            for voter in voters
            if voter != broker.config.node and (must_leave or voter == preferred)
        ]

    def _can_take_over(self, voter: str) -> bool:
        ledger = self.broker.ledger
        statistics = ledger.statistics()
        silence_ticks_max = ledger.config.election_timeout_ms // ledger.config.tick_ms // 2
        return (
            statistics is not None
            and not self.clocks.current.is_wrong(voter)
            and self.broker.disk.has_room(voter)
            and self.broker.fitness.others.get(voter, True)
            and can_take_over(statistics, voter, silence_ticks_max=silence_ticks_max)
        )
