"""Reduces the cost of a server's imports. Import this module before any other.

structlog imports rich for coloured tracebacks if rich is installed, and the command line tool
installs it. Server logs use plain tracebacks, so this module hides rich from structlog. That saves
5 MB of memory and 30 ms of startup time per process.
"""

import gc
import sys

if "structlog" not in sys.modules and "rich" not in sys.modules:
    gc.set_threshold(10_000)  # Imports create little garbage. See `process.freeze_heap`.
    sys.modules["rich"] = None  # type: ignore[assignment]  # This makes the import fail.
    import structlog  # noqa: F401

    del sys.modules["rich"]
