"""The requests of broker groups that have a standby site. They extend RocketMQ's protocol."""

from collections.abc import Mapping

from attrs import Factory, frozen

from dledger_py.remoting.commands.routing import RegisterReply
from dledger_py.remoting.commands.site_rosters import SiteRoster
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request
from dledger_py.terms import epoch_of


@frozen(kw_only=True)
class RegisterStandby(Request[RegisterReply]):
    """Register a member that admin tools must find, but that must not be in routes. Code 59030."""

    code = RequestCode.REGISTER_STANDBY
    cluster_name: str
    broker_name: str
    broker_addr: str
    term: int
    heartbeat_timeout_millis: int
    ledger_cluster: str
    ledger_folders: str = ""
    ledger_members: str | None = None
    ledger_has_messages: bool | None = None


@frozen(kw_only=True)
class GetSiteStatus(Request[None]):
    """Get a member's view of the sites. The response body is a `SiteStatus`. Code 59031."""

    code = RequestCode.GET_SITE_STATUS


@frozen(kw_only=True)
class SwitchSite(Request[None]):
    """Ask the leader to move its broker group to the standby site without a loss. Code 59032."""

    code = RequestCode.SWITCH_SITE
    site: str


@frozen(kw_only=True)
class PromoteSite(Request[None]):
    """Ask a standby member to coordinate the forced promotion of its site. The response body is
    the `SiteStatus` of the member whose log is chosen, with the highest term and the newest roster
    in a dry run. Code 59033.
    """

    code = RequestCode.PROMOTE_SITE
    dry_run: bool = False
    highest_term: int = 0  # The caller may reach members that the coordinator cannot.
    after_dry_run: bool = False  # The other site was just queried, so it need not be waited for.
    roster: str | None = None  # The newest `SiteRoster` that the caller has found, as JSON.


@frozen(kw_only=True)
class AnnouncePromotion(Request[None]):
    """Stop a member of an earlier epoch. The response body is a `SiteStatus`. Code 59140."""

    code = RequestCode.ANNOUNCE_PROMOTION
    term: int
    ledger_folders: str


@frozen(kw_only=True)
class FenceMember(Request[None]):
    """Make a member reject the old site. The response body is a `SiteStatus`. Code 59034."""

    code = RequestCode.FENCE_MEMBER
    term: int


@frozen(kw_only=True)
class TakeOver(Request[None]):
    """Make a fenced member the first leader of its promoted site. Code 59035."""

    code = RequestCode.TAKE_OVER
    term: int


@frozen(kw_only=True)
class RejoinSite(Request[None]):
    """Make a superseded member replace its log with that of the promoted site. Code 59036."""

    code = RequestCode.REJOIN_SITE


@frozen(kw_only=True)
class StandbyLag:
    """What a promotion with one standby member's data would lose."""

    behind_ms: int
    """The length of the period whose writes the member may lack."""
    messages: int | None = None
    """The number of messages that the member lacks, or None if it has not reached a leader since it
    started. Without contact, this omits whatever the other site has stored in the meantime.
    """
    missing_chunks: int = 0
    """The number of the archive's chunks that the member cannot read."""
    in_contact: bool = False
    """Whether the leader has just responded to the member."""
    copying: bool = False
    """Whether the member is copying the whole log. Its old log remains usable until then."""
    different_settings: tuple[str, ...] = ()
    """The settings that differed from the leader's at the last contact."""


@frozen(kw_only=True)
class SiteMember:
    """A member, as recorded in its broker group's log."""

    node: str
    """The member's name."""
    site: str
    """The name of its site."""
    address: str
    """Its client address, or empty if it has never connected."""


@frozen(kw_only=True)
class LogPlace:
    """An entry of the log."""

    index: int
    term: int


