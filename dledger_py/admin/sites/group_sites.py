"""What an operator knows about a broker group's two sites. This module does no I/O."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, Self

from attrs import Factory, asdict, evolve, frozen

from dledger_py.admin.records import MemberState, UnknownName
from dledger_py.client.errors import ClientError, Refused, Unreachable
from dledger_py.monitoring.succession import Profile, Succession, standby_objections
from dledger_py.remoting.commands.routes import ClusterInfo
from dledger_py.remoting.commands.site_rosters import SiteRoster, newest_roster
from dledger_py.remoting.commands.sites import SiteMember, SiteStatus, StandbyLag
from dledger_py.terms import MAIN_SITE, epoch_of, is_promoted_in

_ACTIVE_STATES: Final = ("active", "switching")


@frozen(kw_only=True)
class GroupSites:
    """The members of one broker group at both sites."""

    broker_name: str
    """The name of the broker group."""
    members: tuple[SiteMember, ...]
    """The members according to the most recent log, or empty if no member responded."""
    statuses: Mapping[str, SiteStatus]
    """The status of each member that responded, by name."""
    failures: Mapping[str, ClientError] = Factory(dict)
    """The reason why an address returned no status of this group, by address."""
    routed_leaders: frozenset[str] = frozenset()
    """The addresses that any name server lists as the group's leader."""
    address_failures: Mapping[str, str] = Factory(dict)
    """The reason why the stable address of an inactive site does not lead to it, by site."""
    leftovers: Mapping[str, SiteStatus] = Factory(dict)
    """The superseded members of an earlier group with this name, as after a restore, by address."""
    registration_gaps: Mapping[str, str] = Factory(dict)
    """A description of the name servers that lack a standby member, by the member's address."""
    actual_site: str = ""
    """The site of the group's machines, if the other groups show that it is not `main`."""
    rivals: tuple[str, ...] = ()
    """The addresses of the members that were promoted apart from the rest of their site."""

    @classmethod
    def of(
        cls,
        name: str,
        results: Mapping[str, SiteStatus | ClientError],
        routed_leaders: Collection[str],
    ) -> Self:
        """Combine the responses from all known addresses, at which another group may be running."""
        failures = {at: error for at, error in results.items() if isinstance(error, ClientError)}
        responses = {at: status for at, status in results.items() if isinstance(status, SiteStatus)}
        named = {at: status for at, status in responses.items() if status.broker_name == name}
        # A group that was founded by mistake has no messages, and must not hide a superseded site.
        is_served = any(s.leads and s.messages and at in routed_leaders for at, s in named.items())
        reference = max(
            (status for status in named.values() if not is_served or status.state != "superseded"),
            key=lambda status: (len({member.site for member in status.members}), _recency(status)),
            default=None,
        )
        own = {}
        for address, status in responses.items():
            if (
                not reference
                or status.broker_name != name
                or status.is_of_other_group(reference.fingerprint)
            ):
                failures[address] = Refused("a member of another broker group is at its address")
            else:
                own[address] = status
        refused = _refused_directories(own)
        statuses, addresses = {}, {}
        # Several directories may have one name, and the last one is shown.
        for address in sorted(own, key=lambda at: (own[at].leads, at not in refused)):
            node = own[address].node
            statuses[node], addresses[node] = own[address], address
        if leaders := [status for status in statuses.values() if status.leads]:
            leader = max(leaders, key=_recency)
            for node, status in statuses.items():
                if status.lag and not status.lag.in_contact:
                    statuses[node] = _compared(status, leader)
        members = {  # An old site may still run members that the promoted site has removed.
            member.node: member
            for status in statuses.values()
            for member in status.members
            if member.node == status.node and status.state == "superseded"
        }
        if statuses:
            members |= {m.node: m for m in max(statuses.values(), key=_recency).members}
        for node, member in members.items():  # A lost replacement may be on another machine.
            if addresses.get(node) in refused and member.address not in refused:
                members[node] = evolve(member, address=addresses[node])
        return cls(
            broker_name=name,
            members=tuple(sorted(members.values(), key=lambda m: (m.site, m.node))),
            statuses={node: status for node, status in statuses.items() if node in members},
            failures=failures,
            rivals=_rivals(own),
            routed_leaders=frozenset(filter(None, routed_leaders)),
            leftovers={
                address: status
                for address, status in named.items()
                if status.state == "superseded"
                and address in failures.keys() - {member.address for member in members.values()}
            },
        )

    @property
    def highest_term(self) -> int:
        """The highest term of any member that responded."""
        return max((status.term for status in self.statuses.values()), default=0)

    @property
    def outdated(self) -> tuple[str, ...]:
        """The members that serve clients although the other site has been promoted since.

        This includes a member that did not respond, if a name server lists it as the leader.
        """
        term, leader = self.highest_term, self.leader
        active_site = leader.site if leader and epoch_of(leader.term) == epoch_of(term) else None

        def is_outdated(member: SiteMember) -> bool:
            if (
                not epoch_of(term)
                or is_promoted_in(member.site, term)
                or member.site == active_site
            ):
                return False
            if (status := self.statuses.get(member.node)) is not None:
                return status.state in _ACTIVE_STATES and epoch_of(status.term) < epoch_of(term)
            return active_site is not None and member.address in self.routed_leaders

        return tuple(member.node for member in self.members if is_outdated(member))

    @property
    def split_brain(self) -> str:
        """An explanation of why two parts of the group may accept writes, or an empty string."""
        if self.rivals:
            return (
                "SPLIT BRAIN: a site was promoted twice, and each part may acknowledge writes that "
                f"the other lacks; stop {', '.join(self.rivals)}, where a removal was missed, and "
                "save the messages there with 'dledger log backup'"
            )
        return self.describe_outdated() if self.outdated else ""

    def describe_outdated(self) -> str:
        """Explain what `outdated` means and what to do about it."""
        sites = {member.node: member.site for member in self.members}
        old_site = sites[self.outdated[0]]
        (new_site,) = set(sites.values()) - {old_site} or {"SITE"}
        return (
            f"SPLIT BRAIN: {new_site} was promoted, but {old_site} has not learned of it, and may "
            f"acknowledge writes that are then lost ({', '.join(self.outdated)}); to stop "
            f"{old_site}, run 'dledger site promote {new_site} --accept-data-loss'"
        )

    def describe_failures(self) -> str:
        """Return the reasons why members count as down, in parentheses after a space."""
        down = (member.node for member in self.members if member.node not in self.statuses)
        reasons = [f"{node}: {self.failure_of(node)}" for node in down]
        text = "; ".join(reasons or map(str, self.failures.values()))
        return f" ({text})" if text else ""

    def failure_of(self, node: str) -> str | None:
        """Return the reason why a member counts as down, or None if it has responded."""
        if node in self.statuses:
            return None
        return str(self.failures.get(self.address_of(node), "its address is not known"))

    @property
    def leader(self) -> SiteStatus | None:
        """The status of the leader with the highest term, or None if no leader responded."""
        leaders = (status for status in self.statuses.values() if status.leads)
        return max(leaders, key=lambda status: status.term, default=None)

    @property
    def best_standby(self) -> SiteStatus | None:
        """The status of the standby member that lags least, or None if none responded."""
        members = (s for s in self.statuses.values() if not s.is_removed(self.roster))
        standbys = (s for s in members if s.state == "standby" and s.lag)
        return _newest(standbys)

    @property
    def non_members(self) -> tuple[str, ...]:
        """The superseded processes that the leader does not list, and so never sends its log to."""
        listed = {member.node for member in self.leader.members} if self.leader else self.statuses
        superseded = (node for node, s in self.statuses.items() if s.state == "superseded")
        return tuple(sorted(n for n in superseded if n not in listed or self._is_elsewhere(n)))

    @property
    def roster(self) -> SiteRoster | None:
        """The newest configuration among the members that have responded."""
        return newest_roster(status.roster for status in self.statuses.values())

    def is_refused(self, node: str) -> bool:
        """Check whether the leader lists another data directory for a member that has responded."""
        roster = self.leader.roster if self.leader else None
        return bool(roster and roster.has_other_directory(node, self.statuses[node].directory_id))

    def _is_elsewhere(self, node: str) -> bool:
        """Check whether the listed directory with this name belongs to another machine."""
        listed = {m.node: m.address for m in self.leader.members} if self.leader else {}
        return self.is_refused(node) and listed.get(node) != self.address_of(node)

    def describe_non_member(self, node: str) -> str:
        """Explain what to do with one of `non_members` once it has given up its log."""
        address = self.address_of(node)
        if self._is_elsewhere(node):
            return (
                f"{node} is on another machine according to the promoted site, so {address} "
                f"receives no copy; to use it instead, run 'dledger admin replaceMember -b "
                f"{self.broker_name} -m {node} -a PEER_ADDRESS'"
            )
        return (
            f"{node} is not a member according to the promoted site, so it receives no copy; run "
            f"'dledger machine replace OLD {address}' to use it in place of the member OLD, or "
            f"'dledger machine remove {address}'"
        )

    def describe_leftover(self, address: str) -> str:
        """Explain how to reuse the machine of one of `leftovers`."""
        status = self.leftovers[address]
        text = f"{status.node} has a superseded log of an earlier broker group with this name"
        removal = f"'dledger machine remove {address}'"
        if status.rejoining:
            return f"{text}, which {removal} deletes"
        return (
            f"{text}; it cannot be exported, but 'dledger log backup' can save it. To delete it, "
            f"run 'dledger site rejoin {status.site} --accept-data-loss' and then {removal}"
        )

    def leftovers_at(self, site: str) -> list[str]:
        """Return the addresses of those `leftovers` that were at a site."""
        return sorted(address for address, status in self.leftovers.items() if status.site == site)

    def warnings_about(self, site: str) -> list[str]:
        """Return the reasons why an inactive site would not serve clients as the leader does."""
        warnings = [describe_misnamed(self.actual_site)] if self.actual_site else []
        for node, status in sorted(self.statuses.items()):
            if status.site != site or status.state != "standby":
                continue
            if status.is_removed(self.roster):
                warnings.append(f"{node} has been removed, so it does not count in a promotion")
            if gap := self.registration_gaps.get(self.address_of(node)):
                warnings.append(f"{node} {gap}")
            if status.lag and (names := status.lag.different_settings):
                warnings.append(f"{node} differs from the active site in {', '.join(names)}")
            warnings += standby_objections(status, self._leader_profile)
        return [*warnings, *filter(None, [self.address_failures.get(site)])]

    def promotion_objection(self, site: str) -> str | None:
        """Return the reason why *site* could not be promoted once the other is lost, or None."""
        succession = self._succession(site)
        objection = succession.promotion_objection(_newest(succession.candidates.values()))
        return objection or self.membership_doubt(site)

    def membership_doubt(self, site: str) -> str | None:
        """Return the reason why a promotion of *site* must be forced, or None."""
        others = {m.node: self.statuses.get(m.node) for m in self.members if m.site != site}
        return self._succession(site).membership_doubt(others)

    def readiness_at(self, site: str) -> dict[str, bool]:
        """Return the members that count in a promotion of *site*, and whether each is ready.

        A ready member takes part in a promotion, would count in a switch, and clients can find it.
        """
        succession = self._succession(site)
        chosen = _newest(succession.candidates.values())
        if chosen is None:
            return dict.fromkeys(succession.voters, False)
        ready = succession.present_members().intersection(succession.candidates)
        ready -= succession.unready(self._leader_profile).keys()
        return {
            node: node in ready
            and site not in self.address_failures
            and self.address_of(node) not in self.registration_gaps
            for node in succession.voters_after(chosen)
        }

    def _succession(self, site: str) -> Succession:
        """Return what the coordinator of a promotion would find."""
        nodes = [member.node for member in self.members if member.site == site]
        statuses = {node: self.statuses[node] for node in nodes if node in self.statuses}
        coordinator = _newest(status for status in statuses.values() if status.has_log)
        roster = coordinator.roster if coordinator else self.roster
        return Succession(
            site=site,
            voters=roster.voters_at(site) if roster else nodes,  # No member has a log.
            statuses=statuses,
            failures={node: failure for node in nodes if (failure := self.failure_of(node))},
            roster=self.roster,
        )

    @property
    def _leader_profile(self) -> Profile:
        """The leader's profile. Without a leader, a successor must at least be registered."""
        return Profile.of_status(self.leader) if self.leader else Profile(is_registered=True)

    def address_of(self, node: str) -> str:
        """Return a member's client address."""
        return next(member.address for member in self.members if member.node == node)

    def responding_at(self, site: str) -> list[SiteStatus]:
        """Return the statuses of a site's members, starting with the most recent log.

        **Raises** UnknownName if the site does not exist, and Unreachable if no member responded.
        """
        sites = sorted({member.site for member in self.members})
        if sites and site not in sites:
            raise UnknownName(f"there is no site {site!r} (the sites are {', '.join(sites)})")
        nodes = [m.node for m in self.members if m.site == site and m.node in self.statuses]
        if not nodes:
            reason = f"none of its members responded{self.describe_failures()}"
            raise Unreachable(f"the site {site!r}", reason)
        return sorted((self.statuses[node] for node in nodes), key=_recency, reverse=True)


