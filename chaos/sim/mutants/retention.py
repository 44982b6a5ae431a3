"""Planted bugs in log trimming, and in copying the log to members that have fallen behind."""

from random import Random

from attrs import evolve

from chaos.sim import disk as disks
from chaos.sim.disk import LogCopy, SimDisk, State
from chaos.sim.mutants.mutant import Mutant
from chaos.sim.node import Node
from chaos.sim.retention import Retention
from dledger_py.raft import far_behind, follower_log, replication, rules
from dledger_py.raft.progress import FollowerProgress
from dledger_py.raft.raft import Raft
from dledger_py.raft.roles import Follower, Leader
from dledger_py.raft.rules import RULES, STALE
from dledger_py.raft.types import (
    AppendAccepted,
    AppendRefused,
    HardState,
    NodeId,
    TooFarBehind,
)


def allow_trimming_whole_log(self: Retention, node: Node) -> int:
    return len(node.log) + 1


original_trim_before = SimDisk.trim_before


def trim_and_keep_the_old_state(self: SimDisk, first_index: int, state: State) -> None:
    original_trim_before(self, first_index, self.state)


def trim_and_forget_configurations(self: SimDisk, first_index: int, state: State) -> None:
    configuration = self.configuration
    original_trim_before(self, first_index, state)
    self.configuration = configuration


original_copy_of = Retention.copy_of


def copy_whole_log(self: Retention, source: Node) -> LogCopy:
    return evolve(original_copy_of(self, source), entries=tuple(source.disk.log))


original_install = SimDisk.install


def install_as_committed(self: SimDisk, copy: LogCopy) -> None:
    original_install(self, copy)
    self.commit = copy.last_index


def install_without_configuration(self: SimDisk, copy: LogCopy) -> None:
    configuration = self.configuration
    original_install(self, copy)
    self.configuration = configuration


def always_fits(self: Retention, node: Node, copy: LogCopy) -> bool:
    return True


def forget_the_vote(hard_state: HardState, commit: int, last_term: int) -> HardState:
    return HardState(term=max(hard_state.term, last_term), vote=None, commit=commit)


def forget_the_term(hard_state: HardState, commit: int, last_term: int) -> HardState:
    return HardState(term=last_term, vote=None, commit=commit)


def reject_trimmed_entries(raft: Raft, index: int, term: int) -> bool:
    return raft.log.matches(index, term)


def heartbeat_after_every_rejection(raft: Raft, sender: NodeId, message: AppendRefused) -> None:
    rules.probe_lower(raft, sender, message)
    leader = raft.role
    assert type(leader) is Leader
    replication.send_heartbeat(raft, leader, leader.followers[sender])


original_send_heartbeat = replication.send_heartbeat


def send_nothing_to_a_follower_far_behind(
    raft: Raft, leader: Leader, progress: FollowerProgress
) -> None:
    if not far_behind.needs_trimmed_entries(raft, progress):
        original_send_heartbeat(raft, leader, progress)


def report_nothing(raft: Raft, leader: NodeId, first_index: int) -> None:
    """Do not report that this member has fallen behind."""


def claim_the_start_of_the_leaders_log(raft: Raft, sender: NodeId, message: TooFarBehind) -> None:
    raft.follow(sender)
    match = message.first_index - 1
    raft.send_once_durable(sender, AppendAccepted(term=raft.term, match=match, round=message.round))


original_crash = SimDisk.crash


def crash_and_forget_the_vote(self: SimDisk, random: Random) -> None:
    original_crash(self, random)
    self.vote = None


def crash_and_forget_the_term(self: SimDisk, random: Random) -> None:
    original_crash(self, random)
    self.term = self.log_view().last_term


def crash_and_drop_synced_entry(self: SimDisk, random: Random) -> None:
    original_crash(self, random)
    if self.last_index > self.committed and random.random() < 0.5:
        del self.log[-1:]


def crash_and_mark_all_committed(self: SimDisk, random: Random) -> None:
    original_crash(self, random)
    self.commit = self.last_index


original_finish_flush = SimDisk.finish_flush


