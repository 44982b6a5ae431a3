"""Makes a server's imports cheaper. Import it before anything else.

structlog loads rich, for coloured tracebacks, wherever it is installed, as it is for the command
line. Server logs have plain tracebacks. This saves 5 MB of each process and 30 ms of its start.
"""

import gc
import sys

if "structlog" not in sys.modules and "rich" not in sys.modules:
    gc.set_threshold(10_000)  # as `process.freeze_heap` does later: imports leave little garbage
    sys.modules["rich"] = None  # type: ignore[assignment]  # "there is none" to an import
    import structlog  # noqa: F401

    del sys.modules["rich"]