@frozen(kw_only=True)
class Promotion(SiteStatus):
    """The earlier status of the member whose log a promotion keeps, and the other site's fate.

    Its `lag` is the loss, and its `state` is `active` if no promotion was needed.
    """

    stopped: tuple[str, ...] = ()
    """The members of the other site that were still active, and that the promotion stops."""
    unreached: Mapping[str, str] = Factory(dict)
    """The other site's members and the name servers that were not notified, with the reasons."""
    still_active: tuple[str, ...] = ()
    """Those of `unreached` that had responded as active members, and so may accept writes."""

    @classmethod
    def of(
        cls,
        group: GroupSites,
        chosen: SiteStatus,
        others: Sequence[SiteStatus],
        unreached: Mapping[str, str],
    ) -> Self:
        """Combine the chosen member's status with those of the other site's members."""
        was_promoted_in = epoch_of(chosen.term) if chosen.state == "active" else None
        active = {
            node: status
            for node, status in group.statuses.items()
            if status.state in _ACTIVE_STATES and epoch_of(status.term) != was_promoted_in
        }
        stopped = [status for status in others if status.node in active]
        for status in stopped:  # The old leader knows exactly what the chosen log lacks.
            if active[status.node].leads:
                chosen = _compared(chosen, status, in_contact=True)
        return cls(
            **asdict(chosen, recurse=False),
            stopped=tuple(sorted(status.node for status in stopped)),
            unreached=unreached,
            still_active=tuple(sorted(active.keys() & unreached.keys())),
        )