@frozen(kw_only=True)
class SiteStatus:
    """One member's view of its broker group's sites."""

    broker_name: str
    """The name of the broker group."""
    node: str
    """The member's name."""
    site: str
    """The name of the member's site."""
    state: str
    """One of `active`, `standby`, `switching`, `joining` (it has no usable log yet), `fenced` (a
    promotion has not reached its log yet) and `superseded` (it waits to rejoin after a promotion).
    """
    rejoining: bool = False
    """Whether a superseded member is copying the promoted log. It keeps its own until then."""
    leads: bool
    """Whether the member is the leader and accepts writes."""
    electable: bool = True
    """Whether the member has enough disk space to be the leader."""
    refuses_sends: bool = False
    """Whether the member's disk is below its floor, so that it would reject sends as the leader."""
    clock_skew_ms: int = 0
    """How far the member's wall clock is ahead of the group time, or 0 if the skew is tolerable."""
    term: int
    """The member's Raft term."""
    commit_index: int
    """The last entry that the member knows to be committed."""
    last_index: int
    """The last entry of the member's log."""
    terms: tuple[LogPlace, ...] = ()
    """The entry at `commit_index`, and the first entry of each later term."""
    messages: int = 0
    """The number of messages that the broker group has ever stored."""
    members: tuple[SiteMember, ...] = ()
    """The members at both sites."""
    voters: tuple[str, ...] = ()
    """The members that count in a promotion of this member's site."""
    arrivals: tuple[str, ...] = ()
    """The new members that do not count in a promotion yet. It is empty without a usable log."""
    settings: Mapping[str, str] = Factory(dict)
    """The settings that decide how the broker group behaves while this member leads."""
    is_registered: bool | None = None
    """Whether a name server has accepted the member, or None if that is unknown."""
    lag: StandbyLag | None = None
    """The member's lag, unless its site is active, or was when its log ended."""
    fork: LogPlace | None = None
    """The last entry that was kept in the latest promotion."""
    fork_commit_index: int = 0
    """The last entry that was known to be committed at that promotion."""
    epoch_ends: tuple[LogPlace, ...] = ()
    """The fork of each promotion that is still in the member's log."""
    cluster_id: str = ""
    """The member's `cluster_id` setting."""
    fingerprint: str = ""
    """The `ledgerFolders` of the member's registration, or empty if they are unknown."""
    directory_id: str = ""
    """The id of the member's data directory, in hexadecimal."""
    roster: SiteRoster | None = None
    """The configuration in the member's log."""
    knows_of_removal: bool = False
    """Whether the member has learned that it was removed after its log ends."""
    has_caught_up: bool = False
    """Whether it has caught up with a leader since it started. Release 0.11 omits this."""

    @property
    def has_reached_leader(self) -> bool:
        """Whether a leader has treated it as a member since it started."""
        return self.has_caught_up or (self.lag is not None and self.lag.messages is not None)

    @property
    def address(self) -> str:
        """The member's client address according to its own log, or empty if that lacks it."""
        return next((member.address for member in self.members if member.node == self.node), "")

    @property
    def log_end(self) -> tuple[int, int]:
        """The term and the index of the last entry, which are higher in a more recent log."""
        return max((place.term for place in self.terms), default=0), self.last_index

    @property
    def log_epoch(self) -> int:
        """The epoch in which the log ends. The member's term may already be in a later one."""
        return epoch_of(self.log_end[0])

    @property
    def has_log(self) -> bool:
        """Whether the member has the log, except perhaps for the entry that admitted it."""
        return self.state != "joining" or self.node in self.arrivals

    def is_removed(self, newest: SiteRoster | None) -> bool:
        """Check whether the member or a newer roster shows that the group has removed it."""
        if newest is None or (newest.term, newest.index) <= self.log_end:
            return self.knows_of_removal
        is_replaced = newest.has_other_directory(self.node, self.directory_id)
        return self.knows_of_removal or is_replaced or self.node not in newest.members

    def is_of_other_group(self, fingerprint: str) -> bool:
        """Check whether the member is certainly not in the group that has this fingerprint."""
        own, other = (set(text.split(",")) - {""} for text in (self.fingerprint, fingerprint))
        return bool(own and other) and own.isdisjoint(other) and self.state != "joining"
