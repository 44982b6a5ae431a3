"""Judges a part's output, stores the result under the key of its inputs, and formats the table.

Invariants:
- A part has passed only if its last attempt exited with 0 and skipped no test that applies.
- A result counts for exactly those trees in which the part has the same commands and inputs.
"""

import json
import re
from collections.abc import Mapping, Sequence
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
    OUTDATED = "OUTDATED"
    """One of the part's inputs was edited during the run."""
    NOT_RUN = "not run"


@frozen(kw_only=True)
class Result:
    outcome: Outcome
    duration_s: float = 0
    remark: str = ""
    commit: str = ""
    """The commit that was checked out when the part ran."""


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


@frozen
class Results:
    """The results and logs of one tree. Each attempt of a part adds a line to the part's file."""

    directory: Path
    keys: Mapping[Part, str]

    def attempts(self, part: Part) -> list[Result]:
        path = self._path(part)
        rows = map(json.loads, path.read_text().splitlines() if path.exists() else ())
        return [Result(**row | {"outcome": Outcome(row["outcome"])}) for row in rows]

    def last(self, part: Part) -> Result:
        return (self.attempts(part) or [Result(outcome=Outcome.NOT_RUN)])[-1]

    def passed(self, part: Part) -> bool:
        return self.last(part).outcome is Outcome.PASSED

    def add(self, part: Part, result: Result) -> None:
        with self._path(part).open("a") as file:
            file.write(json.dumps(asdict(result)) + "\n")

    def next_log(self, part: Part) -> Path:
        return self._path(part).with_suffix(f".{len(self.attempts(part)) + 1}.log")

    def table(self, parts: Sequence[Part]) -> str:
        """Return a Markdown table. A part that passed only when it was repeated says so."""
        rows: list[Sequence[str]] = [("Part", "Result", "Duration", "Ran on", "Remarks")]
        rows += map(self._row, parts)
        widths = [max(len(row[column]) for row in rows) for column in range(4)] + [7]
        rows.insert(1, ["-" * width for width in widths])
        return "\n".join(
            f"| {' | '.join(map(str.ljust, row, widths, strict=True))} |" for row in rows
        )

    def _row(self, part: Part) -> Sequence[str]:
        last = self.last(part)
        failures = sum(result.outcome is Outcome.FAILED for result in self.attempts(part)[:-1])
        remarks = [last.remark, f"earlier attempts that failed: {failures}" if failures else ""]
        duration = minutes(last.duration_s) if last.duration_s else ""
        return part.name, last.outcome, duration, last.commit, "; ".join(filter(None, remarks))

    def _path(self, part: Part) -> Path:
        return self.directory / f"{part.name}.{self.keys[part]}.jsonl"


def minutes(duration_s: float) -> str:
    return "{}:{:02}".format(*divmod(round(duration_s), 60))
