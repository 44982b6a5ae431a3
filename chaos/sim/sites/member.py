"""One member as an immutable value, and the product's rules applied to it."""

from collections.abc import Coroutine
from copy import copy
from functools import cache
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, cast

from attrs import evolve, frozen

from dledger_py.broker.sites.handler import roster_of
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.consensus.driver import Driver
from dledger_py.ledger.consensus.site_gate import SiteGate
from dledger_py.ledger.membership import member_info
from dledger_py.ledger.membership.member_info import Details
from dledger_py.ledger.membership.members import Members
from dledger_py.ledger.membership.site_control import SiteControl
from dledger_py.ledger.peers.peer_frames import Hello
from dledger_py.raft.config import RaftConfig
from dledger_py.raft.log_view import LogView
from dledger_py.raft.membership import Configuration
from dledger_py.raft.raft import Raft
from dledger_py.raft.types import Event, HardState, NodeId, Persist, Persisted, TermLearned
from dledger_py.remoting.commands.sites import LogPlace, SiteMember, SiteStatus
from dledger_py.storage import DirectoryId

SITES: Final = {"m": "main", "w": "west"}
"""The site of a member, by the first letter of its name."""

GENERATIONS_MAX: Final = 16
"""A directory's id consists of the member's name and a generation below this number."""


@frozen(eq=False)
class Log:
    """The term and the configuration of each entry. Equal logs are one object, to hash quickly."""

    entries: tuple[tuple[int, Configuration], ...] = ()


@cache
def appended(log: Log, term: int, configuration: Configuration) -> Log:
    return Log((*log.entries, (term, configuration)))


EMPTY_LOG: Final = Log()


class Member(NamedTuple):
    """A data directory. It is shown with one apostrophe for each earlier one of that name."""

    name: NodeId
    generation: int = 0
    log: Log = EMPTY_LOG
    commit: int = 0
    term: int = 0
    has_voted: bool = False
    """Whether it has accepted the fence of `term`, and has not followed a leader since."""
    is_rejoining: bool = False
    knows_of_removal: bool = False
    informants: tuple[Member, ...] = ()
    """The senders of the hellos whose configurations it has adopted since it started."""

    def __str__(self) -> str:
        return self.name + "'" * self.generation

    @property
    def site(self) -> str:
        return SITES[self.name[0]]

    @property
    def directory_id(self) -> int:
        return int.from_bytes(self.name.encode()) * GENERATIONS_MAX + self.generation

    @property
    def details(self) -> Details:
        return Details(address=f"{self.name}:1", directory_id=self.directory_id)

    def in_term(self, term: int) -> Member:
        return self._replace(term=term, has_voted=False) if term > self.term else self


def founders(voters: int, standbys: int) -> list[Member]:
    """Return the members of an established group."""
    members = [Member(NodeId(f"m{number}")) for number in range(voters)]
    members += [Member(NodeId(f"w{number}")) for number in range(standbys)]
    names = tuple(member.name for member in members)
    details = ((m.name, member_info.encode(evolve(m.details, site=m.site))) for m in members)
    first = Configuration(voters=names[:voters], learners=names[voters:], details=tuple(details))
    return [m._replace(log=appended(EMPTY_LOG, 1, first), commit=1, term=1) for m in members]


def stub(**attributes: object) -> Any:
    """Return a substitute for a part of the product that does I/O."""
    return SimpleNamespace(**attributes)


