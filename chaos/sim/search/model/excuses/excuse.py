"""The two kinds of excuse, and the sets of rules that one cause breaks together."""

from collections.abc import Callable

from attrs import frozen

from chaos.sim.search.model.cases import Case, Rule
from chaos.sim.search.model.limitations import Limitation

SKIPS = (Rule.LOSS, Rule.ORDER)
"""A message that the group skips is also overtaken."""
REPEATS = (Rule.REPEAT, Rule.EARLY_RETRY, Rule.ATTEMPT)
"""A message that is delivered twice has two sequences of attempts."""
REPLAYS = (*REPEATS, Rule.REDELIVERY)
"""Few causes can also repeat a message whose acknowledgement was confirmed."""
MOVES = (Rule.MOVE, Rule.ORDER, Rule.OVERLAP)
"""Nothing keeps the messages of a key apart once they are in different queues."""

Condition = Callable[[Case], object]


@frozen
class Excuse:
    rules: tuple[Rule, ...]
    applies: Condition

    @property
    def name(self) -> str:
        return self.applies.__name__


@frozen
class Effect(Excuse):
    """An intended effect. The docstring of its condition is a quotation from the manual's page."""

    page: str


@frozen
class Clause(Excuse):
    """One way in which a limitation shows in a history."""

    limitation: Limitation


def effect(*rules: Rule, page: str) -> Callable[[Condition], Effect]:
    return lambda applies: Effect(rules, applies, page)


def clause(*rules: Rule, of: Limitation) -> Callable[[Condition], Clause]:
    return lambda applies: Clause(rules, applies, of)
