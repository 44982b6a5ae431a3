"""A story: the layout of a cluster and the steps that happen in it, as objects and as text.

    0 Layout groups=2
    3 Consume name=c1 kind=worker fails=first
    4.5 Send name=m1 key=k1 count=2
    6 Dledger line='admin purgeQueue -g billing -t Orders --force' kill_at=1

The first line starts with the seed of the task order and of the network. Each further line has a
time in seconds, an action, and the fields that differ from their defaults. `#` starts a comment.
"""

from __future__ import annotations

import shlex
from typing import Any

from attrs import NOTHING, fields, frozen

from chaos.sim.search.actions.action import Action
from chaos.sim.search.actions.commands import Dledger
from chaos.sim.search.actions.consumers import Consume
from chaos.sim.search.actions.producers import Send
from chaos.sim.search.actions.servers import BackUp, BadLink, LoseDisk, Outage, Restore, StartGroup
from chaos.sim.search.cluster import Layout

QUIET_S = 3.0
"""The time between the last step and the ending."""

ACTIONS = (Send, Consume, Dledger, Outage, BadLink, StartGroup, BackUp, Restore, LoseDisk)
_CLASSES: dict[str, type] = {kind.__name__: kind for kind in (Layout, *ACTIONS)}


@frozen
class Step:
    at_s: float
    action: Action


@frozen
class Story:
    seed: int
    layout: Layout
    steps: tuple[Step, ...]

    @property
    def length_s(self) -> float:
        """The time at which the ending starts."""
        return max((step.at_s for step in self.steps), default=0) + QUIET_S

    def __str__(self) -> str:
        lines = [(str(self.seed), self.layout), *((f"{s.at_s:g}", s.action) for s in self.steps)]
        return "".join(f"{start} {_format(record)}\n" for start, record in lines)

    @classmethod
    def parse(cls, text: str) -> Story:
        (seed, *layout), *steps = filter(
            None, (shlex.split(line, True) for line in text.splitlines())
        )
        return cls(
            int(seed),
            _parse(*layout),
            tuple(Step(float(at_s), _parse(*words)) for at_s, *words in steps),
        )


def changed_fields(record: Any) -> dict[str, object]:
    """Return the defaults of those optional fields of a record that have another value."""
    return {
        field.name: field.default
        for field in fields(type(record))
        if field.default not in (NOTHING, getattr(record, field.name))
    }


def _format(record: Any) -> str:
    words = [type(record).__name__]
    for field in fields(type(record)):
        if (value := getattr(record, field.name)) != field.default:
            text = f"{value:g}" if isinstance(value, float) else str(value)
            words.append(f"{field.name}={shlex.quote(text)}")
    return " ".join(words)


# Any: an instance of the named class.
def _parse(name: str, *settings: str) -> Any:
    defaults = {field.name: field.default for field in fields(_CLASSES[name])}
    values: dict[str, object] = {}
    for key, _, text in (setting.partition("=") for setting in settings):
        kind = str if defaults[key] is NOTHING else type(defaults[key])
        values[key] = text == "True" if kind is bool else kind(text)
    return _CLASSES[name](**values)
