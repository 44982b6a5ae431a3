"""Asks the model about falsified copies of a history."""

from collections import Counter
from collections.abc import Iterator
from random import Random
from typing import Literal

from attrs import define, field, frozen

from chaos.sim.search.falsification.forgeries import KINDS, Forgery
from chaos.sim.search.model.history import History
from chaos.sim.search.model.reconstruction import deliveries_in
from chaos.sim.search.model.rules import Model

SHARE_MIN = 0.9
"""The model must notice this share of each kind of forgery."""

FORGERIES_PER_STORY = 10
"""This limit for each kind keeps a story with hundreds of messages from deciding the share."""


@frozen(kw_only=True)
class Verdict:
    kind: str
    subject: str
    outcome: Literal["noticed", "missed", "meant"]
    """A forgery that a command was meant to cause does not count."""
    excuses: tuple[str, ...] = ()
    """The excuses because of which the model has missed it."""


def falsify(history: History, random: Random) -> Iterator[Verdict]:
    """Yield the verdicts on a sample of each kind of forgery. The history must keep all rules."""
    deliveries = deliveries_in(history)
    for kind in KINDS:
        forgeries = list(kind(deliveries, random))
        for forgery in random.sample(forgeries, min(len(forgeries), FORGERIES_PER_STORY)):
            yield _judge(kind.__name__, forgery)


@define
class Tally:
    """The verdicts of many stories."""

    verdicts: list[Verdict] = field(factory=list)

    def share_noticed(self, kind: str) -> float:
        """Return the share of a kind's forgeries that the model noticed, or 0 if there are none."""
        outcomes = self._outcomes(kind)
        return outcomes["noticed"] / max(1, outcomes["noticed"] + outcomes["missed"])

    @property
    def is_strict(self) -> bool:
        return all(self.share_noticed(kind.__name__) >= SHARE_MIN for kind in KINDS)

    def lines(self) -> Iterator[str]:
        """Describe each kind's share, and the excuses that caused the misses."""
        for kind in (kind.__name__ for kind in KINDS):
            outcomes = self._outcomes(kind)
            yield (
                f"{kind}: the model noticed {self.share_noticed(kind):.1%} of"
                f" {outcomes['noticed'] + outcomes['missed']} forgeries;"
                f" {outcomes['meant']} more were what a command was meant to do"
            )
            misses = (v for v in self.verdicts if v.kind == kind and v.outcome == "missed")
            causes = Counter(" and ".join(miss.excuses) or "no rule applied" for miss in misses)
            yield from (f"{times:6} missed: {cause}" for cause, times in causes.most_common())
        verdict = "has reached" if self.is_strict else "has NOT reached"
        yield f"The model {verdict} {SHARE_MIN:.0%} for every kind. Small samples vary widely."

    def _outcomes(self, kind: str) -> Counter[str]:
        return Counter(verdict.outcome for verdict in self.verdicts if verdict.kind == kind)


def _judge(kind: str, forgery: Forgery) -> Verdict:
    """Count only a violation of the forgery's own rules, by its own message."""
    subject = str(forgery.delivery)
    if forgery.is_meant:
        return Verdict(kind=kind, subject=subject, outcome="meant")
    model = Model(forgery.history)
    excuses = [
        model.excuse_for(case)
        for case in model.cases_about_runs()
        if case.rule in forgery.rules and str(case.delivery) == subject
    ]
    if None in excuses:
        return Verdict(kind=kind, subject=subject, outcome="noticed")
    names = tuple(sorted({excuse.name for excuse in excuses if excuse}))
    return Verdict(kind=kind, subject=subject, outcome="missed", excuses=names)
