"""Runs one seed of the Raft simulation."""

from attrs import frozen

from chaos.sim.invariants import Violation
from chaos.sim.nemesis import Nemesis
from chaos.sim.retention import Retention
from chaos.sim.world import World


@frozen(kw_only=True)
class Result:
    """The result of one run. `violation` and `event_log` are empty if all invariants held."""

    seed: int
    profile: str
    members: int
    trace: int
    simulated_s: float
    events: int
    elections: int
    terms: int
    committed: int
    acknowledged: int
    reads: int
    reads_at_once: int
    """The number of reads that needed no round trip, because the leader had a lease or was the only
    member.
    """

    transfers: int
    changes: int
    drops: int
    installs: int
    faults: tuple[tuple[str, int], ...]
    """The number of injected faults of each kind."""

    violation: str
    event_log: str


def run(seed: int, profile: str, members: int, seconds: float) -> Result:
    """Run one seed: inject faults for `seconds`, heal the cluster, and let it settle."""
    world = World(seed=seed, profile=profile, members=members, seconds=seconds)
    retention = Retention(world)
    Nemesis(world, retention)
    violation = event_log = ""
    try:
        world.run()
    except Violation as failure:
        violation = str(failure)
        event_log = world.describe()
    return Result(
        seed=seed,
        profile=profile,
        members=members,
        trace=world.trace,
        simulated_s=world.now / 1_000_000,
        events=world.events,
        elections=world.elections,
        terms=max(node.core.term for node in world.nodes.values()),
        committed=len(world.checker.committed),
        acknowledged=len(world.acked),
        reads=world.reads_passed,
        reads_at_once=world.reads_at_once,
        transfers=world.transfers_done,
        changes=world.changes_done,
        drops=retention.drops,
        installs=retention.installs,
        faults=tuple(world.faults.items()),
        violation=violation,
        event_log=event_log,
    )
