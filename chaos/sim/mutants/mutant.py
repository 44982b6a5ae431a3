"""Defines planted bugs, and runs seeds to catch them."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from attrs import frozen

from chaos.sim.run import Result, run

# `Any` is needed because a mutant can replace class attributes, module attributes or rows of the
# rule tables.
Patch = tuple[Any, Any, Any]


@frozen(kw_only=True)
class Mutant:
    """A planted bug, the profile that should catch it, and the number of seeds to try.

    If the change is not actually a bug, `harmless` explains why. No seed may flag a harmless
    mutant, because such a check would also reject correct implementations.
    """

    name: str
    profile: str
    seeds: int
    patches: tuple[Patch, ...]
    members: int = 3
    seconds: float = 20.0
    first_seed: int = 0
    """The first seed to run. Set this field for bugs that only a few seeds catch."""

    harmless: str = ""


@contextmanager
def apply_patches(patches: tuple[Patch, ...]) -> Iterator[None]:
    """Plant a bug for the duration of the block."""
    undo: list[Patch] = []
    for owner, name, value in patches:
        if isinstance(owner, dict):
            undo.append((owner, name, owner[name]))
            owner[name] = value
        else:
            undo.append((owner, name, getattr(owner, name)))
            setattr(owner, name, value)
    try:
        yield
    finally:
        for owner, name, value in reversed(undo):
            if isinstance(owner, dict):
                owner[name] = value
            else:
                setattr(owner, name, value)


def hunt(mutant: Mutant, seeds: range | None = None) -> Result | None:
    """Return the first run that catches the mutant, or None if it survives all seeds.

    `seeds` defaults to the mutant's own seeds.
    """
    with apply_patches(mutant.patches):
        for seed in seeds or range(mutant.first_seed, mutant.first_seed + mutant.seeds):
            result = run(seed, mutant.profile, mutant.members, mutant.seconds)
            if result.violation:
                return result
    return None
