"""Runs the application in processes, and replaces them after a crash, a time-out or an edit.

Invariants:
- The supervisor never imports the application.
- An application that has never started is not retried, because it probably has a mistake that the
  user must correct. The program exits, or with `--reload`, waits for the correction.
- The time-out of a call is reported only after its process has exited.
"""

import atexit
import logging
import os
import threading
import time
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Final

from attrs import define, evolve, field

from dledger_py.child_processes import describe_exit, restart_delay_s
from dledger_py.worker.host import LeftCall
from dledger_py.worker.process.children import Child
from dledger_py.worker.process.logs import logger
from dledger_py.worker.process.options import FAILED, USAGE, Options, ProgramFailed
from dledger_py.worker.process.reports import Report
from dledger_py.worker.process.stopping import StopRequest

POLL_INTERVAL_S: Final = 0.05
"""The supervisor polls, because a pipe does not signal a crash if a grandchild has inherited it."""

RESTART_DELAY_MIN_S: Final = 0.5

REPLACED_MAX: Final = 4
"""How many replaced processes of a slot may be finishing long calls while another one starts."""

WATCH_TIMEOUT_MS: Final = 50
"""How long watchfiles waits before it yields. Its first result shows that it is watching."""


@define(eq=False)
class Slot:
    """A process number, and the successive processes that have it."""

    number: int
    child: Child | None = None
    start_at_s: float = 0.0
    """When the current process was started, or when the next one will be."""
    delay_s: float = 0.0
    restarts: int = 0
    replacements: int = 0
    replaced: list[Child] = field(factory=list)
    """The earlier processes that have an overdue call, and are finishing their other calls."""

    def describe_exit(self, exit_code: int) -> str:
        return f"process {self.number} terminated with {describe_exit(exit_code)}"

    def report(self, with_metrics: bool) -> Report:
        child = self.child
        report = (
            child.report(with_metrics)
            if child
            else Report(why_not_ready=["the process is waiting to be started"])
        )
        if not with_metrics:
            return report
        from prometheus_client.core import CounterMetricFamily

        restarts = CounterMetricFamily(
            "dledger_worker_restarts", "Unexpected exits of the process.", self.restarts
        )
        replacements = CounterMetricFamily(
            "dledger_worker_replacements", "Processes ended by a time limit.", self.replacements
        )
        return evolve(report, metrics=[restarts, replacements, *report.metrics])


