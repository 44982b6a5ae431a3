"""Progress reporting for long operations.

An operation reports to a `ProgressReporter`, and the caller decides how progress is shown.

See also: `dledger_py.ledger.logged_progress` logs progress, and `dledger_py.cli.terminal.progress`
shows it on a terminal.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

from attrs import frozen

BYTES: Final = "bytes"


class ProgressReporter:
    """Receives progress updates from an operation that runs in sequential steps.

    This base class shows nothing.
    """

    def begin(self, what: str, total: int, unit: str = BYTES, *, done: int = 0) -> None:
        """Finish the previous step and start a new one.

        `done` is the amount of work that an earlier attempt at this step has already completed.
        """

    def update(self, done: int, total: int | None = None) -> None:
        """Set the progress of the current step, and optionally change its total."""

    def advance(self, amount: int) -> None:
        """Advance the current step by `amount`."""

    def finish(self) -> None:
        """Mark the current step as successfully completed."""


SILENT: Final = ProgressReporter()


@frozen(kw_only=True)
class StepState:
    """The progress of one step."""

    what: str
    unit: str
    done: int
    total: int
    left_s: int | None
    """The estimated time left at the average speed so far, or None before any progress."""

    @property
    def percent(self) -> int:
        return 100 * self.done // self.total if self.total else 100


class TimedProgress(ProgressReporter, ABC):
    """Shows a step's progress after `after_s`, then every `every_s`, and when the step completes.

    Steps that are shorter than `after_s` are never shown.
    """

    def __init__(self, clock: Callable[[], float], *, after_s: float, every_s: float) -> None:
        self._clock, self._after_s, self._every_s = clock, after_s, every_s
        self._is_shown = False

    @abstractmethod
    def show(self, step: StepState) -> None:
        """Display the progress of the step."""

    def begin(self, what: str, total: int, unit: str = BYTES, *, done: int = 0) -> None:
        self.finish()
        self._description, self._unit, self._total, self._done = what, unit, total, done
        self._initial_remaining = total - done
        self._started_s = self._clock()
        self._due_s = self._started_s + self._after_s

    def update(self, done: int, total: int | None = None) -> None:
        self._done, self._total = done, max(done, self._total if total is None else total)
        now_s, remaining = self._clock(), self._total - done
        if now_s < self._due_s or not remaining:
            return
        self._due_s, self._is_shown = now_s + self._every_s, True
        completed_amount = self._initial_remaining - remaining
        self._show(
            done,
            round((now_s - self._started_s) * remaining / completed_amount)
            if completed_amount > 0
            else None,
        )

    def advance(self, amount: int) -> None:
        self.update(self._done + amount)

    def finish(self) -> None:
        if self._is_shown:
            self._is_shown = False
            self._show(self._total, 0)

    def _show(self, done: int, left_s: int | None) -> None:
        self.show(
            StepState(
                what=self._description, unit=self._unit, done=done, total=self._total, left_s=left_s
            )
        )
