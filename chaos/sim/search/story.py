"""A story: the layout of a cluster and the steps that happen in it, as objects and as text.

    0 Layout groups=2
    3 Consume name=c1 kind=worker fails=first
    4.5 Send name=m1 key=k1 count=2
    6 Dledger line='admin purgeQueue -g billing -t Orders --force' kill_at=1

The first line starts with the seed of the task order and of the network. Each further line has a
time in seconds, an action, and the fields that differ from their defaults. `#` starts a comment.
"""

import shlex
from collections.abc import Iterable
from enum import Enum
from random import Random
from typing import Any, get_type_hints

from attrs import NOTHING, evolve, fields, frozen

from chaos.sim.search.actions.access import RotateSecret, Stranger
from chaos.sim.search.actions.action import Action
from chaos.sim.search.actions.commands import Dledger
from chaos.sim.search.actions.consumers import Consume
from chaos.sim.search.actions.machines import (
    ClockJump,
    Damage,
    DiskError,
    FullDisk,
    PowerFailure,
    SlowDisk,
)
from chaos.sim.search.actions.producers import Flood, Send
from chaos.sim.search.actions.servers import (
    BackUp,
    BadLink,
    Crash,
    LoseDisk,
    Mishap,
    Outage,
    Restore,
    StartGroup,
)
from chaos.sim.search.cluster import Layout

QUIET_S = 3.0
"""The time between the last step and the ending."""

ACTIONS = (
    *(Send, Flood, Consume, Dledger),
    *(Outage, BadLink, Mishap, Crash, StartGroup, BackUp, Restore, LoseDisk),
    *(PowerFailure, FullDisk, SlowDisk, DiskError, Damage, ClockJump, RotateSecret, Stranger),
)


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

    def actions[A: Action](self, kind: type[A]) -> list[A]:
        return [step.action for step in self.steps if isinstance(step.action, kind)]

    def runs(self, *commands: str) -> bool:
        """Check whether one of its command lines starts with one of these texts."""
        return any(action.line.startswith(commands) for action in self.actions(Dledger))

    def with_actions(self, actions: Iterable[Action], random: Random) -> Story:
        """Add each action at a random time, which is mostly just after one of the steps."""
        steps = list(self.steps)
        for action in actions:
            at_s = random.choice(self.steps).at_s
            at_s += random.choice((0.003, 0.03, 1, 5)) * random.random()
            steps.append(Step(round(min(at_s, self.steps[-1].at_s), 3), action))
        return evolve(self, steps=tuple(sorted(steps, key=lambda step: step.at_s)))

    def __str__(self) -> str:
        lines = [(str(self.seed), self.layout), *((f"{s.at_s:g}", s.action) for s in self.steps)]
        return "".join(f"{start} {_format(record)}\n" for start, record in lines)

    @classmethod
    def parse(cls, text: str) -> Story:
        """**Raises** ValueError, which names the line, if the text is not a story."""
        seed, layout, steps = 0, None, []
        for number, line in enumerate(text.splitlines(), 1):
            try:
                if not (words := shlex.split(line, comments=True)):
                    continue
                if words[0].isalpha():
                    raise ValueError(f"it must start with {'a time' if layout else 'the seed'}")
                if layout is None:
                    seed, layout = int(words[0]), _parse((Layout,), *words[1:])
                else:
                    steps.append(Step(float(words[0]), _parse(ACTIONS, *words[1:])))
            except (ValueError, TypeError) as error:
                raise ValueError(
                    f"line {number} of the story is invalid: {error.args[0]}"
                ) from error
        if layout is None:
            raise ValueError("the story is empty; start it with a line such as `0 Layout`")
        names = [step.action.name for step in steps if isinstance(step.action, Send | Consume)]
        if repeated := [name for name in names if names.count(name) > 1]:
            raise ValueError(f"several steps of the story have the name {repeated[0]!r}")
        return cls(seed, layout, tuple(sorted(steps, key=lambda step: step.at_s)))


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
            text = f"{value:.10g}" if isinstance(value, float) else str(value)
            words.append(f"{field.name}={shlex.quote(text)}")
    return " ".join(words)


# Any: an instance of the named class.
def _parse(classes: tuple[type, ...], name: str = "", *settings: str) -> Any:
    record = _choose(name, {kind.__name__: kind for kind in classes})
    types = get_type_hints(record)
    kinds = {field.name: types[field.name] for field in fields(record)}
    values: dict[str, object] = {}
    for key, _, text in (setting.partition("=") for setting in settings):
        kind = _choose(key, kinds)
        choices = (True, False) if kind is bool else kind if issubclass(kind, Enum) else ()
        values[key] = _choose(text, {str(c): c for c in choices}) if choices else kind(text)
    return record(**values)


def _choose[T](word: str, choices: dict[str, T]) -> T:
    if word not in choices:
        raise ValueError(f"{word!r} is not one of {', '.join(choices)}")
    return choices[word]
