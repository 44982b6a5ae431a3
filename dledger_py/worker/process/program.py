"""The entry point of a worker program, which runs the application itself or supervises it.

A single process needs a supervisor only if a handler has a time limit. That is known after the
application has been imported, so the command then starts again, with the same process id.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from attrs import evolve

from dledger_py.worker.process.logs import configure_logging, logger
from dledger_py.worker.process.options import Options
from dledger_py.worker.process.stopping import STOP_SIGNALS, StopRequest, stop_on_signals

if TYPE_CHECKING:
    from dledger_py.worker.process.endpoint import Source

_RESTARTED: Final = "DLEDGER_WORKER_HAS_TIME_LIMIT"
"""The environment variable that marks the second start of the command."""


def run(options: Options) -> None:
    """Run the program until a signal stops it. **Raises** ProgramFailed."""
    stop = StopRequest()
    stop_on_signals(stop)
    # Windows cannot replace the program of a process, so it always gets a supervisor.
    if os.environ.pop(_RESTARTED, None) or sys.platform == "win32":
        options = evolve(options, may_have_time_limit=True)
    if options.is_supervised:
        from dledger_py.worker.process.supervisor import Supervisor

        configure_logging(options.log_level, "supervisor")
        supervisor = Supervisor(options, stop)
        if url := _serve(options, supervisor.slots):
            logger.info("serving probes and metrics at %s", url)
        supervisor.run()
    else:
        from dledger_py.worker.process.application import Application

        directory, environment = os.getcwd(), os.environ.copy()  # The import may change them.
        application = Application(options, stop)
        url = _serve(options, [application])
        application.load()  # Logging is configured only after the application has been imported.
        if application.has_time_limit:
            _restart_as_supervisor(stop, directory, environment)
            return
        if url:
            logger.info("serving probes and metrics at %s", url)
        application.run()


def _restart_as_supervisor(stop: StopRequest, directory: str, environment: dict[str, str]) -> None:
    """Start the command again, which frees what the import has opened, unless it is stopping."""
    assert sys.platform != "win32"
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # `stop_on_signals` unblocks them.
    if not stop.is_requested:
        os.chdir(directory)
        command = [sys.executable, *sys.orig_argv[1:]]
        os.execve(sys.executable, command, environment | {_RESTARTED: "1"})


def _serve(options: Options, sources: Sequence[Source]) -> str | None:
    """Start the HTTP endpoint if one was requested, and return its URL."""
    if options.listen is None:
        return None
    from dledger_py.worker.process.endpoint import start_endpoint

    return f"http://{start_endpoint(options.listen, sources)}"
