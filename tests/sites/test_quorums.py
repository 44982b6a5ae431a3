"""Any two promotion quorums intersect, however the standby site changes (see `arrivals`).

The simulation keeps only the logs. The rules for changes and promotions are the real ones. It
samples what `chaos.sim.sites` does not enumerate: growth, moves, and changes that are undone.
"""

from collections import defaultdict
from contextlib import suppress
from itertools import combinations
from random import Random
from types import SimpleNamespace

import pytest
from attrs import evolve

from dledger_py.broker.sites.handler import roster_of
from dledger_py.broker.sites.promotion import _choose
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.errors import ChangeRefused
from dledger_py.ledger.membership import moves
from dledger_py.ledger.membership.arrivals import admission_objection
from dledger_py.ledger.membership.member_info import Details, decode, encode
from dledger_py.ledger.membership.members import Members
from dledger_py.monitoring.succession import Succession
from dledger_py.raft.membership import Configuration
from dledger_py.remoting.commands.sites import LogPlace, SiteStatus
from dledger_py.remoting.router import Refused
from dledger_py.storage import DirectoryId

CONFIG = LedgerConfig(node="n0", peers={"n0": "h:1"}, data_dir="nowhere")
LEADER = Details(address="h:1", directory_id=1)
STANDBY = evolve(LEADER, site="west")
STANDBYS_MAX = 5


