"""One member's part in moving its group between two sites: `Ledger.sites`.

See also: `sites` for the rules, and `raft.promotion` for the steps of a forced promotion.
"""

from typing import Final, Literal

import structlog
import trio
from attrs import frozen

from dledger_py.ledger.consensus.driver import Driver
from dledger_py.ledger.errors import ChangeRefused, NotLeader
from dledger_py.ledger.membership import sites
from dledger_py.ledger.membership.member_info import Fork
from dledger_py.ledger.membership.members import Members
from dledger_py.ledger.repair.background_copy import BackgroundCopy
from dledger_py.raft import promotion
from dledger_py.raft.membership import encode
from dledger_py.raft.promotion import LogSummary
from dledger_py.raft.raft import Raft
from dledger_py.raft.types import Fence, NodeId, RoleName, Switch, TakeOver, TermLearned
from dledger_py.storage import Log
from dledger_py.terms import EPOCH_MAX, epoch_of, is_promoted_in

log = structlog.get_logger()

type SiteState = Literal["active", "standby", "switching", "joining", "fenced", "superseded"]

POLL_INTERVAL_S: Final = 0.005
"""How often a step checks the core's progress. Events for this would burden the send path."""


@frozen(eq=False)
class SiteControl:
    """Reports this member's place in a group with two sites, and changes it."""

    _core: Raft
    _driver: Driver
    _members: Members
    _log: Log
    _copy: BackgroundCopy

    @property
    def is_fenced(self) -> bool:
        """Whether this member knows of a promotion that its log does not contain yet.

        Its state may then include writes that the group has lost.
        """
        return self._core.is_fenced

    @property
    def is_superseded(self) -> bool:
        """Whether this member is a fenced voter of the old site, which waits for `rejoin`."""
        return self._driver.site_gate.is_superseded_by(self._core.term)

    @property
    def is_rejoining(self) -> bool:
        """Whether this superseded member is copying the promoted site's log."""
        return self._copy.is_rejoining

    @property
    def leader(self) -> str | None:
        """The leader, if it is known. Unlike `Ledger.view`, a superseded member knows it too."""
        gate = self._driver.site_gate
        return gate.superseding_leader if self.is_superseded else self._core.leader

    @property
    def is_at_inactive_site(self) -> bool:
        """Whether this member may need a promotion before it can apply the rest of its log."""
        return self._members.is_standby or self.is_fenced

    @property
    def state(self) -> SiteState:
        """This member's part in its group, as far as sites are concerned."""
        members, configuration = self._members, self._core.configuration
        if members.is_newcomer:
            return "joining"
        if self.is_fenced:
            return "superseded" if self.is_superseded else "fenced"
        if len(set(map(members.site_of, configuration.all_voters))) > 1:
            return "switching"
        if not members.is_standby:
            return "active"
        if self._core.node in members.arrivals:
            return "joining"
        # A power failure must not turn a member that was reported as promotable into a newcomer.
        return "standby" if self._log.durable_index >= members.admission_index else "joining"

    def log_summary(self) -> LogSummary:
        """Describe the local log for `choose_log`."""
        core = self._core
        terms = core.log.terms_from(core.commit)
        return LogSummary(commit=core.commit, last_index=core.log.last_index, terms=terms)

    def learn_of_promotion(self, term: int) -> None:
        """Fence this member if `term`, which a third party has reported, is in a later epoch."""
        if epoch_of(self._core.term) < epoch_of(term) <= EPOCH_MAX:
            self._driver.post(TermLearned(term=term))

    async def wait_saved(self) -> None:
        """Wait until the term is on disk."""
        while self._core.statistics().writes_in_flight:  # noqa: ASYNC110
            await trio.sleep(POLL_INTERVAL_S)

    async def wait_replicated(self, voters: tuple[str, ...]) -> None:
        """Wait until a majority of `voters` have this leader's current log.

        **Raises** NotLeader if this member loses its leadership meanwhile.
        """
        index = self._core.log.last_index
        while True:
            if self._core.role.name is not RoleName.LEADER:
                raise NotLeader(self._core.leader)
            matches = {str(peer.peer): peer.match for peer in self._core.statistics().peers}
            current = [name for name in voters if matches.get(name, 0) >= index]
            if 2 * len(current) > len(voters):
                return
            await trio.sleep(POLL_INTERVAL_S)

    async def switch(self, voters: tuple[str, ...]) -> None:
        """Exchange the voters for these learners, and wait until the change is committed.

        This leader then steps down. **Raises** the same errors as `Ledger.add_member`.
        """
        await self._driver.change_members(Switch(voters=tuple(map(NodeId, voters))))

    async def fence(self, term: int) -> None:
        """Accept the fence of a promotion of this member's site.

        **Durability**: the term is on disk on return. **Raises** ChangeRefused if the group has
        only one site, or the member has already entered that term or a later one.
        """
        core, site = self._core, self._members.own_site
        if all(member.site == site for member in self._members.views()):
            raise ChangeRefused("the group has no other site from which to take over")
        if not is_promoted_in(site, term) or epoch_of(term) > EPOCH_MAX:
            raise ChangeRefused(f"the site {site!r} cannot be promoted in term {term}")
        if not promotion.may_fence(core, term):
            raise ChangeRefused(f"{core.node} is in term {core.term}, and cannot enter term {term}")
        self._driver.post(Fence(term=term))
        await self.wait_saved()
        if not promotion.may_take_over(core, term):
            raise ChangeRefused(f"{core.node} is stopping, or another promotion is in progress")

    def take_over(self, term: int) -> None:
        """Become the leader. A majority of this site must have accepted the fence of `term`.

        **Raises** ChangeRefused if this member has not accepted it, or cannot be a voter.
        """
        core, members = self._core, self._members
        voters = members.voters_at(members.own_site)
        if core.node not in voters or not promotion.may_take_over(core, term):
            raise ChangeRefused(f"{core.node} is not waiting to take over in term {term}")
        fork = Fork(commit=core.commit, index=core.log.last_index, term=core.log.last_term)
        log.warning("site.promoted", site=members.own_site, term=term, last_index=fork.index)
        configuration = encode(sites.promoted(core.configuration, voters, fork))
        self._driver.post(TakeOver(term=term, configuration=configuration))

    async def rejoin(self) -> None:
        """Let this member replace its log with the promoted site's, if it is superseded.

        **Durability**: the decision is on disk on return. **Raises** ChangeRefused if I/O fails.
        """
        if self.is_superseded:
            await self.wait_saved()  # A restart must find the member superseded.
        if self.is_superseded:
            try:
                await self._copy.rejoin()
            except OSError as error:
                raise ChangeRefused(f"{self._core.node} cannot rejoin: {error}") from error
