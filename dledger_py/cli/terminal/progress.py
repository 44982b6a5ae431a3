"""Shows the progress of long commands on standard error.

On a terminal, progress is shown as a bar. Otherwise, a line is printed at regular intervals.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from dledger_py.cli.terminal.output import hint, printable
from dledger_py.runtime.progress import BYTES, SILENT, ProgressReporter, StepState, TimedProgress

if TYPE_CHECKING:
    from rich.live import Live

BAR_DELAY_S: Final = 0.3
BAR_INTERVAL_S: Final = 0.1
BAR_COLUMNS: Final = 20
LINE_INTERVAL_S: Final = 10.0


@contextmanager
def progress_reporter(*, as_json: bool = False) -> Iterator[ProgressReporter]:
    """Yield a progress reporter for the `with` block. It is silent if *as_json* is true."""
    if as_json:
        yield SILENT
    elif sys.stderr.isatty() and os.environ.get("TERM") not in ("dumb", "unknown"):
        with closing(_Bar(time.monotonic, after_s=BAR_DELAY_S, every_s=BAR_INTERVAL_S)) as bar:
            yield bar
    else:
        lines = _Lines(time.monotonic, after_s=LINE_INTERVAL_S, every_s=LINE_INTERVAL_S)
        yield lines
        lines.finish()


class _Lines(TimedProgress):
    def show(self, step: StepState) -> None:
        hint(f"{step.what}: {_format_progress(step)}")


class _Bar(TimedProgress):
    _live: Live | None = None

    def show(self, step: StepState) -> None:
        from rich.console import Console
        from rich.live import Live
        from rich.progress_bar import ProgressBar
        from rich.table import Table
        from rich.text import Text

        if self._live is None:
            self._live = Live(
                console=Console(stderr=True, soft_wrap=True),
                auto_refresh=False,
                transient=True,
                redirect_stdout=sys.stdout.isatty(),  # Terminal output appears above the bar.
            )
            self._live.start()
        row = Table.grid(padding=(0, 1))
        bar = ProgressBar(completed=step.percent, width=BAR_COLUMNS)
        row.add_row(Text(printable(step.what)), bar, Text(_format_progress(step)))
        self._live.update(row, refresh=True)

    def close(self) -> None:
        if self._live is not None:
            self._live.stop()


def _format_progress(step: StepState) -> str:
    if step.unit == BYTES:
        amount = f"{step.done / (1 << 20):,.1f} of {step.total / (1 << 20):,.1f} MiB"
    else:
        amount = f"{step.done:,} of {step.total:,} {step.unit}"
    remaining = f", {timedelta(seconds=step.left_s)} left" if step.left_s else ""
    return f"{step.percent} %, {amount}{remaining}"
