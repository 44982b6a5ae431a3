"""`dledger dev`: an embedded cluster with metrics and a console in one process.

See also: docs/guide/applications/dev.md.
"""

import gc
import sys
from contextlib import suppress
from importlib import import_module
from types import SimpleNamespace
from typing import Any


def main(**arguments: Any) -> int:
    """Run until a stop signal, and return the exit code. *arguments* are the `Arguments` fields."""
    gc.disable()  # Startup creates almost no garbage. Collection is enabled again afterwards.
    _import_crc32c()
    import_module("dledger_py.runtime.import_tuning")
    from dledger_py.dev.app import run
    from dledger_py.dev.arguments import Arguments

    return run(Arguments(**arguments))


def _import_crc32c() -> None:
    """Import crc32c without its version lookup, which loads `email` and `zipfile` (about 25 ms)."""
    if "importlib.metadata" in sys.modules:
        return
    stand_in: Any = SimpleNamespace(version=lambda _name: "unknown")
    sys.modules["importlib.metadata"] = stand_in
    try:
        # If the import fails with this stub, crc32c is imported normally later.
        with suppress(ImportError, AttributeError):
            import_module("crc32c")
    finally:
        del sys.modules["importlib.metadata"]