class Group:
    """The logs of a leader and its standby members. An entry is a term and the members."""

    def __init__(self, seed):
        self.random, self.term, self.log = Random(seed), 1, ()
        self.reachable = [f"n{k + 1}" for k in range(self.random.randint(1, 4))]
        self.append({"n0": LEADER} | dict.fromkeys(self.reachable, STANDBY))
        self.logs = dict.fromkeys(self.reachable, self.log)
        self.committed, self.removed = 1, set()
        self.directories = defaultdict(lambda: 1)

    @property
    def members(self):
        return self.log[-1][1]

    def append(self, details):
        configuration = Configuration(
            voters=("n0",),
            learners=tuple(name for name in details if name != "n0"),
            details=tuple((name, encode(value)) for name, value in details.items()),
        )
        self.committed = len(self.log)
        members = Members(CONFIG, LEADER, DirectoryId(1, False), configuration, len(self.log) + 1)
        self.log += ((self.term, members),)

    def describe(self, name, **changes):
        details = self.members.details
        self.append(details | {name: evolve(details[name], **changes)})

    def apply(self, change):
        changed = self.members._configuration.changed(change)
        self.append({name: decode(raw) for name, raw in changed.details})

    def remove(self, name):
        self.removed.add(name)
        self.append({node: value for node, value in self.members.details.items() if node != name})

    def replace(self, name):
        """Empty a member's directory, and start its replacement."""
        self.logs[name] = ()
        self.directories[name] += 1
        with suppress(ChangeRefused):
            self.apply(moves.replacement(self.members, name, "h:1"))

    def add(self, replaces=None):
        if len(self.members.standbys) >= STANDBYS_MAX:
            return
        name, details = f"n{len(self.logs) + 1}", Details(address="h:1", site="west", arriving=True)
        with suppress(ChangeRefused):
            if replaces:
                change = moves.first_step(self.members, name, "h:1", replaces, configured_leader="")
                details = decode(change.details)
            self.logs[name] = ()
            self.reachable += [name] * self.random.randrange(2)
            self.append(self.members.details | {name: details})

    def elect(self):
        """Elect a leader that lacks the uncommitted change."""
        self.term, self.log = self.term + 1, self.log[: self.committed]
        self.log += ((self.term, self.members),)

    def core(self):
        peers = [
            SimpleNamespace(peer=name, match=len({*self.logs[name]} & {*self.log}))
            for name in self.members.standbys
        ]
        log = SimpleNamespace(
            configuration_index=self.members._index,
            matches=lambda index, term: self.log[index - 1][0] == term,
        )
        statistics = SimpleNamespace(peers=peers)
        return SimpleNamespace(term=self.term, log=log, statistics=lambda: statistics)

    def advance(self, name):
        """Take the next step for a reachable member, as `MembershipUpdater` does."""
        members = self.members
        if not members.directory_id_of(name):
            self.describe(name, directory_id=self.directories[name])
        elif members.moves.get(name) in members.names:
            self.remove(members.moves[name])
        elif name in members.arrivals and not admission_objection(members, self.core(), name):
            self.describe(name, arriving=False)

    def step(self):
        random, names = self.random, self.members.standbys
        weights = {"add": 2, "move": 1, "remove": 1, "elect": 2, "cut": 3, "advance": 12}
        weights["replace"] = 1
        match random.choices([*weights], [*weights.values()])[0] if names else "add":
            case "add":
                self.add()
            case "move":
                self.add(replaces=random.choice(names))
            case "remove":
                self.remove(random.choice(names))
            case "replace":
                self.replace(random.choice(names))
            case "elect":
                self.elect()
            case "cut":
                self.reachable = [name for name in names if random.random() < 0.6]
            case _ if step := moves.last_step(self.members):
                self.apply(step)
            case _ if (name := random.choice(names)) in self.reachable:
                self.advance(name)
        for name in self.reachable:
            is_accepted = self.members.directory_id_of(name) in (0, self.directories[name])
            if is_accepted and random.random() < 0.6:
                self.logs[name] = self.log

    def status(self, name):
        log = self.logs[name]
        term, members = log[-1]
        return SiteStatus(
            broker_name="broker-a",
            node=name,
            site="west",
            state="fenced",
            directory_id=f"{self.directories[name]:x}",
            leads=False,
            term=term,
            commit_index=0,
            last_index=len(log),
            terms=(LogPlace(index=len(log), term=term),),
            voters=members.voters_at("west"),
            roster=evolve(roster_of(members), term=term),
        )

    def quorums(self, *, knows_removals=False):
        """Yield the sets of members with which any coordinator would let one of them take over.

        With `knows_removals`, the removed members run, and the leader's roster is available.
        """
        roster = evolve(roster_of(self.members), term=self.term) if knows_removals else None
        statuses = {
            name: self.status(name)
            for name, log in self.logs.items()
            if log and log[-1][1].directory_id_of(name) == self.directories[name]
            if roster or name not in self.removed
        }
        views = {status.voters for status in statuses.values()}
        for size in range(1, min(len(statuses), STANDBYS_MAX + 1)):
            for names in combinations(statuses, size):
                reached = {name: statuses[name] for name in names}
                for voters in views:
                    with suppress(Refused):
                        chosen = choose(voters, reached, roster)
                        if chosen.node in chosen.voters:
                            yield frozenset(names)


def choose(voters, statuses, roster=None):
    succession = Succession(
        site="west", voters=voters, statuses=statuses, failures={}, roster=roster
    )
    return _choose(succession, "")


def test_promotion_quorums_intersect_while_members_are_added_removed_and_replaced():
    sizes = set()
    for seed in range(400):
        group = Group(seed)
        for _ in range(60):
            before = dict(group.logs)
            group.step()
            if group.logs != before:
                for first, second in combinations(set(group.quorums()), 2):
                    assert first & second, f"seed {seed}"
            sizes.add(len(group.members.voters_at("west")))
    assert set(range(STANDBYS_MAX + 1)) == sizes


def test_promotion_quorums_with_removed_members_intersect_if_the_roster_is_known():
    for seed in range(300):
        group = Group(seed)
        for _ in range(25):
            group.step()
        for first, second in combinations(set(group.quorums(knows_removals=True)), 2):
            assert first & second, f"seed {seed}"


def test_an_outdated_coordinator_needs_a_majority_according_to_the_chosen_log():
    status = evolve(Group(0).status("n1"), voters=("n1", "n2", "n3"))
    with pytest.raises(Refused, match="majority of the 3 members"):
        choose(("n1",), {"n1": status})