def report_queued_writes_as_durable(self: SimDisk) -> int:
    write = original_finish_flush(self)
    return self.queue[-1].write if self.queue else write


RETENTION: tuple[Mutant, ...] = (
    Mutant(
        name="uncommitted entries trimmed",
        profile="retain",
        seeds=10,
        patches=((Retention, "_trim_limit", allow_trimming_whole_log),),
    ),
    Mutant(
        name="entries trimmed before their snapshot is durable",
        profile="retain",
        seeds=10,
        patches=((SimDisk, "trim_before", trim_and_keep_the_old_state),),
    ),
    Mutant(
        name="trimming the log discards the last configuration entry",
        profile="retain",
        seeds=40,
        patches=((SimDisk, "trim_before", trim_and_forget_configurations),),
    ),
    Mutant(
        name="configuration before the log start not copied",
        profile="retain",
        seeds=40,
        patches=((SimDisk, "install", install_without_configuration),),
    ),
    Mutant(
        name="copy contains uncommitted entries",
        profile="retain",
        seeds=40,
        patches=((Retention, "copy_of", copy_whole_log),),
        harmless="an append could have delivered the same entries, and they can be truncated in "
        "the usual way; only acknowledged or committed entries must be kept",
    ),
    Mutant(
        name="uncommitted entries in a copied log are treated as committed",
        profile="retain",
        seeds=40,
        patches=(
            (Retention, "copy_of", copy_whole_log),
            (SimDisk, "install", install_as_committed),
        ),
    ),
    Mutant(
        name="copy replaces the log of a member that has caught up",
        profile="retain",
        seeds=40,
        patches=((Retention, "may_install", always_fits),),
    ),
    Mutant(
        name="vote lost when the log is replaced",
        profile="retain",
        seeds=40,
        patches=((disks, "hard_state_with", forget_the_vote),),
    ),
    Mutant(
        name="term forgotten with the old log",
        profile="retain",
        seeds=40,
        patches=((disks, "hard_state_with", forget_the_term),),
    ),
    Mutant(
        name="TooFarBehind from an older term accepted",
        profile="retain",
        seeds=40,
        first_seed=40,
        patches=((STALE, TooFarBehind, follower_log.handle_too_far_behind),),
    ),
    Mutant(
        name="append from before the log start rejected",
        profile="retain",
        seeds=40,
        patches=((follower_log, "is_consistent", reject_trimmed_entries),),
    ),
    Mutant(
        name="follower acknowledges trimmed entries that it never received",
        profile="retain",
        seeds=20,
        patches=((RULES, (Follower, TooFarBehind), claim_the_start_of_the_leaders_log),),
    ),
    Mutant(
        name="every rejection triggers a heartbeat",
        profile="retain",
        seeds=40,
        patches=((RULES, (Leader, AppendRefused), heartbeat_after_every_rejection),),
    ),
    Mutant(
        name="no heartbeats for a follower that is too far behind",
        profile="retain",
        seeds=40,
        patches=((replication, "send_heartbeat", send_nothing_to_a_follower_far_behind),),
    ),
    Mutant(
        name="a member that fell behind does not report it",
        profile="retain",
        seeds=40,
        patches=((far_behind, "report_fell_behind", report_nothing),),
    ),
    Mutant(
        name="restart forgets the vote",
        profile="hell",
        seeds=40,
        patches=((SimDisk, "crash", crash_and_forget_the_vote),),
    ),
    Mutant(
        name="restart uses the last entry's term as the current term",
        profile="hell",
        seeds=20,
        patches=((SimDisk, "crash", crash_and_forget_the_term),),
    ),
    Mutant(
        name="recovery removes a synced entry as torn",
        profile="hell",
        seeds=40,
        patches=((SimDisk, "crash", crash_and_drop_synced_entry),),
    ),
    Mutant(
        name="recovery treats the whole log as committed",
        profile="hell",
        seeds=20,
        patches=((SimDisk, "crash", crash_and_mark_all_committed),),
    ),
    Mutant(
        name="writes queued during a sync reported as durable",
        profile="hell",
        seeds=20,
        patches=((SimDisk, "finish_flush", report_queued_writes_as_durable),),
    ),
)
