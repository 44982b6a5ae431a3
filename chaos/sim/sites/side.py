"""What the members on one side of a partition do, on their own and at an operator's command."""

from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from typing import Any
from unittest.mock import patch

from chaos.sim.sites.member import (
    Member,
    Process,
    after_hellos,
    appended,
    complete,
    informed,
    reaches,
    recency,
    status,
    stub,
    view,
    votes_for,
)
from dledger_py.admin import GroupSites
from dledger_py.admin.sites.sites import SiteAdmin
from dledger_py.broker.sites import promotion
from dledger_py.client.errors import ClientError
from dledger_py.ledger.errors import ChangeRefused
from dledger_py.ledger.membership import moves
from dledger_py.ledger.membership.member_info import Details
from dledger_py.ledger.membership.updater import MembershipUpdater
from dledger_py.raft.membership import Forbidden
from dledger_py.raft.types import Change, NodeId, Remove
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.sites import FenceMember, PromoteSite, SiteStatus, TakeOver
from dledger_py.remoting.router import Refused

type Side = tuple[Member, ...]
"""Members that can reach each other. They have different names, and are sorted by them."""

type Stages = tuple[Side, ...]
"""What a side looks like at each point at which a step can be interrupted, and at its end."""


class Violation(Exception):
    """A property does not hold. The message names the kind of violation, and no member."""


def updated(side: Iterable[Member], *changed: Member) -> Side:
    return tuple(sorted({member.name: member for member in (*side, *changed)}.values()))


@cache
def connected(side: Side) -> Side:
    """Exchange hellos, and then terms with the voters, until no member changes."""
    for sender in sorted(side, key=recency, reverse=True):
        for receiver in side:
            if sender.log is not receiver.log and (after := informed(receiver, sender)):
                return connected(updated(side, after))
    for candidate in filter(_campaigns, side):
        for voter in side:
            is_asked = voter.term > candidate.term and voter.name in view(candidate).members.voters
            if is_asked and reaches(candidate, voter) and reaches(voter, candidate):
                return connected(updated(side, candidate.in_term(voter.term)))
    return side


@cache
def _campaigns(member: Member) -> bool:
    return view(member).core.may_campaign() and view(member).members.has_vote


@cache
def electable(side: Side) -> list[Member]:
    """Return the members that can win an election, starting with the most recent log."""
    winners = []
    for candidate in filter(_campaigns, side):
        voters = {voter.name: voter for voter in side if votes_for(voter, candidate)}
        if view(candidate).core.configuration.is_majority(voters):
            if not all(is_listed(voter, candidate) for voter in voters.values()):
                raise Violation("a directory votes in the place of another")
            winners.append(candidate)
    return sorted(winners, key=recency, reverse=True)


def is_listed(member: Member, leader: Member) -> bool:
    return view(leader).members.directory_id_of(member.name) == member.directory_id


def has_seat(member: Member, leader: Member) -> bool:
    """Check whether the leader lists the member's name, and no other directory for it."""
    details = view(leader).members.details.get(member.name)
    return details is not None and details.directory_id in (0, member.directory_id)


def leader_of(side: Side) -> Member | None:
    return next(iter(electable(connected(side))), None)


@cache
def _following(member: Member, leader: Member) -> Member:
    """Return what a member becomes when it is on the same side as a leader."""
    is_sent_to = member.name in view(leader).core.peers and reaches(leader, member)
    if member != leader and not is_sent_to:
        return member
    if member.term > leader.term or recency(member) > recency(leader):
        return member
    keeps_log = view(member).site_gate.is_superseded_by(leader.term) and not member.is_rejoining
    if member != leader and (keeps_log or not reaches(member, leader)):
        return member.in_term(leader.term)
    return Member(member.name, member.generation, leader.log, len(leader.log.entries), leader.term)


def _peers(side: Side, leader: Member) -> Side:
    names = view(leader).core.peers
    return tuple(m for m in side if m.name in names and reaches(leader, m) and reaches(m, leader))


class _Updater(MembershipUpdater):
    def _replication_objection(self, name: str) -> str | None:
        matches = {str(peer.peer): peer.match for peer in self.core.statistics().peers}
        return None if matches[name] else "it lacks the log"


@cache
def _next_change(leader: Member, peers: Side) -> Change | None:
    core = view(leader).core
    matches = {peer.name: peer.commit for peer in peers if peer.log is leader.log}
    progress = stub(peers=[stub(peer=name, match=matches.get(name, 0)) for name in core.peers])
    leading = stub(
        term=core.term, log=core.log, configuration=core.configuration, statistics=lambda: progress
    )
    updater = _Updater(after_hellos(leader, *peers), stub(view=None), leading, stub())
    return complete(updater._next_change())


def _committed(side: Side, leader: Member, change: Change) -> Side:
    """Commit a change. **Raises** Forbidden if it is invalid or lacks a majority."""
    configuration = view(leader).core.configuration.changed(change)
    followers = [m for m in (leader, *_peers(side, leader)) if m.log is leader.log]
    if not configuration.is_majority([member.name for member in followers]):
        raise Forbidden("the new voters have no majority")
    log = appended(leader.log, leader.term, configuration.final_configuration())
    told = (m for m in followers if m == leader or m.name in log.entries[-1][1].members)
    return updated(side, *(m._replace(log=log, commit=len(log.entries)) for m in told))


def restarted(side: Side) -> Side:
    return tuple([m._replace(informants=()) if m.informants else m for m in side])


