"""Tests what the hunt of a planted bug counts as a catch."""

from types import SimpleNamespace

import pytest
from attrs import evolve, frozen

from chaos.sim.mutants import MUTANTS
from chaos.sim.mutants.planted_bug import BrokenBug, PlantedBug, hunt, report
from chaos.sim.nodes.mutants import Mutant
from chaos.sim.search.planted.planting import Bug
from chaos.sim.search.story import Story
from dledger_py.broker.state.topics import Topics
from dledger_py.raft.raft import Raft
from dledger_py.storage import Log


@frozen(kw_only=True)
class Scripted(PlantedBug):
    name: str = "scripted"
    violations: tuple[str, ...]

    def runs(self):
        return (SimpleNamespace(seed=0, violation=text) for text in self.violations)


@pytest.mark.parametrize(
    ("violations", "finding", "catch"),
    [
        (("", "loss: m is still ready"), "", "loss: m is still ready"),
        (("n0 crashed: KeyError(1)", "W3: a vote was lost"), "", "W3: a vote was lost"),
        (("n0 crashed: KeyError(1)",), r"n\d crashed: KeyError", "n0 crashed: KeyError(1)"),
        (("loss: m is still ready",), "order:", None),
        (("",), "", None),
    ],
)
def test_only_a_rule_or_the_named_failure_is_a_catch(violations, finding, catch) -> None:
    outcome = hunt(Scripted(violations=violations, finding=finding))

    assert catch == (outcome and outcome.violation)


@pytest.mark.parametrize(
    "violations",
    [
        ("exception: KeyError(0)",),
        ("W26: n0 logged an unexpected error: {}",),
        ("crash: a/n0 crashed: ValueError()",),
        ("n0 crashed: TypeError('too many arguments')", "W3: a vote was lost"),
    ],
)
def test_a_bug_that_causes_exceptions_is_reported_as_broken(violations, capsys) -> None:
    assert report([Scripted(violations=violations)]) == 1
    assert capsys.readouterr().out.startswith("BROKEN")


@pytest.mark.parametrize(
    "bug",
    [
        evolve(MUTANTS[0], patches=((Raft, "__init__", lambda: None),)),
        evolve(MUTANTS[0], patches=((Raft, "a_deleted_method", None),)),
        Mutant(name="old", patches=((Log, "write", lambda: None),), seconds=1.0, seeds=1),
        Bug(
            key="old",
            name="old",
            patches=((Topics, "put", lambda: None),),
            fresh_story=Story.parse("0 Layout\n0 Send name=m"),
        ),
    ],
    ids=["core", "missing attribute", "cluster", "search"],
)
def test_an_outdated_patch_is_broken_in_every_simulator(bug: PlantedBug) -> None:
    with pytest.raises(BrokenBug, match=r"(Type|Attribute)Error"):
        hunt(bug)