def misnamed_sites(groups: Mapping[str, Iterable[SiteMember | MemberState]]) -> dict[str, str]:
    """Return the actual site of each group that is at `main` only by its own account.

    Founders always call their site `main`. The groups for which an operator has named a site show
    where the machines are.
    """
    sites = {
        name: {(m.node, m.address.rpartition(":")[0]): m.site for m in members if m.site}
        for name, members in groups.items()
    }
    named = {name: own for name, own in sites.items() if set(own.values()) != {MAIN_SITE}}
    misnamed = {}
    for name in sorted(sites.keys() - named.keys()):
        actual = {other[at] for other in named.values() for at in sites[name] if at in other}
        if len(actual) == 1 and MAIN_SITE not in actual:
            misnamed[name] = actual.pop()
    return misnamed


def describe_loss(lag: StandbyLag | None) -> str:
    """Describe in words what a promotion with this lag loses."""
    if lag is None:
        return "an unknown number of writes"
    count = (
        f"{lag.messages:,} message{'s' * (lag.messages != 1)}" if lag.messages is not None else ""
    )
    if not lag.in_contact:
        unknown = "whatever the other site has stored since the last contact"
        count = f"{count} and {unknown}" if lag.messages else unknown
    chunks = f", and {lag.missing_chunks:,} of the archive's chunks" if lag.missing_chunks else ""
    return f"up to {lag.behind_ms / 1000:,.1f} s of writes ({count}){chunks}"


