"""Runs one seed of the broker simulation."""

from __future__ import annotations

import tempfile
from pathlib import Path

import trio
from attrs import frozen

from chaos.checkers.history import Discarded, Leased
from chaos.sim.nodes import scheduling
from chaos.sim.nodes.crash_points import CrashPoint
from chaos.sim.nodes.event_log import EventLog, Violation
from chaos.sim.nodes.folder import DataDirectories
from chaos.sim.nodes.nemesis import Nemesis
from chaos.sim.nodes.plan import (
    Fault,
    draw,
    draw_archive_faults,
    draw_lost_queues,
    draw_reported_losses,
)
from chaos.sim.nodes.world import Workload, World


@frozen(kw_only=True)
class Result:
    """The result of one run. `violation` is empty if all invariants held."""

    seed: int
    members: int
    trace: int
    simulated_s: float
    events: int
    frames: int
    elections: int
    starts: int
    fail_stops: int
    states_compared: int
    acknowledged: int
    suspended: int
    transactions: int
    """The number of transactions whose verdict was acknowledged."""
    leases: int
    """The number of times that a consumer received a message group or a lite topic."""
    expirations: int
    trims: int
    chunks: int
    """The number of chunks that were recorded."""
    pending_chunks: int
    """The number of those that were written only for delayed, half or popped messages."""
    compactions: int
    bucket_failures: int
    crash_points: dict[CrashPoint, int]
    """For each kind of file operation, the `crash_at` that interrupts the first one."""
    has_crashed: bool
    committed_bytes: int
    carried_bytes: int
    faults: tuple[tuple[str, int], ...]
    violation: str
    event_log: str


WORKLOADS = (
    *(Workload.PLAIN, Workload.PLAIN, Workload.SEQUENCES, Workload.POPS),
    *(Workload.PLAIN, Workload.PLAIN, Workload.TRIMMED_SEQUENCES, Workload.POPS),
    *(Workload.ARCHIVE, Workload.BUCKET, Workload.SEQUENCES, Workload.POPS),
    *(Workload.TRANSACTIONS, Workload.PLAIN, Workload.TRIMMED_SEQUENCES, Workload.POPS),
)
"""The workloads that successive seeds use. Only some seeds use pops, which slow a run down."""


def workload_of(seed: int) -> Workload:
    """Return the workload of this seed."""
    return WORKLOADS[seed % len(WORKLOADS)]


def plan_of(seed: int, members: int, seconds: float) -> tuple[Fault, ...]:
    """Return the fault plan for this seed."""
    names = tuple(f"n{number}" for number in range(members))
    random = scheduling.random_source(f"{seed}", f"plan of {members}")
    faults = draw(random, names, seconds)
    if workload_of(seed).has_sequences:
        faults += draw_lost_queues(random, names, seconds)
    if workload_of(seed).has_archive:
        has_bucket = workload_of(seed) is Workload.BUCKET
        faults += draw_archive_faults(random, names, seconds, has_bucket=has_bucket)
    faults += draw_reported_losses(random, names, seconds)
    return tuple(sorted(faults, key=lambda fault: fault.at_s))


def run(
    seed: int,
    members: int,
    seconds: float,
    faults: tuple[Fault, ...] | None = None,
    crash_at: int | None = None,
) -> Result:
    """Run one seed: inject faults for `seconds`, heal the cluster, and let it settle.

    `faults` defaults to the seed's own plan. In an archive run, all members lose power at the file
    operation `crash_at` (see `crash_points`).
    """
    names = tuple(f"n{number}" for number in range(members))
    nemesis = Nemesis(plan_of(seed, members, seconds) if faults is None else faults)
    event_log = EventLog()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        event_log.folder = folder
        folders = DataDirectories(Path(folder))
        with event_log.listening(), folders.watched():
            return scheduling.run(
                _run,
                seed,
                names,
                seconds,
                nemesis,
                event_log,
                folders,
                crash_at,
                seed=f"{seed}/{members}",
            )


async def _run(
    agenda: scheduling.Agenda,
    seed: int,
    names: tuple[str, ...],
    seconds: float,
    nemesis: Nemesis,
    event_log: EventLog,
    folders: DataDirectories,
    crash_at: int | None,
) -> Result:
    violation = ""
    world = None
    try:
        async with trio.open_nursery() as nursery:
            world = World(
                agenda,
                f"{seed}/{len(names)}",
                names,
                folders,
                nursery,
                event_log,
                workload_of(seed),
            )
            if world.archive is not None:
                world.archive.crash_points.crash_at = crash_at
            await world.run(nemesis.inject_faults, seconds)
            await world.close()
    except* Violation as failure:
        violation = str(failure.exceptions[0])
    assert world is not None
    if world.failure is not None:
        violation = str(world.failure)
    ended_s = trio.current_time()
    history = world.recorder.history()
    archive = world.archive
    chunks = archive.checks.recorded if archive else {}
    return Result(
        seed=seed,
        members=len(names),
        trace=event_log.trace ^ world.network.trace,
        simulated_s=ended_s,
        events=event_log.events,
        frames=world.checks.frames,
        elections=world.checks.elections,
        starts=world.starts,
        fail_stops=sum(member.fail_stops for member in world.members.values()),
        states_compared=world.checks.states_compared,
        acknowledged=len(world.recorder.acknowledged),
        suspended=sum(client.suspended for client in world.pop_clients),
        transactions=len(world.transaction_client.succeeded) if world.transaction_client else 0,
        leases=sum(1 for _ in history.of(Leased)),
        expirations=sum(event.key is not None for event in history.of(Discarded)),
        trims=sum(event.key is None for event in history.of(Discarded)),
        chunks=len(chunks),
        pending_chunks=sum(chunk.pending_only for chunk in chunks.values()),
        compactions=archive.checks.compactions if archive else 0,
        bucket_failures=archive.bucket.failures if archive else 0,
        crash_points=archive.crash_points.first_numbers(chunks, seconds) if archive else {},
        has_crashed=archive is not None and archive.crash_points.has_crashed,
        committed_bytes=len(world.checks.committed),
        carried_bytes=world.network.bytes,
        faults=tuple(sorted(nemesis.counts.items())),
        violation=violation,
        event_log=event_log.describe() if violation else "",
    )
