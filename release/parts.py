"""What a part of the gate or the soak is. Each part runs one or more targets of the Makefile."""

from enum import Enum, auto

from attrs import field, frozen

from release.needs import Need


class Lane(Enum):
    ALONE = auto()
    """The part keeps both cores busy, or measures pauses, so only the background runs with it."""
    SHARED = auto()
    """The part mostly waits or uses one core, and uses only free ports or its own network."""
    BACKGROUND = auto()
    """The part does not depend on real time, so it runs at the lowest priority beside any other."""


ALONE, SHARED, BACKGROUND = Lane.ALONE, Lane.SHARED, Lane.BACKGROUND


def _as_tuple(targets: str | tuple[str, ...]) -> tuple[str, ...]:
    return (targets,) if isinstance(targets, str) else targets


@frozen
class Part:
    name: str
    minutes: float
    """The expected duration on two idle cores."""
    lane: Lane
    targets: tuple[str, ...] = field(converter=_as_tuple)
    """The arguments of each `make` command, as shell words. `{seed}` stands for the run's seed."""
    needs: tuple[Need, ...] = ()
    inapplicable: tuple[str, ...] = ()
    """The beginnings of the reasons for skipping a test that no installation could remove."""

    def commands(self, seed: int) -> list[str]:
        return [f"make {target.format(seed=seed)}" for target in self.targets]

    @property
    def limit_s(self) -> float:
        """The time after which the part is taken to hang, unless it has to wait for others."""
        return 60 * (15 + 5 * self.minutes)