@define(eq=False)
class Supervisor:
    """Keeps the requested number of worker processes running."""

    _options: Options
    _stop: StopRequest
    slots: list[Slot] = field(init=False)
    _has_started: bool = field(default=False, init=False)
    """Whether any process has started with the current code."""
    _left_calls: list[LeftCall] = field(factory=list, init=False)
    """The overdue calls of the processes that have exited. A running one has to report them."""

    def __attrs_post_init__(self) -> None:
        self.slots = [Slot(number) for number in range(1, self._options.processes + 1)]

    def run(self) -> None:
        """Supervise until a stop is requested, and then wait for the processes to finish.

        **Raises** ProgramFailed if the application cannot start, or does not stop cleanly.
        """
        watcher = SourceWatcher(os.getcwd()) if self._options.reload else None
        try:
            while not self._stop.is_requested:
                try:
                    self._supervise()
                except ProgramFailed as failure:
                    if watcher is None:
                        raise
                    self._stop_children()
                    logger.error("%s\nWaiting for a file to change.", failure.message)
                    for slot in self.slots:
                        slot.start_at_s = float("inf")
                if watcher is None:
                    time.sleep(POLL_INTERVAL_S)
                elif paths := watcher.wait_changes(POLL_INTERVAL_S):
                    self._reload(paths)
        finally:
            problems = self._stop_children()
        if problems:
            raise ProgramFailed("; ".join(problems))

    def _supervise(self) -> None:
        """Start the processes that are due, and schedule a restart for those that have exited."""
        for slot in self.slots:
            self._forget_exited(slot)
            child, now_s = slot.child, time.monotonic()
            if child is None:
                is_due = now_s >= slot.start_at_s and len(slot.replaced) <= REPLACED_MAX
                if is_due and not self._stop.is_requested:
                    slot.child, slot.start_at_s = Child(self._options, slot.number), now_s
                    logger.info("process %d has the pid %s", slot.number, slot.child.process.pid)
                continue
            exit_code = child.poll()
            self._has_started |= child.has_started
            if child.needs_replacement:
                logger.warning("process %d is being replaced after a time-out", slot.number)
                slot.replaced.append(child)
                slot.child = None
                slot.replacements += 1
                continue
            if exit_code is None and child.has_started:
                calls = self._left_calls
                self._left_calls = [call for call in calls if not child.fail_left_call(call)]
            if exit_code is None or self._stop.is_requested:
                continue
            slot.child, problem = None, slot.describe_exit(exit_code)
            if not self._has_started:
                raise child.failure or ProgramFailed(f"{problem} while starting", FAILED)
            uptime_s = now_s - slot.start_at_s
            slot.delay_s = restart_delay_s(slot.delay_s, uptime_s, min_s=RESTART_DELAY_MIN_S)
            slot.start_at_s = now_s + slot.delay_s
            slot.restarts += 1
            reason = f": {child.failure.message}" if child.failure else ""
            logger.warning("%s and will be restarted in %g s%s", problem, slot.delay_s, reason)

    def _forget_exited(self, slot: Slot) -> None:
        """Take over the overdue calls of the replaced processes that have exited."""
        for child in slot.replaced.copy():
            if child.poll() is not None:
                slot.replaced.remove(child)
                self._left_calls += child.left_calls

    def _reload(self, paths: list[str]) -> None:
        others = f" and {len(paths) - 1} more" if len(paths) > 1 else ""
        logger.info("reloading, because %s%s changed", paths[0], others)
        self._stop_children()
        self._has_started = False
        for slot in self.slots:
            slot.start_at_s = slot.delay_s = 0.0

    def _stop_children(self) -> list[str]:
        """Stop all processes gracefully, and describe those that failed to."""
        children = [(slot, slot.child) for slot in self.slots if slot.child]
        stopping = [child for _, child in children]
        stopping += [child for slot in self.slots for child in slot.replaced]
        for child in stopping:
            child.stop()
        self._wait_exited(stopping)
        problems = []
        for slot, child in children:
            slot.child, exit_code = None, child.poll()
            self._left_calls += child.left_calls
            if exit_code and child.has_started:
                problems.append(f"{slot.describe_exit(exit_code)} while stopping")
        return problems

    def _wait_exited(self, children: list[Child]) -> None:
        """Wait for processes, and acknowledge a request to stop, even one made during a reload."""
        is_acknowledged = False
        while None in [child.poll() for child in children]:  # Each one may be writing to a pipe.
            if self._stop.is_requested and not is_acknowledged:
                logger.info("waiting for the processes to stop; press Ctrl-C to stop now")
                is_acknowledged = True
            time.sleep(POLL_INTERVAL_S)


class SourceWatcher:
    """Watches the Python files in a directory, from a background thread.

    Changes are noticed from the moment the constructor returns.

    **Raises** ProgramFailed if watchfiles is not installed, or the directory cannot be watched.
    """

    def __init__(self, directory: str) -> None:
        try:
            from watchfiles import PythonFilter, watch
        except ImportError:
            raise ProgramFailed(
                "--reload needs the package watchfiles; install dledger-py[reload]", USAGE
            ) from None
        logging.getLogger("watchfiles").setLevel(logging.WARNING)
        self._changes: SimpleQueue[str] = SimpleQueue()
        self._closed = threading.Event()
        self._batches = watch(
            directory,
            watch_filter=PythonFilter(),
            stop_event=self._closed,
            rust_timeout=WATCH_TIMEOUT_MS,
            yield_on_timeout=True,
            ignore_permission_denied=True,
        )
        try:
            next(self._batches)
        except OSError as error:
            raise ProgramFailed(f"cannot watch {directory}: {error}") from None
        self._thread = threading.Thread(target=self._watch, name="source watcher", daemon=True)
        self._thread.start()
        atexit.register(self._close)  # The interpreter must not finalise while Rust code runs.
        logger.info("watching the Python files in %s", directory)

    def wait_changes(self, timeout_s: float) -> list[str]:
        """Return the files that have changed since the last call, waiting if there are none."""
        paths = set()
        with suppress(Empty):
            paths.add(self._changes.get(timeout=timeout_s))
            while True:
                paths.add(self._changes.get_nowait())
        return sorted(map(os.path.relpath, paths))

    def _watch(self) -> None:
        for batch in self._batches:
            for _, path in batch:
                self._changes.put(path)

    def _close(self) -> None:
        self._closed.set()
        self._thread.join()
