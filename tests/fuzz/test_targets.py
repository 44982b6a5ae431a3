"""Each fuzz target passes on its seeds and on a few mutations of them, without atheris."""

import sys
from collections import Counter
from importlib import import_module
from random import Random

import pytest

from dledger_py.native.interface import HotPath
from tests.fuzz import apache_log, archiving, conversions, forwards, peers, sends
from tests.fuzz.engine import TARGETS
from tests.native.conftest import ExtensionComparer
from tests.native.mutations import mutated

MUTATIONS = 400


@pytest.mark.parametrize("name", TARGETS)
def test_a_target_passes_on_its_seeds_and_their_mutations(name) -> None:
    target, random = import_module(f"tests.fuzz.{name}"), Random(name)
    seeds = target.seeds()
    mutations = [mutated(random.choice(seeds), random) for _ in range(MUTATIONS)]

    for data in (b"", bytes(100), 100 * b"\xff", *seeds, *mutations):
        target.check(data)

    # A stale module name would provide no coverage guidance.
    assert set(target.GUIDED_BY) <= set(sys.modules)


def test_the_seeds_reach_the_compiled_code(monkeypatch) -> None:
    taken = Counter()

    def counting(patch) -> ExtensionComparer:
        both = ExtensionComparer(patch)
        both.taken = taken
        return both

    for target in (sends, forwards, peers, conversions, apache_log, archiving):
        monkeypatch.setattr(target, "ExtensionComparer", counting)
        for seed in target.seeds():
            target.check(seed)

    functions = {name for name in vars(HotPath) if not name.startswith("_")}
    assert functions == set(taken)
    # This function has no result, so its count is 0.
    assert {"add_identities"} == functions - set(+taken)
