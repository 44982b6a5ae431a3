"""Planted bugs in standby sites. Each has a short plan that finds it within a few seeds."""

from __future__ import annotations

from collections.abc import Mapping

from attrs import evolve

from chaos.sim.mutants.mutant import Patch
from chaos.sim.nodes.mix import Feature, Mix, Workload
from chaos.sim.nodes.mutants import Mutant
from chaos.sim.nodes.plan import LEADER, Fault
from dledger_py.broker.registration.registrar import Registrar
from dledger_py.broker.sites import promotion
from dledger_py.ledger.driver import Driver
from dledger_py.ledger.site_control import SiteControl
from dledger_py.raft.promotion import LogSummary
from dledger_py.raft.raft import Raft
from dledger_py.raft.types import Kind

original_lead, original_members_changed = Raft.lead, Registrar.members_changed


def lead_without_loss_command(self: Raft, *entries: tuple[int, bytes]) -> None:
    original_lead(self, *(entry for entry in entries if entry[0] == Kind.CONFIG))


def choose_shortest_log(logs: Mapping[str, LogSummary]) -> str:
    return min(logs, key=lambda node: logs[node].last_index)


def stay_in_routes(self: Registrar) -> None:
    if not self._is_routed:
        original_members_changed(self)


def _fault(kind: str, *, at_s: float = 4.0, for_s: float = 1.0, size: float = 1.0) -> Fault:
    return Fault(at_s=at_s, kind=kind, target="n5", other="n0", for_s=for_s, size=size)


def _mutant(name: str, finding: str, faults: tuple[Fault, ...], *patches: Patch) -> Mutant:
    return Mutant(
        name=name,
        finding=finding,
        patches=patches,
        faults=faults,
        mix=Mix.of(Feature.PROMOTION),
        first_seed=3,
        seeds=20,
        seconds=18.0,
    )


MUTANTS = (
    _mutant(
        "the old site ignores a name server that knows of the promotion",
        "W33",
        (_fault("site cut off", for_s=20.0),),
        (SiteControl, "learn_of_promotion", lambda *_args: None),
    ),
    _mutant(
        "the old site ignores the promoted leader",
        "W33",
        (_fault("isolated site"), _fault("name server kill", at_s=9.0, for_s=20.0)),
        (Driver, "_is_superseding", Driver.is_superseded_by),
    ),
    evolve(
        _mutant(
            "a promotion leaves no gap in the offsets",
            "skipped",
            (_fault("dead site", at_s=8.0, size=4.0),),
            (Raft, "lead", lead_without_loss_command),
        ),
        mix=Mix.of(Workload.APPLICATIONS, Feature.PULLS, Feature.PROMOTION),
        seconds=24.0,
    ),
    evolve(
        _mutant(
            "a promotion keeps the shortest log",
            "W32",
            (
                Fault(at_s=4.0, kind="cut", target=LEADER, other="n5", for_s=9.0),
                _fault("dead site", at_s=6.0),
            ),
            (promotion, "choose_log", choose_shortest_log),
        ),
        first_seed=6,
    ),
    _mutant(
        "the old site gives up its log without an operator",
        "W35",
        (_fault("dead site"),),
        (Driver, "is_superseded_by", lambda *_args: False),
    ),
    _mutant(
        "the old site stays in the routes after a switch",
        "W34",
        (_fault("switch"),),
        (Registrar, "members_changed", stay_in_routes),
    ),
)
