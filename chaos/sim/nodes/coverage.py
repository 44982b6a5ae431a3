"""Finds the features that a run has exercised, and counts the runs with each pair of them."""

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import combinations_with_replacement

from attrs import define, field

from chaos.sim.nodes.mix import Feature
from dledger_py.broker.context import BrokerContext
from dledger_py.terms import epoch_of

Pair = tuple[Feature, Feature]


@define
class Coverage:
    """The number of runs for each pair. A feature that is paired with itself counts its runs."""

    runs: Counter[Pair] = field(factory=Counter)

    def add(self, exercised: Collection[Feature]) -> None:
        features = [feature for feature in Feature if feature in exercised]
        self.runs.update(combinations_with_replacement(features, 2))

    def missing(self) -> list[Pair]:
        """Return the pairs that no run has exercised."""
        return [pair for pair in combinations_with_replacement(Feature, 2) if not self.runs[pair]]

    def describe(self) -> str:
        """Return a table with a row and a column for each feature."""
        features = list(Feature)
        lines = [" " * 19 + "".join(f"{number:4}" for number in range(1, len(features) + 1))]
        for number, row in enumerate(features, 1):
            counts = (self.runs[column, row] or "." for column in features[:number])
            lines.append(f"{number:2} {row:16}" + "".join(f"{count:>4}" for count in counts))
        return "\n".join(lines)


def features_in_use(leader: BrokerContext) -> Iterator[Feature]:
    """Yield the features that have left a trace in a leader's state."""
    if epoch_of(leader.ledger.view.term):
        yield Feature.PROMOTION
    if leader.ledger.first_position:
        yield Feature.TRIMMING
    for chunk in leader.state.archive.chunks.values():
        rule = leader.state.retention_rule(chunk.topic)
        if rule is not None and not rule.compacted:
            yield Feature.RULES
        if rule is None and leader.keeps_unfinished and not chunk.pending_only:
            yield Feature.UNFINISHED
        if chunk.in_bucket:
            yield Feature.BUCKET
