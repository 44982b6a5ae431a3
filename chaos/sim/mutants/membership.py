"""Planted bugs in membership changes and leadership transfers."""

from typing import Any

from chaos.sim.mutants.mutant import Mutant
from dledger_py.raft import changes, quorum, transfer
from dledger_py.raft.log_view import LogView
from dledger_py.raft.membership import Configuration
from dledger_py.raft.raft import Raft
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import (
    NodeId,
)


def never_give_up(raft: Raft, request: transfer.Transfer) -> None:
    """Wait forever for a transfer target that may be down."""


original_commit_up_to = Raft.commit_up_to


def use_committed_configuration(self: Raft) -> None:
    history = self.log._configurations
    committed = [candidate for index, candidate in history if index <= self.commit]
    configuration = committed[-1] if committed else history[0][1]
    self.configuration = configuration
    self.members = configuration.all_voters
    self.peers = tuple(member for member in configuration.members if member != self.node)


def commit_and_use_configuration(self: Raft, index: int) -> None:
    before = self.configuration
    original_commit_up_to(self, index)
    self._use_configuration()
    role = self.role
    if type(role) is Leader and self.configuration is not before:
        changes.update_followers(self, role)
        changes.continue_change(self, role)


def committed_from_the_start(raft: Raft, leader: Leader) -> bool:
    return True


def only_own_term_matters(raft: Raft, leader: Leader) -> str:
    return "" if changes.own_term_is_committed(raft, leader) else "not yet"


def agreed_by_learners_too(self: Configuration, reached: dict[NodeId, int]) -> int:
    return quorum.agreed(self.voters + self.learners, reached)


def agreed_by_new_voters_only(self: Configuration, reached: dict[NodeId, int]) -> int:
    return quorum.agreed(self.voters, reached)


def majority_of_new_voters_only(self: Configuration, granted: Any) -> bool:
    return quorum.is_majority(self.voters, granted)


def never_joint(self: Configuration, voters: Any, learners: Any) -> Configuration:
    return Configuration(voters=voters, learners=learners)


def only_voters_campaign(self: LogView, node: NodeId, commit: int) -> bool:
    assert self.configuration is not None
    return node in self.configuration.all_voters


original_truncate = LogView.truncate


def truncate_but_keep_configurations(self: LogView, first: int) -> None:
    history = list(self._configurations)
    original_truncate(self, first)
    self._configurations = history
    self._use_latest()


MEMBERSHIP: tuple[Mutant, ...] = (
    Mutant(
        name="transfer to a dead member never times out",
        profile="change",
        seeds=20,
        patches=((transfer, "tick", never_give_up),),
    ),
    Mutant(
        name="configuration used when committed, not when appended",
        profile="change",
        seeds=20,
        patches=(
            (Raft, "_use_configuration", use_committed_configuration),
            (Raft, "commit_up_to", commit_and_use_configuration),
        ),
    ),
    Mutant(
        name="configuration kept although its entry was truncated",
        profile="change",
        seeds=40,
        patches=((LogView, "truncate", truncate_but_keep_configurations),),
    ),
    Mutant(
        name="change started before the leader commits in its own term",
        profile="change",
        seeds=20,
        patches=((changes, "own_term_is_committed", committed_from_the_start),),
    ),
    Mutant(
        name="change started while another is uncommitted",
        profile="change",
        seeds=20,
        patches=((changes, "_reason_to_wait", only_own_term_matters),),
    ),
    Mutant(
        name="voters changed in one step",
        profile="change",
        seeds=20,
        patches=((Configuration, "_joint", never_joint),),
    ),
    Mutant(
        name="learners counted for commits",
        profile="change",
        seeds=20,
        patches=((Configuration, "agreed", agreed_by_learners_too),),
    ),
    Mutant(
        name="only new voters counted for commits in a joint configuration",
        profile="change",
        seeds=40,
        patches=((Configuration, "agreed", agreed_by_new_voters_only),),
    ),
    Mutant(
        name="a leader that appended its own removal does not campaign",
        profile="change",
        seeds=40,
        members=1,
        patches=((LogView, "may_campaign", only_voters_campaign),),
    ),
    Mutant(
        name="only new voters counted for elections in a joint configuration",
        profile="change",
        seeds=40,
        patches=((Configuration, "is_majority", majority_of_new_voters_only),),
    ),
)