@cache
def run(start: Side) -> Stages:
    """Return the stages through which a side passes until nothing more happens."""
    side = connected(start)
    for leader in electable(side):
        peers = _peers(side, leader)
        if (term := max(member.term for member in (leader, *peers))) > leader.term:
            after = updated(side, leader.in_term(term))
        else:
            after = tuple([_following(member, leader) for member in side])
        callers = tuple([member for member in side if reaches(member, leader)])
        if restarted(after) == restarted(side) and (change := _next_change(leader, callers)):
            after = _committed(side, leader, change)
        if restarted(after) != restarted(side):
            return start, *run(restarted(after))
    return start, restarted(tuple([_watching(member, electable(side)) for member in side]))


def _watching(member: Member, leaders: list[Member]) -> Member:
    """Let a member without a leader find out that it has been removed, as `GroupWatch` does."""
    if not leaders or any(member.log is leader.log for leader in leaders):
        return member
    is_behind = 0 < member.commit < leaders[0].commit and recency(member) < recency(leaders[0])
    is_removed = is_behind and not has_seat(member, leaders[0])
    return member._replace(knows_of_removal=True) if is_removed else member


@cache
def remove(side: Side, name: NodeId) -> Stages:
    """Return the stages of a removal from a side that is at rest, or none if it is refused."""
    if leader := leader_of(side):
        with suppress(Forbidden):
            return run(restarted(_committed(connected(side), leader, Remove(node=name))))
    return ()


@cache
def add(side: Side, new: Member) -> Stages:
    """Return the stages of an addition, as for `remove`."""
    if (leader := leader_of(side)) is None or new.name in view(leader).members.names:
        return ()
    details = Details(address=new.details.address, site=new.site, arriving=new.site != leader.site)
    change = moves.addition(view(leader).members, new.name, details)
    return run(updated(restarted(_committed(connected(side), leader, change)), new))


def replace(side: Side, new: Member) -> Stages:
    """Return the stages of `Admin.replace_member`, as for `remove`."""
    if leader := leader_of(side):
        change = moves.replacement(view(leader).members, new.name, new.details.address)
        with suppress(Forbidden):
            return run(updated(restarted(_committed(connected(side), leader, change)), new))
    return ()


def site_status(side: Side, leader: str = "") -> GroupSites:
    return GroupSites.of("broker", {m.name: status(m, leads=m.name == leader) for m in side}, ())


@cache
def rejoin(side: Side) -> Stages:
    """Return the stages of `SiteAdmin.rejoin_site`, as for `remove`."""
    superseded = [member for member in side if status(member).state == "superseded"]
    if not superseded or not (leader := leader_of(side)):
        return ()
    group = site_status(side, leader.name)
    if group.highest_term > leader.term:
        return ()
    marked = [m._replace(is_rejoining=True) for m in superseded if m.name in group.statuses]
    stages = run(updated(side, *marked))
    for member in marked:
        if group.is_refused(member.name) and member.name not in group.non_members:
            stages += replace(stages[-1], member)
    return stages


@cache
def _handle(member: Member, term: int, *, takes_over: bool) -> Member:
    process = Process(member)
    if not takes_over:
        complete(process.sites.fence(term))
        return member._replace(term=process.core.term, has_voted=bool(process.core.vote))
    process.sites.take_over(term)
    return member._replace(log=appended(member.log, term, process.core.configuration))


async def _nothing(*_: object) -> tuple[()]:
    return ()


@cache
def promote(side: Side, site: str) -> Stages:
    """Return the stages of `SiteAdmin.promote_site`, or none if it changes nothing."""
    stages = [side]

    async def request_statuses(
        broker: Any, nodes: Iterable[str], request: object
    ) -> tuple[dict[str, SiteStatus], dict[str, str]]:
        statuses, fingerprint = {}, broker.ledger.members.fingerprint()
        for member in [m for m in stages[-1] if m.name in nodes and m.site == site]:
            with suppress(ChangeRefused):
                after = member
                if isinstance(request, FenceMember | TakeOver):
                    after = _handle(member, request.term, takes_over=isinstance(request, TakeOver))
                    stages.append(updated(stages[-1], after))
                if not status(after).is_of_other_group(fingerprint):
                    statuses[str(member.name)] = status(after)
        return statuses, {node: "no response" for node in nodes if node not in statuses}

    async def ask(address: str, request: PromoteSite, _body: bytes, **_: object) -> object:
        process = next(view(member) for member in side if member.name == address)
        peers, config = process.core.peers, process.members.config
        broker = stub(ledger=process, config=config, other_members=lambda: peers)
        return stub(body=encode_body(await promotion.promote(broker, request)))

    async def announce(group: GroupSites, chosen: SiteStatus, term: int) -> object:
        listed = {member.node for member in group.members if member.site != chosen.site}
        told = (m for m in side if not status(m).is_of_other_group(chosen.fingerprint))
        stages.append(updated(side, *(m.in_term(term) for m in told if m.name in listed)))
        return [], {}

    admin = stub(_ask=ask, _announce=announce, _wait_for_leader=_nothing, _stopped_since=_nothing)
    with (
        suppress(Refused, ClientError),
        patch.object(promotion, "request_statuses", request_statuses),
    ):
        group = site_status(side)
        complete(SiteAdmin.promote_site(admin, group, site, accept_data_loss=True, force=True))
    return (*stages[1:], *run(stages[-1])) if stages[-1] != side else ()
