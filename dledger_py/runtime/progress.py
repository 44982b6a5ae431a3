"""The course of long work: the work reports to a `ProgressReporter`, and its caller decides what is
shown.

See also: log lines (`dledger_py.ledger.logged_progress`), terminals (`dledger_py.cli.progress`).
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

from attrs import frozen

BYTES: Final = "bytes"


class ProgressReporter:
    """Takes the reports of work that has one step after the other, and shows nothing."""

    def begin(self, what: str, total: int, unit: str = BYTES, *, done: int = 0) -> None:
        """A step begins, and the one before has ended. `done`: by an earlier attempt."""

    def update(self, done: int, total: int | None = None) -> None:
        """So much of the step is done; its total may change."""

    def advance(self, amount: int) -> None:
        """So much more is done."""

    def finish(self) -> None:
        """The step has ended well."""


SILENT: Final = ProgressReporter()


@frozen(kw_only=True)
class StepState:
    """How far a step is."""

    what: str
    unit: str
    done: int
    total: int
    left_s: int | None
    """An estimate from the speed so far; None while the rest does not shrink."""

    @property
    def percent(self) -> int:
        return 100 * self.done // self.total if self.total else 100


class TimedProgress(ProgressReporter, ABC):
    """Shows a step once it has taken `after_s`, then every `every_s`, and at its end. Short steps
    are never shown."""

    def __init__(self, clock: Callable[[], float], *, after_s: float, every_s: float) -> None:
        self._clock, self._after_s, self._every_s = clock, after_s, every_s
        self._shown = False

    @abstractmethod
    def show(self, step: StepState) -> None:
        """Report how far the step has come."""

    def begin(self, what: str, total: int, unit: str = BYTES, *, done: int = 0) -> None:
        self.finish()
        self._what, self._unit, self._total, self._done = what, unit, total, done
        self._first_rest = total - done
        self._began_s = self._clock()
        self._due_s = self._began_s + self._after_s

    def update(self, done: int, total: int | None = None) -> None:
        self._done, self._total = done, max(done, self._total if total is None else total)
        now_s, rest = self._clock(), self._total - done
        if now_s < self._due_s or not rest:
            return
        self._due_s, self._shown = now_s + self._every_s, True
        gained = self._first_rest - rest
        self._show(done, round((now_s - self._began_s) * rest / gained) if gained > 0 else None)

    def advance(self, amount: int) -> None:
        self.update(self._done + amount)

    def finish(self) -> None:
        if self._shown:
            self._shown = False
            self._show(self._total, 0)

    def _show(self, done: int, left_s: int | None) -> None:
        self.show(
            StepState(what=self._what, unit=self._unit, done=done, total=self._total, left_s=left_s)
        )
