"""The rules that the supervisors of child processes share.

Each supervisor starts and watches its children in its own way. `runtime.supervisor` forks and may
have no threads, `worker.process` must run on Windows, and `cluster.servers` runs under Trio.
"""

import signal
from contextlib import suppress
from typing import Final

READY_FD: Final = "DLEDGER_READY_FD"
"""The environment variable that names the pipe on which a server reports that it is ready."""

RESTART_DELAY_MAX_S: Final = 30.0
STABLE_AFTER_S: Final = 60.0
"""A process that has run for this long is restarted after the minimum delay again."""


def restart_delay_s(previous_delay_s: float, uptime_s: float, *, min_s: float) -> float:
    """Return how long to wait before restarting a process. The delay doubles with each exit."""
    if uptime_s >= STABLE_AFTER_S:
        return min_s
    return min(max(2 * previous_delay_s, min_s), RESTART_DELAY_MAX_S)


def describe_exit(code: int | None) -> str:
    """Describe an exit code, which is negative if a signal has ended the process."""
    if code is None:
        return "an unknown exit code"
    with suppress(ValueError):
        return f"signal {signal.Signals(-code).name}"
    return f"exit code {code}"