def complete[ResultT](coroutine: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Run a coroutine that has nothing to wait for."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast("ResultT", stop.value)
    raise AssertionError(f"{coroutine} has blocked")


class Process:
    """The product's objects for a member that has just started. It is also their `Driver`."""

    def __init__(self, member: Member) -> None:
        entries = list(enumerate(member.log.entries, 1))
        starts = {term: index for index, (term, _) in reversed(entries)}
        log = LogView(
            last_index=len(entries),
            terms=sorted((index, term) for term, index in starts.items()),
            configurations=[(index, configuration) for index, (_, configuration) in entries],
        )
        vote = member.name if member.has_voted else None
        self.core = core = Raft(
            config=RaftConfig(node=member.name, members=(NodeId("seed"),), joining=True),
            log=log,
            hard_state=HardState(term=member.term, vote=vote, commit=member.commit),
            random=lambda _: 0,
        )
        self.members = members = Members(
            _settings(member.name, join=bool(member.generation) or member.site != "main"),
            member.details,
            DirectoryId(member.directory_id, predates_id=False),
            core.configuration,
            log.configuration_index,
            last_term=lambda: log.last_term,
        )
        for informant in member.informants:
            members.record_hello(hello(informant, member.name))
        self.site_gate = SiteGate(core, members, stub(), None, stub(), stub())
        disk = stub(durable_index=log.last_index)
        self.sites = SiteControl(core, cast("Any", self), members, disk, stub())

    def post(self, event: Event) -> None:
        for effect in self.core.step(event):
            if isinstance(effect, Persist):
                self.post(Persisted(write=effect.write))


view: Final = cache(Process)
"""Returns a shared `Process`, which the caller must not change."""


@cache
def _settings(name: str, *, join: bool) -> LedgerConfig:
    peers = {name: f"{name}:1", "seed": "seed:1"}
    return LedgerConfig(node=name, peers=peers, data_dir="unused", join=join)


@cache
def hello(sender: Member, receiver: str) -> Hello:
    driver: Any = object.__new__(Driver)
    driver._core, driver._members = view(sender).core, view(sender).members
    driver._applier = stub(applied_term=driver._core.log.term_at(sender.commit))
    driver._incarnation = 1
    return Driver.hello(driver, receiver)


def after_hellos(receiver: Member, *senders: Member) -> Members:
    members = copy(view(receiver).members)
    members._reported_details = dict(members._reported_details)
    for sender in senders:
        members.record_hello(hello(sender, receiver.name))
    return members


@cache
def accepts(receiver: Member, sender: Member) -> bool:
    members, greeting = view(receiver).members, hello(sender, receiver.name)
    return not (members.rejection(greeting) or members.directory_rejection(greeting))


@cache
def reaches(sender: Member, receiver: Member) -> bool:
    """Check whether the sender connects, or connects back, and its hello is accepted."""
    dials = receiver.name in view(sender).core.peers or (
        sender.name in view(receiver).core.peers and accepts(sender, receiver)
    )
    return dials and accepts(receiver, sender)


@cache
def informed(receiver: Member, sender: Member) -> Member | None:
    """Return what the receiver becomes if it adopts the configuration in the sender's hello."""
    if not reaches(sender, receiver):
        return None
    members, events = after_hellos(receiver), list[TermLearned]()
    links = stub(set_members=_ignore, add_non_member=_ignore, by_peer={})
    driver = stub(_members=members, _core=view(receiver).core, _links=links, post=events.append)
    driver._update_electability = driver._on_members = _ignore
    Driver.found(driver, hello(sender, receiver.name))
    if members._reported_roster is view(receiver).members._reported_roster:
        return None
    informants = (*receiver.informants, sender)
    return receiver._replace(informants=informants).in_term(events[0].term if events else 0)


def _ignore(*_: object) -> None:
    pass


@cache
def votes_for(voter: Member, candidate: Member) -> bool:
    return voter == candidate or (
        voter.name in view(candidate).members.voters
        and reaches(candidate, voter)
        and reaches(voter, candidate)
        and voter.term <= candidate.term
        and recency(voter) <= recency(candidate)
        and not view(voter).site_gate.is_superseded_by(candidate.term)
        and after_hellos(voter, candidate).has_vote
    )


@cache
def recency(member: Member) -> tuple[int, int]:
    return view(member).members.position


@cache
def status(member: Member, *, leads: bool = False) -> SiteStatus:
    """Describe a member as `SiteHandler` does. Its client address is its name."""
    members, sites = view(member).members, view(member).sites
    summary = sites.log_summary()
    return SiteStatus(
        broker_name="broker",
        node=member.name,
        site=members.own_site,
        state=sites.state,
        leads=leads,
        term=member.term,
        commit_index=summary.commit,
        last_index=summary.last_index,
        terms=tuple(LogPlace(index=index, term=term) for index, term in summary.terms),
        members=tuple(
            SiteMember(node=m.name, site=m.site, address=m.name) for m in members.views()
        ),
        voters=members.voters_at(members.own_site),
        arrivals=() if members.is_newcomer else members.arrivals,
        fingerprint=members.fingerprint(),
        directory_id=f"{member.directory_id:x}",
        roster=roster_of(members),
        knows_of_removal=member.knows_of_removal,
    )
