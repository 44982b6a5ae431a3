"""Judges a part's output, and keeps the seed, the results and the logs of a run.

Invariants:
- A part has passed only if it exited with 0 and skipped no test that applies.
- A part that has run to its end keeps that result for the rest of the run.
"""

import json
import re
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path

from attrs import asdict, frozen

from release.parts import Part

_PYTEST_SUMMARY = re.compile(r"\b(\d+) skipped\b.* in \d+\.\d+s")
_PYTEST_SKIP = re.compile(r"SKIPPED \[(\d+)\] \S+ (.*)")


class Outcome(StrEnum):
    PASSED = "passed"
    FAILED = "FAILED"
    INCOMPLETE = "INCOMPLETE"
    """No test failed, but some were skipped."""
    MISSING = "MISSING"
    """The part did not start, because something that it needs is missing."""
    NOT_RUN = "not run"


@frozen(kw_only=True)
class Result:
    outcome: Outcome
    duration_s: float = 0
    remark: str = ""


def judge(part: Part, status: int, output: str, duration_s: float) -> Result:
    """Return the result of a part whose command has exited."""
    if status != 0:
        return Result(outcome=Outcome.FAILED, duration_s=duration_s, remark=f"exit status {status}")
    skips = [(int(count), reason.strip()) for count, reason in _PYTEST_SKIP.findall(output)]
    # The totals also count the skips whose reasons pytest did not print.
    total = max(sum(map(int, _PYTEST_SUMMARY.findall(output))), sum(count for count, _ in skips))
    expected = [(count, reason) for count, reason in skips if reason.startswith(part.inapplicable)]
    skipped = total - sum(count for count, _ in expected)
    if skipped == 0:
        return Result(outcome=Outcome.PASSED, duration_s=duration_s)
    reasons = dict.fromkeys(reason for count, reason in skips if (count, reason) not in expected)
    remark = "; ".join([f"{skipped} skipped", *reasons])
    return Result(outcome=Outcome.INCOMPLETE, duration_s=duration_s, remark=remark)


@frozen(kw_only=True)
class Results:
    """The directory of one run, which has a result and a log for each part."""

    directory: Path
    seed: int

    @classmethod
    def open(cls, directory: Path, seed: int) -> Results:
        """Start a run with this seed, or continue the one in the directory with its own seed."""
        directory.mkdir(parents=True, exist_ok=True)
        path = directory / "seed"
        if not path.exists():
            path.write_text(f"{seed}\n")
        return cls(directory=directory, seed=int(path.read_text()))

    def of(self, part: Part) -> Result:
        if not self._path(part).exists():
            return Result(outcome=Outcome.NOT_RUN)
        row = json.loads(self._path(part).read_text())
        return Result(**row | {"outcome": Outcome(row["outcome"])})

    def has_run(self, part: Part) -> bool:
        return self.of(part).outcome not in (Outcome.NOT_RUN, Outcome.MISSING)

    def record(self, part: Part, result: Result) -> None:
        assert not self.has_run(part), f"{part.name} already has a result"
        self._path(part).write_text(json.dumps(asdict(result)) + "\n")

    def log_path(self, part: Part) -> Path:
        return self.directory / f"{part.name}.log"

    def table(self, parts: Sequence[Part]) -> str:
        """Return a Markdown table."""
        rows: list[Sequence[str]] = [("Part", "Result", "Duration", "Remarks")]
        rows += map(self._row, parts)
        widths = [max(len(row[column]) for row in rows) for column in range(3)] + [7]
        rows.insert(1, ["-" * width for width in widths])
        return "\n".join(
            f"| {' | '.join(map(str.ljust, row, widths, strict=True))} |" for row in rows
        )

    def _row(self, part: Part) -> Sequence[str]:
        result = self.of(part)
        duration = minutes(result.duration_s) if result.duration_s else ""
        return part.name, result.outcome, duration, result.remark

    def _path(self, part: Part) -> Path:
        return self.directory / f"{part.name}.json"


def minutes(duration_s: float) -> str:
    return "{}:{:02}".format(*divmod(round(duration_s), 60))
