"""Planted bugs in the purges, resets and redeployments of a consumer group."""

from __future__ import annotations

from attrs import evolve

from chaos.sim.mutants.mutant import Patch
from chaos.sim.nodes import redeployed_group
from chaos.sim.nodes.mix import Mix, Workload
from chaos.sim.nodes.mutants import Mutant
from dledger_py.broker.consume.stranded_retries import StrandedRetries
from dledger_py.broker.pop import handovers, selection
from dledger_py.broker.state import pop_resets
from dledger_py.broker.state.commands import locks
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.locks import Locks
from dledger_py.broker.state.snapshot_sections import SECTIONS, SectionKind

NO_PURGED_POPS = evolve(SECTIONS[SectionKind.PURGED_POPS], capture=lambda _state: [])


def _mutant(name: str, finding: str, first_seed: int, *patches: Patch) -> Mutant:
    return Mutant(
        name=name,
        finding=finding,
        patches=patches,
        first_seed=first_seed,
        seeds=30,
        mix=Mix.of(Workload.REDEPLOYMENTS),
        seconds=8.0,
        faults=(),
    )


MUTANTS = (
    _mutant("a reset ends ordered leases", "W44", 9, (pop_resets, "KEPT_LEASES", HIGHEST + 1)),
    _mutant(
        "a lock ignores ordered leases",
        "W44",
        4,
        (locks, "may_lock", lambda *_args: True),
        (redeployed_group, "KINDS", {"ordered_push": 1, "message_group": 1}),
    ),
    _mutant("an ordered pop ignores locks", "W44", 1, (Locks, "get", lambda *_args: None)),
    _mutant(
        "a resent dead letter runs beside its key",
        "W44",
        1,
        (selection, "running_keys", lambda *_args: None),
    ),
    _mutant(
        "a waiting retry blocks another kind of pop",
        "W45",
        1,
        (handovers, "MODE_CHANGES", HIGHEST + 1),
        (redeployed_group, "KINDS", {"queue": 1, "pop": 1}),  # Few other changes show the bug.
    ),
    _mutant(
        "retries stay in the retry topic of the other kind of consumer",
        "W45",
        1,
        (StrandedRetries, "_stranded_queues", lambda _self: ()),
    ),
    _mutant(
        "a snapshot omits which leases were purged",
        "W46",
        0,
        (SECTIONS, SectionKind.PURGED_POPS, NO_PURGED_POPS),
    ),
)
