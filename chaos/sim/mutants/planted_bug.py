"""What all planted bugs have in common, and the hunt that decides whether one is caught.

Invariant: An exception is not a catch, unless the bug's `finding` names it. A patch that no longer
fits the code also raises exceptions, and would otherwise seem to prove that the checks work.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Protocol

from attrs import field, frozen

# `Any` is needed because a bug can replace class attributes, module attributes or rows of the
# rule tables.
Patch = tuple[Any, Any, Any]

_EXCEPTION = re.compile(r"(exception|error|crash|W26): |[^:]* crashed: ")
"""The start of the violations that report an exception, or an error in a server's log."""
_OUTDATED_CODE = re.compile(r"\b(Type|Attribute|Name|UnboundLocal|Import)Error\b")


class BrokenBug(Exception):
    """A planted bug no longer fits the code, so its runs say nothing about the checks."""


class CrashingBug(BrokenBug):
    """A planted bug causes an exception that its `finding` does not name."""


class Outcome(Protocol):
    """The result of a run in any simulator."""

    @property
    def seed(self) -> int: ...

    @property
    def violation(self) -> str: ...


@frozen(kw_only=True)
class PlantedBug(ABC):
    """A change to the product, and the runs that must notice it."""

    name: str
    patches: tuple[Patch, ...] = field(default=(), repr=False, eq=False)
    finding: str = ""
    """A pattern for the start of the only violations that count. By default, any rule counts."""

    @abstractmethod
    def runs(self) -> Iterator[Outcome]:
        """Perform the runs that are known to catch the bug, one at a time."""

    def planted(self) -> AbstractContextManager[object]:
        """Plant the bug for the duration of a block."""
        return apply_patches(self.patches)

    def is_caught_by(self, violation: str) -> bool:
        """**Raises** BrokenBug if the violation shows that the bug's own code is outdated."""
        if _OUTDATED_CODE.search(violation) and not _OUTDATED_CODE.search(self.finding):
            raise BrokenBug(f"{self.name}: {violation}")
        if self.finding:
            return re.match(self.finding, violation) is not None
        return bool(violation) and not _EXCEPTION.match(violation)


def hunt(bug: PlantedBug) -> Outcome | None:
    """Return the first run that catches the bug, or None if it survives.

    **Raises** BrokenBug if the bug cannot be planted, or causes exceptions instead of violations.
    """
    exception = ""
    try:
        with bug.planted():
            for outcome in bug.runs():
                if bug.is_caught_by(outcome.violation):
                    return outcome
                if _EXCEPTION.match(outcome.violation):
                    exception = outcome.violation
    except BrokenBug:
        raise
    except Exception as error:
        failure = BrokenBug if _OUTDATED_CODE.search(repr(error)) else CrashingBug
        raise failure(f"{bug.name}: {error!r}") from error
    if exception:
        raise CrashingBug(f"{bug.name}: {exception}")
    return None


def report(bugs: Iterable[PlantedBug]) -> int:
    """Hunt each bug and print the verdicts. Return 1 unless all of them are caught."""
    status = 0
    for bug in bugs:
        try:
            outcome = hunt(bug)
        except BrokenBug as error:
            status = 1
            print(f"BROKEN    {str(error)[:300]}", flush=True)
            continue
        if outcome is None:
            status = 1
            print(f"SURVIVED  {bug.name}", flush=True)
        else:
            print(f"caught    {bug.name}")
            print(f"{'':10}seed {outcome.seed}: {outcome.violation[:150]}", flush=True)
    return status


@contextmanager
def apply_patches(patches: tuple[Patch, ...]) -> Iterator[None]:
    """Replace attributes or items for the duration of the block."""
    undo: list[Patch] = []
    try:
        for owner, name, value in patches:
            original = owner[name] if isinstance(owner, dict) else getattr(owner, name)
            _assign(owner, name, value)
            undo.append((owner, name, original))
        yield
    finally:
        for patch in reversed(undo):
            _assign(*patch)


# Any: see `Patch`.
def _assign(owner: Any, name: Any, value: object) -> None:
    if isinstance(owner, dict):
        owner[name] = value
    else:
        setattr(owner, name, value)
