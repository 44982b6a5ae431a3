"""Counts the Python calls and bytecodes in the main thread of a broker, for `bench.calls`.

Python imports this module at startup if its directory is on `PYTHONPATH`, so it works with any
checkout. The first SIGURG starts counting, and the second stops it. The broker confirms each signal
by writing a file that is named after its process id.

The tracer's own speed affects the result, because periodic work grows with the duration. A broker
that is slowed down too much also takes itself for frozen, and refuses requests.
"""

import json
import os
import signal
import sys
from pathlib import Path
from types import CodeType, FrameType
from typing import Any


class _Tally:
    """The counts of one function."""

    def __init__(self, code: CodeType) -> None:
        self.code = code
        self.calls = self.bytecodes = 0

    def trace(self, _frame: FrameType, event: str, _argument: object) -> Any:
        if event == "opcode":
            self.bytecodes += 1
        return self.trace


# The keys are ids, because a code object computes its hash from its whole content every time.
tallies: dict[int, _Tally] = {}


def _trace_call(frame: FrameType, _event: str, _argument: object) -> Any:
    """Count a call, which includes resuming a generator or a coroutine."""
    code = frame.f_code
    tally = tallies.get(id(code)) or tallies.setdefault(id(code), _Tally(code))
    tally.calls += 1
    frame.f_trace = tally.trace  # Without this, the next lines miss a function's first call.
    frame.f_trace_lines = False
    frame.f_trace_opcodes = True
    return tally.trace


def _toggle(_number: int, _frame: FrameType | None) -> None:
    was_counting = sys.gettrace() is not None
    sys.settrace(None)
    rows = [
        (tally.code.co_filename, tally.code.co_qualname, tally.calls, tally.bytecodes)
        for tally in tallies.values()
    ]
    tallies.clear()
    partial_file = Path(os.environ["BENCH_COUNTS"], f"{os.getpid()}.partial")
    partial_file.write_text(json.dumps([row for row in rows if row[0] != __file__]))
    partial_file.replace(partial_file.with_suffix(".json"))
    if not was_counting:
        sys.settrace(_trace_call)


if "dledger_py.broker" in sys.orig_argv:
    signal.signal(signal.SIGURG, _toggle)
