"""The faults that the search has found, and that are not fixed yet. It continues past them.

Invariant: Each has a story of the same name in `tests/sim/known_faults`, which must still show it.
"""

from __future__ import annotations

from collections.abc import Callable

from chaos.sim.search.model.cases import Case, Rule
from chaos.sim.search.model.excuses import Excuse

_faults: list[Excuse] = []


def fault(*rules: Rule) -> Callable[[Callable[[Case], object]], None]:
    return lambda applies: _faults.append(Excuse(rules, applies))


KNOWN_FAULTS = tuple(_faults)
