"""`dledger dev`: an embedded cluster, its metrics and its console in one process (docs/dev.md)."""

import gc
import sys
from contextlib import suppress
from importlib import import_module
from types import SimpleNamespace
from typing import Any


def main(**arguments: Any) -> int:
    """Run until a stop signal, with the fields of `Arguments`; returns the exit code."""
    gc.disable()  # the start frees next to nothing; it is enabled again when all is ready
    _import_crc32c()
    import_module("dledger_py.runtime.import_tuning")
    from dledger_py.dev.app import run
    from dledger_py.dev.arguments import Arguments

    return run(Arguments(**arguments))


def _import_crc32c() -> None:
    """Without the look-up of its own version, which loads `email` and `zipfile`: some 25 ms."""
    if "importlib.metadata" in sys.modules:
        return
    stand_in: Any = SimpleNamespace(version=lambda _name: "unknown")
    sys.modules["importlib.metadata"] = stand_in
    try:
        with suppress(ImportError, AttributeError):  # a release that needs more is imported later
            import_module("crc32c")
    finally:
        del sys.modules["importlib.metadata"]
