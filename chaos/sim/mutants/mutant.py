"""Defines the planted bugs of the core simulator."""

from collections.abc import Iterator

from attrs import frozen

from chaos.sim.mutants.planted_bug import PlantedBug
from chaos.sim.run import Result, run


@frozen(kw_only=True)
class Mutant(PlantedBug):
    """A planted bug, the profile that should catch it, and the number of seeds to try.

    If the change is not actually a bug, `harmless` explains why. No seed may flag a harmless
    mutant, because such a check would also reject correct implementations.
    """

    profile: str
    seeds: int
    members: int = 3
    seconds: float = 20.0
    first_seed: int = 0
    """The first seed to run. Set this field for bugs that only a few seeds catch."""

    harmless: str = ""

    def runs(self) -> Iterator[Result]:
        for seed in range(self.first_seed, self.first_seed + self.seeds):
            yield run(seed, self.profile, self.members, self.seconds)
