"""Collects the metric values for one scrape, before they are rendered as text."""

from collections.abc import Mapping
from itertools import accumulate
from typing import Final, Literal

import trio
from attrs import define, field, frozen

from dledger_py.runtime.histogram import Distribution

STEPS_MAX: Final = 250
"""The number of steps between checkpoints. Each step takes a few microseconds."""

Kind = Literal["counter", "gauge", "histogram"]


@frozen
class Family:
    """All series of one metric."""

    kind: Kind
    help_text: str
    series: list[tuple[str, dict[str, str], float]] = field(factory=list)
    """The name, labels and value of each series."""


@frozen
class Samples:
    """Collects metric values, and applies a common set of labels to them."""

    families: dict[str, Family] = field(factory=dict)
    labels: Mapping[str, str] = field(factory=dict)

    def labelled(self, **labels: str) -> Samples:
        """Return a view of the same scrape that applies additional labels to each value."""
        return Samples(self.families, {**self.labels, **labels})

    def gauge(self, name: str, help_text: str, value: float, **labels: str) -> None:
        self._family(name, "gauge", help_text).series.append(
            (name, {**self.labels, **labels}, value)
        )

    def counter(self, name: str, help_text: str, value: float, **labels: str) -> None:
        """Add a counter value. `name` must end with `_total`."""
        family = self._family(name.removesuffix("_total"), "counter", help_text)
        family.series.append((name, {**self.labels, **labels}, value))

    def histogram(self, name: str, help_text: str, values: Distribution) -> None:
        series, labels = self._family(name, "histogram", help_text).series, dict(self.labels)
        bounds = [*(str(float(bound)) for bound in values.bounds), "+Inf"]
        for bound, count in zip(bounds, accumulate(values.counts), strict=True):
            series.append((f"{name}_bucket", {**labels, "le": bound}, count))
        series.append((f"{name}_count", labels, sum(values.counts)))
        series.append((f"{name}_sum", labels, values.total))

    def _family(self, name: str, kind: Kind, help_text: str) -> Family:
        if name not in self.families:
            self.families[name] = Family(kind, help_text)
        return self.families[name]


@define(eq=False)
class Yielder:
    """Yields to other tasks periodically during long computations.

    It counts steps instead of measuring time, so that simulations are reproducible.
    """

    _steps: int = 0

    async def step(self, count: int = 1) -> None:
        self._steps += count
        if self._steps >= STEPS_MAX:
            self._steps = 0
            await trio.lowlevel.checkpoint()