def describe_misnamed(site: str) -> str:
    return (
        f"the group calls its only site {MAIN_SITE}, but its machines are at {site}; run 'dledger "
        "machine balance'"
    )


def registration_gaps(name: str, responses: Mapping[str, ClusterInfo | None]) -> dict[str, str]:
    """Describe the standby members that only some of a group's name servers list, by address.

    If those name servers are lost with the active site, nothing can find the member.
    """
    standbys, listed = set[str](), {}
    for server, info in responses.items():
        if info is None:
            continue
        standby = (info.standby_groups or {}).get(name)
        addresses = set(standby.members.values() if standby else ())
        standbys |= addresses
        if route := info.broker_addr_table.get(name):
            listed[server] = addresses.union(route.members.values())
    return {
        address: f"is not registered with the name server {' or '.join(lacking)}; check its namesrv"
        for address in standbys
        if (lacking := [server for server in listed if address not in listed[server]])
    }


def _refused_directories(statuses: Mapping[str, SiteStatus]) -> set[str]:
    """Return the addresses of those for which the most recent log lists another directory."""
    roster = max(statuses.values(), key=_recency).roster if statuses else None
    return {
        address
        for address, status in statuses.items()
        if roster
        and status.state != "joining"
        and roster.has_other_directory(status.node, status.directory_id)
    }


def _rivals(statuses: Mapping[str, SiteStatus]) -> tuple[str, ...]:
    """Return the addresses of the members whose latest promotion is not the only one of its epoch.

    Members that have missed a removal can be promoted in the same epoch as those that know of it.
    Their log was shorter, so they have the earlier fork.
    """
    epoch = max((status.log_epoch for status in statuses.values()), default=0)
    forks = {
        address: (status.fork.term, status.fork.index)
        for address, status in statuses.items()
        if status.fork and status.log_epoch == epoch
    }
    return tuple(sorted(address for address, fork in forks.items() if fork < max(forks.values())))


def _compared(status: SiteStatus, leader: SiteStatus, *, in_contact: bool = False) -> SiteStatus:
    """Count the messages that a standby member lacks, if it has the same history as a leader."""
    if status.lag is None or status.log_epoch != leader.log_epoch:
        return status
    messages = max(0, leader.messages - status.messages)
    return evolve(status, lag=evolve(status.lag, messages=messages, in_contact=in_contact))


def _newest(statuses: Iterable[SiteStatus]) -> SiteStatus | None:
    return max(statuses, key=_recency, default=None)


def _recency(status: SiteStatus) -> tuple[int, int]:
    return status.log_end
