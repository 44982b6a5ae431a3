"""The faults that the search has found, and that are not fixed yet. It continues past them.

Invariant: Each has a story of the same name in `tests/sim/known_faults`, which must still show it.
"""

from __future__ import annotations

from collections.abc import Callable

from chaos.sim.search.model.cases import Case, Rule
from chaos.sim.search.model.excuses import Excuse
from chaos.sim.search.model.history import DEAD_LETTERS

_faults: list[Excuse] = []


def fault(*rules: Rule) -> Callable[[Callable[[Case], object]], None]:
    return lambda applies: _faults.append(Excuse(rules, applies))


@fault(Rule.ATTEMPT)
def grpc_continues_the_attempts_of_a_dead_letter(case: Case) -> object:
    """The first delivery has the dead letter's own count, and the second has attempt 2."""
    is_grpc = any(run.consumer.kind.is_grpc for run in case.runs)
    return is_grpc and case.message.topic.startswith(DEAD_LETTERS)


KNOWN_FAULTS = tuple(_faults)
