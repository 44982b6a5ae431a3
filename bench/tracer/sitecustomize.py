"""Counts the Python calls and bytecodes in the main thread of a broker, for `bench.calls`.

Python imports this module at startup if its directory is on `PYTHONPATH`, so it works with any
checkout. The first SIGURG starts counting, and the second stops it. The broker confirms each signal
by writing a file that is named after its process id.

The tracer's own speed affects the result, because periodic work grows with the duration.
"""

import json
import os
import signal
import sys
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

calls: Counter[CodeType] = Counter()
bytecodes: Counter[CodeType] = Counter()


def _trace(frame: FrameType, event: str, _argument: object) -> Any:
    if event == "opcode":
        bytecodes[frame.f_code] += 1
    elif event == "call":  # This includes resuming a generator or a coroutine.
        frame.f_trace = _trace  # Without this, the next line misses a function's first call.
        frame.f_trace_opcodes = True
        calls[frame.f_code] += 1
    return _trace


def _toggle(_number: int, _frame: FrameType | None) -> None:
    was_counting = sys.gettrace() is not None
    sys.settrace(None)
    rows = [(code.co_filename, code.co_qualname, n, bytecodes[code]) for code, n in calls.items()]
    calls.clear()
    bytecodes.clear()
    partial_file = Path(os.environ["BENCH_COUNTS"], f"{os.getpid()}.partial")
    partial_file.write_text(json.dumps([row for row in rows if row[0] != __file__]))
    partial_file.replace(partial_file.with_suffix(".json"))
    if not was_counting:
        sys.settrace(_trace)


if "dledger_py.broker" in sys.orig_argv:
    signal.signal(signal.SIGURG, _toggle)
