"""Hands leadership to the preferred member once that is safe, and does not repeat it in vain.

A process may have members of several groups; each group has its preferred leader, so that the load
is spread again after a node was down. If this member leads and another is preferred, it hands over
when the preferred member

    is a voter, is connected, has a correct clock, and its log is close behind the commit index;
    and that has been so, and this member has led, for a pause without interruption.

The pause is short in a new group, and `LOST_PAUSE_S` after the preferred member has lost
leadership. It is four times as long after each handover that failed or did not last, so a member
with a bad disk, which still looks healthy from here, is left alone for longer and longer. The pause
is reset once the preferred member has led for `STEADY_S`. (DLedger has no pause: a preferred member
that cannot lead takes leadership again and again, issue 287.)

This member cannot see that another may not lead because its disk is nearly full: the handover
fails, and writes wait for an election timeout. Hence the long pauses.

`HandoverPolicy` decides and has no clock; `PreferredLeader` observes and acts.
"""

from typing import Final

import structlog
import trio
from attrs import define, field, frozen

from dledger_py.actors import SupervisedTask
from dledger_py.broker.clock.monitor import ClockMonitor
from dledger_py.broker.context import BrokerContext
from dledger_py.ledger.errors import LedgerError
from dledger_py.ledger.ledger import LedgerStatistics

log = structlog.get_logger()

LOOK_S: Final = 0.5
"""Between two checks."""

BEGINNING_S: Final = 1.0
"""Pause if the preferred member has never led: nothing speaks against it."""

LOST_PAUSE_S: Final = 5.0
"""Pause after the preferred member has lost leadership once: longer than a few elections."""

PAUSE_FACTOR: Final = 4
"""For each further failure; after five of them the pause is the longest."""

FACTORS_MAX: Final = 5
"""Enough for the longest pause; more would only make large numbers."""

PAUSE_MAX_S: Final = 600.0
"""A handover that fails stops writes for an election timeout: at most one in this time."""

STEADY_S: Final = 600.0
"""Once the preferred member has led for so long, its failures are forgotten."""

LAG_ENTRIES_MAX: Final = 256
"""Behind the commit index; a handover begins with sending these entries."""


@frozen(kw_only=True)
class Observation:
    """The group at one moment, as this member sees it."""

    leader: str | None
    leads: bool
    """This member leads, and is ready."""
    in_step: bool
    """The preferred member could take over at once, as far as this member can tell."""


@define(eq=False)
class HandoverPolicy:
    """Decides when to hand over, from what it is shown and when."""

    preferred: str
    failures: int = 0
    _leader: str | None = None
    _leader_since: float = 0.0
    _ready_since: float | None = None

    @property
    def pause_s(self) -> float:
        """How long the preferred member must be ready without interruption."""
        if not self.failures:
            return BEGINNING_S
        factor: int = PAUSE_FACTOR ** min(self.failures - 1, FACTORS_MAX)
        return min(LOST_PAUSE_S * factor, PAUSE_MAX_S)

    def look(self, observation: Observation, now_s: float) -> bool:
        """Whether to hand over now. To be called at each change of role, and in between."""
        self._follow(observation.leader, now_s)
        if not (observation.leads and observation.in_step):
            self._ready_since = None
            return False
        if self._ready_since is None:
            self._ready_since = now_s
        return now_s - self._ready_since >= self.pause_s

    def failed(self) -> None:
        """The handover failed."""
        self.failures += 1
        self._ready_since = None

    def _follow(self, leader: str | None, now_s: float) -> None:
        if leader is None or leader == self._leader:
            return  # without a new leader, the old one has not lost leadership to another
        if self._leader == self.preferred:
            if now_s - self._leader_since >= STEADY_S:
                self.failures = 0
            self.failures += 1
        self._leader = leader
        self._leader_since = now_s


def in_step(statistics: LedgerStatistics, preferred: str, *, silence_ticks_max: int) -> bool:
    """Whether the preferred member is connected and close behind; asked by the leader."""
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


@define(eq=False)
class PreferredLeader(SupervisedTask):
    """Watches a group whose preferred leader is another member."""

    broker: BrokerContext
    clocks: ClockMonitor
    policy: HandoverPolicy = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.policy = HandoverPolicy(self.broker.config.preferred_leader)

    def role_changed(self) -> None:
        """Tell the policy: leaders may change more often than this task checks."""
        self.policy.look(self._observe(), trio.current_time())

    async def work(self) -> None:
        while True:
            await trio.sleep(LOOK_S)
            if self.policy.look(self._observe(), trio.current_time()):
                await self._hand_over()

    async def _hand_over(self) -> None:
        group, preferred = self.broker.config.broker_name, self.policy.preferred
        try:
            await self.broker.leadership.hand_over(preferred)
        except LedgerError as error:
            self.policy.failed()
            log.warning(
                "leadership.not_handed_over",
                group=group,
                preferred=preferred,
                reason=str(error),
                next_try_s=self.policy.pause_s,
            )
        else:
            log.info("leadership.handed_over", group=group, to=preferred)

    def _observe(self) -> Observation:
        view, ledger = self.broker.view(), self.broker.ledger
        leads = view.role == "leader" and view.ready
        statistics = ledger.statistics() if leads else None
        silence_ticks_max = ledger.config.election_timeout_ms // ledger.config.tick_ms // 2
        return Observation(
            leader=view.leader,
            leads=leads,
            in_step=statistics is not None
            and not self.clocks.is_wrong(self.policy.preferred)
            and in_step(statistics, self.policy.preferred, silence_ticks_max=silence_ticks_max),
        )
