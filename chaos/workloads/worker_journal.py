"""Follows the journal, to which the handlers in `chaos.workloads.worker_app` append."""

from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Final

import trio
from attrs import define, field

from chaos.checkers.workers import Step
from chaos.load import RECOVERY_TIMEOUT_S

JOURNAL: Final = "journal.txt"
POLL_INTERVAL_S: Final = 0.05


@define(eq=False)
class Journal:
    """The steps that have been read so far, and the values of each handler by outcome."""

    path: Path
    steps: list[Step] = field(factory=list)
    finished: defaultdict[str, set[str]] = field(factory=lambda: defaultdict(set))
    failed: defaultdict[str, set[str]] = field(factory=lambda: defaultdict(set))
    """A handler records a failure instead of a start, so a failure is not a step."""
    lines_by_pid: Counter[int] = field(factory=Counter)
    unfinished_by_pid: Counter[int] = field(factory=Counter)
    _position: int = 0

    def read(self) -> None:
        with self.path.open("rb") as file:
            file.seek(self._position)
            data = file.read()
        data = data[: data.rfind(b"\n") + 1]
        self._position += len(data)
        for handler, pid, value, kind in map(str.split, data.decode().splitlines()):
            self.lines_by_pid[int(pid)] += 1
            if kind == "fail":
                self.failed[handler].add(value)
                continue
            step = Step(handler=handler, pid=int(pid), value=value, is_finish=kind == "finish")
            self.steps.append(step)
            self.unfinished_by_pid[step.pid] += -1 if step.is_finish else 1
            if step.is_finish:
                self.finished[handler].add(value)

    async def wait_until(
        self, condition: Callable[[], bool], timeout_s: float = RECOVERY_TIMEOUT_S
    ) -> bool:
        """Wait until the condition is true, and return False if that takes too long."""
        with trio.move_on_after(timeout_s):
            while True:
                self.read()
                if condition():
                    return True
                await trio.sleep(POLL_INTERVAL_S)
        return False
