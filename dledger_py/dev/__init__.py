"""`dledger dev`: an embedded cluster, its metrics and its console in one process (docs/dev.md)."""

import gc
import sys
from contextlib import suppress
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from dledger_py.dev.code_cache import cached_compilation


def main(**arguments: Any) -> int:
    """Run until a stop signal, with the fields of `Arguments`; returns the exit code."""
    gc.disable()  # the start frees next to nothing; it is enabled again when all is ready
    load()
    from dledger_py.dev.app import run
    from dledger_py.dev.arguments import Arguments

    return run(Arguments(**arguments))


def load() -> None:
    """Import the servers. An installer calls this where users cannot write the `code_cache`."""
    _import_crc32c()
    with cached_compilation():
        import_module("dledger_py.runtime.import_tuning")
        import_module("dledger_py.dev.app")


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
