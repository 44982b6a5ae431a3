"""Starts and cancels moves, and chooses preferred leaders: `Ledger.moves`.

See also: `moves` for the rules.
"""

from attrs import frozen

from dledger_py.ledger.config import split_address
from dledger_py.ledger.consensus.driver import Driver
from dledger_py.ledger.membership import moves
from dledger_py.ledger.membership.member_changes import commit_change, record_sole_member
from dledger_py.ledger.membership.members import Members
from dledger_py.ledger.membership.sites import check_site
from dledger_py.ledger.membership.updater import MembershipUpdater


@frozen(eq=False)
class MoveControl:
    """Call these methods on the leader. They **raise** the same errors as `Ledger.add_member`."""

    _driver: Driver
    _members: Members
    _updater: MembershipUpdater

    @property
    def blocked_by(self) -> str:
        """What a new member is waiting for. This is empty unless this member is the leader."""
        return self._updater.blocked_by if self._driver.view.ready else ""

    async def start(self, new: str, address: str, old: str, *, configured_leader: str = "") -> None:
        """Add the learner `new`, which takes the place of `old` once it has caught up.

        `configured_leader` is the preferred leader according to the application's settings.
        """
        split_address(address, owner=new)
        await record_sole_member(self._driver, self._members)
        await commit_change(
            self._driver,
            lambda: moves.first_step(
                self._members, new, address, old, configured_leader=configured_leader
            ),
        )

    async def cancel(self, new: str, old: str) -> None:
        """Remove `new`, unless it has already taken the place of `old`."""
        await commit_change(self._driver, lambda: moves.cancellation(self._members, new, old))

    async def prefer(self, name: str) -> None:
        """Record `name` as the preferred leader of its site."""
        await record_sole_member(self._driver, self._members)
        await commit_change(self._driver, lambda: moves.preference(self._members, name))

    async def name_site(self, site: str) -> None:
        """Rename the site of a group that has only one."""
        check_site(site, ())
        await record_sole_member(self._driver, self._members)
        await commit_change(self._driver, lambda: moves.site_naming(self._members, site))
