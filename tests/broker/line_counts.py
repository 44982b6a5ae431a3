"""Counts executed lines, which measures work without depending on time."""

import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import dledger_py

SOURCES = tuple(
    str(Path(dledger_py.__file__).parent / folder)
    for folder in ("admin", "broker", "client", "namesrv", "remoting/commands")
)
PERIODIC_TASKS = {"Ticker._tick", "Connection._sweep", "Retention.check", "StrandedRetries.check"}
"""These tasks run so often that they may appear in every repetition on a slow machine."""


def in_periodic_task(frame):
    while frame is not None and frame.f_code.co_qualname not in PERIODIC_TASKS:
        frame = frame.f_back
    return frame is not None


@contextmanager
def counted_lines():
    """Yield a counter that holds the executed lines per function once the block exits."""
    lines, by_code = Counter(), Counter()

    def on_line(frame, _event, _argument):
        by_code[frame.f_code] += 1
        return on_line

    def on_call(frame, _event, _argument):
        if not frame.f_code.co_filename.startswith(SOURCES) or in_periodic_task(frame):
            return None
        return on_line

    before = sys.gettrace()
    sys.settrace(on_call)
    try:
        yield lines
    finally:
        sys.settrace(before)
    for code, count in by_code.items():
        lines[f"{Path(code.co_filename).stem}.{code.co_qualname}"] += count
