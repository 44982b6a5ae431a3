"""The compiled hot path: C implementations of the code that runs for every message.

`compiled` is the extension module, or None if it was not built or `DLEDGER_PURE=1` is set.

Invariants:

- Each C function has a Python equivalent, which is the reference implementation.
- A C function declines unusual or invalid input before it changes anything. The Python code then
  handles the input and reports any error.
- The C code keeps no state and does no I/O.

See also: `interface` describes the functions, and `docs/decisions/compiled-hot-path.md` gives the
rationale.
"""

import os
from importlib import import_module
from typing import Final, cast

from dledger_py.native.interface import HotPath

PURE_PYTHON_VARIABLE: Final = "DLEDGER_PURE"


def _load() -> tuple[HotPath | None, str]:
    if os.environ.get(PURE_PYTHON_VARIABLE, "0") not in ("", "0"):
        return None, f"Python ({PURE_PYTHON_VARIABLE} is set)"
    try:
        return cast(HotPath, import_module("dledger_py.native._hot_path")), "compiled"
    except ModuleNotFoundError:
        return None, "Python (installed without a C23 compiler or Python's headers)"
    except ImportError as error:
        return None, f"Python ({error})"


compiled, description = _load()
