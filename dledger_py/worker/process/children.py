"""Both ends of the connection between the supervisor and one worker process.

Four pipes connect them. The child stops gracefully when the supervisor's end of the *lifeline* is
closed, whether by the supervisor or by its death. On *reports*, the child first sends the outcome
of its startup, and then a `Report` for each item that arrives on *requests*. On *notices*, it sends
None when it needs to be replaced, and then each overdue call. After its exit, another child
receives those calls on its lifeline.
"""

import multiprocessing
import sys
import threading
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Final

from dledger_py.worker.host import LeftCall
from dledger_py.worker.process.options import Options, ProgramFailed
from dledger_py.worker.process.reports import Report
from dledger_py.worker.process.stopping import StopRequest, signals_deferred, stop_child_on_signals

REPORT_TIMEOUT_S: Final = 5.0  # Prometheus times out after 10 s.

_SPAWN: Final = multiprocessing.get_context("spawn")


class Child:
    """A worker process, as the supervisor sees it. Creating the object starts the process."""

    def __init__(self, options: Options, number: int) -> None:
        child_lifeline, self._lifeline = _SPAWN.Pipe(duplex=False)
        child_requests, self._requests = _SPAWN.Pipe(duplex=False)
        self._reports, child_reports = _SPAWN.Pipe(duplex=False)
        self._notices, child_notices = _SPAWN.Pipe(duplex=False)
        self._lock = threading.Lock()  # It allows one request at a time.
        self._is_response_due = False
        self.has_started = False
        self.failure: ProgramFailed | None = None
        """The reason why the process could not start."""
        self.needs_replacement = False
        self.left_calls: list[LeftCall] = []
        """The overdue calls, whose threads run until the process ends."""
        pipes = (child_lifeline, child_requests, child_reports, child_notices)
        self.process = _SPAWN.Process(target=_main, args=(options, number, *pipes))
        with child_lifeline, child_requests, child_reports, child_notices, signals_deferred():
            self.process.start()

    def poll(self) -> int | None:
        """Receive what the process has sent, and return the exit code if the process has ended."""
        exit_code = self.process.exitcode
        with suppress(EOFError, OSError):
            if not self.has_started and self.failure is None and self._reports.poll():
                self.failure = self._reports.recv()
                self.has_started = self.failure is None
        with suppress(EOFError, OSError):
            while self._notices.poll():
                if (call := self._notices.recv()) is not None:
                    self.left_calls.append(call)
                self.needs_replacement = self.has_started = True
        return exit_code

    def fail_left_call(self, call: LeftCall) -> bool:
        """Let the process report the time-out of *call*, or return False if it has exited."""
        try:
            self._lifeline.send(call)
        except OSError:
            return False
        return True

    def stop(self) -> None:
        """Request a graceful stop."""
        self._lifeline.close()

    def report(self, with_metrics: bool) -> Report:
        """Request a report from the process. **Blocks** for up to `REPORT_TIMEOUT_S` per step."""
        if not self.has_started:
            return Report(why_not_ready=["the worker is starting"])
        if not self._lock.acquire(timeout=REPORT_TIMEOUT_S):
            return _unresponsive()
        try:
            if self._is_response_due:
                self._receive()  # This response belongs to a request that timed out.
            self._requests.send(with_metrics)
            self._is_response_due = True
            return self._receive()
        except TimeoutError:
            return _unresponsive()
        except EOFError, OSError:
            return Report(why_not_ready=["the process has exited"])
        finally:
            self._lock.release()

    def _receive(self) -> Report:
        if not self._reports.poll(REPORT_TIMEOUT_S):
            raise TimeoutError
        report: Report = self._reports.recv()
        self._is_response_due = False
        return report


def _unresponsive() -> Report:
    reasons = [f"the process has not responded for {REPORT_TIMEOUT_S:g} s"]
    return Report(why_not_ready=reasons, why_not_live=reasons)


def _main(
    options: Options,
    number: int,
    lifeline: Connection,
    requests: Connection,
    reports: Connection,
    notices: Connection,
) -> None:
    """Run the application in the child process."""
    stop = StopRequest()
    stop_child_on_signals(stop)
    if stop.is_requested:
        return

    from dledger_py.worker.process.application import Application

    # The application chooses how to start its own processes, as it does without a supervisor.
    multiprocessing.set_start_method(None, force=True)
    # Python checks cached bytecode only to the second, so it could miss a quick second edit.
    sys.dont_write_bytecode |= options.reload

    def notify_supervisor(call: LeftCall | None) -> None:
        with suppress(OSError):
            notices.send(call)

    application = Application(options, stop, f"process {number}", notify_supervisor)

    def watch_lifeline() -> None:
        with suppress(EOFError, OSError):
            while True:
                application.fail_left_call(lifeline.recv())
        stop.request()

    def serve_reports() -> None:
        with suppress(EOFError, OSError):
            reports.send(None)
            while True:
                reports.send(application.report(requests.recv()))

    threading.Thread(target=watch_lifeline, name="lifeline", daemon=True).start()
    reporter = threading.Thread(target=serve_reports, name="reports", daemon=True)
    try:
        application.load()
        application.run(on_started=reporter.start)
    except ProgramFailed as failure:
        if application.has_started:
            print(f"dledger: {failure.message}", file=sys.stderr)
        else:
            with suppress(OSError):
                reports.send(failure)
        sys.exit(failure.exit_code)
