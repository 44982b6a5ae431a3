"""Asks the model about falsified copies of a history."""

from collections.abc import Iterator
from random import Random
from typing import Literal

from attrs import frozen

from chaos.sim.search.falsification.forgeries import KINDS, Forgery
from chaos.sim.search.model.deliveries import deliveries_in
from chaos.sim.search.model.history import History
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


def share_noticed(verdicts: list[Verdict], kind: str) -> float:
    """Return the share of a kind's forgeries that the model has noticed, or 0 if there are none."""
    outcomes = [v.outcome for v in verdicts if v.kind == kind and v.outcome != "meant"]
    return outcomes.count("noticed") / max(1, len(outcomes))


def _judge(kind: str, forgery: Forgery) -> Verdict:
    """Count only a violation of the forgery's own rule, by its own message."""
    subject = str(forgery.delivery)
    if forgery.is_meant:
        return Verdict(kind=kind, subject=subject, outcome="meant")
    model = Model(forgery.history)
    excuses = [
        model.excuse_for(case)
        for case in model.cases_about_runs()
        if case.rule is forgery.rule and str(case.delivery) == subject
    ]
    if None in excuses:
        return Verdict(kind=kind, subject=subject, outcome="noticed")
    names = tuple(sorted({excuse.name for excuse in excuses if excuse}))
    return Verdict(kind=kind, subject=subject, outcome="missed", excuses=names)
