"""Reduces the cost of a server's imports. Import this module before any other.

If the `rich` package is installed, structlog imports it for coloured tracebacks. The command line
tool depends on `rich`, but server logs use plain tracebacks, so this module hides the package from
structlog. That saves 5 MB of memory and 30 ms of startup time per process.
"""

import gc
import sys

if "structlog" not in sys.modules and "rich" not in sys.modules:
    gc.set_threshold(10_000)  # Imports create little garbage. See `process.freeze_heap`.
    sys.modules["rich"] = None  # type: ignore[assignment]  # This makes the import fail.
    import structlog  # noqa: F401

    del sys.modules["rich"]
