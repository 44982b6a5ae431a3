"""Planted bugs in the timing of leases and in leader stickiness."""

from typing import Any

from chaos.sim.mutants.mutant import Mutant
from chaos.sim.node import Node
from chaos.sim.world import World
from dledger_py.raft import lease, reads, transfer
from dledger_py.raft.config import RaftConfig
from dledger_py.raft.lease import LeaderStickiness, Lease
from dledger_py.raft.raft import Raft
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import ClockStalled, NodeId


def ignore_clock_stall(raft: Raft, event: ClockStalled) -> None:
    """Keep trusting a clock that has stalled."""


def forbid_nothing(self: LeaderStickiness, candidate: NodeId, now: int) -> bool:
    return False


def start_without_stickiness(config: RaftConfig) -> LeaderStickiness | None:
    timeout = config.election_timeout_ticks
    return LeaderStickiness(ticks=timeout, last_tick=0) if config.lease_ticks else None


def lease_valid_before_own_commit(raft: Raft, leader: Leader) -> bool:
    current = leader.lease
    if current is None or current.revoked:
        return False
    current.round_sent_tick[raft.node] = raft.now
    return raft.now - raft.configuration.agreed(current.round_sent_tick) < current.ticks


def start_lease_at_response(self: Lease, member: NodeId, round: int) -> None:
    self.round_sent_tick[member] = max(
        self.round_sent_tick[member], self.rounds[-1][1] if self.rounds else 0
    )


original_send_timeout_now = transfer.send_timeout_now


def send_timeout_now_and_keep_the_lease(raft: Raft, leader: Leader, request: Any) -> None:
    original_send_timeout_now(raft, leader, request)
    if leader.lease is not None:
        leader.lease.revoked = False


original_start_ticking = World._start_ticking


def tick_with_extreme_skew(self: World, node: Node) -> None:
    """Run the clocks at rates that differ by up to a factor of 36."""
    original_start_ticking(self, node)
    node.tick_us = int(self.knobs.tick_us * self.random.choice((1 / 6, 6)))


LEASES: tuple[Mutant, ...] = (
    Mutant(
        name="lease survives a clock stall",
        profile="lease",
        seeds=20,
        patches=((reads, "clock_stalled", ignore_clock_stall),),
    ),
    Mutant(
        name="leader stickiness ignored",
        profile="lease",
        seeds=40,
        patches=((LeaderStickiness, "forbids", forbid_nothing),),
    ),
    Mutant(
        name="restart forgets leader stickiness",
        profile="lease",
        seeds=60,
        first_seed=80,
        patches=((lease, "initial_stickiness", start_without_stickiness),),
    ),
    Mutant(
        name="lease used before the leader commits in its own term",
        profile="lease",
        seeds=40,
        patches=((lease, "holds", lease_valid_before_own_commit),),
    ),
    Mutant(
        name="lease starts when the response arrives",
        profile="lease",
        seeds=40,
        first_seed=50,
        patches=((Lease, "record_response", start_lease_at_response),),
    ),
    Mutant(
        name="lease kept after TimeoutNow",
        profile="lease",
        seeds=40,
        first_seed=80,
        patches=((transfer, "send_timeout_now", send_timeout_now_and_keep_the_lease),),
    ),
    Mutant(
        name="clock drift exceeds the lease's tolerance",
        profile="lease",
        seeds=40,
        first_seed=70,
        patches=((World, "_start_ticking", tick_with_extreme_skew),),
    ),
)
