"""The report that every benchmark produces: a header, then tables whose columns have units.

A table keeps the measured values. Markdown shows them rounded, and JSON contains them unchanged.
"""

import datetime
import json
import os
import platform
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, Literal

from attrs import asdict, define, field, frozen

from dledger_py import native
from dledger_py.runtime.interpreter import describe_interpreter

ROOT: Final = Path(__file__).resolve().parents[1]

PADDED_WIDTH_MAX: Final = 50
"""Longer cells do not widen their column, so that one sentence cannot make every line wrap."""

TIE_MARGIN: Final = 0.05
"""A ratio within this margin of 1 counts as a tie."""

Cell = str | float | Sequence[float] | None
"""Text, a number, a series of numbers, or None if the column does not apply to the row."""


@frozen
class Column:
    """The heading of a column. If the unit is `%`, the cells are fractions of 1."""

    name: str
    unit: str = ""
    better: Literal["higher", "lower"] | None = None
    """For a ratio, which side of 1 is ours. Markdown shows wins in bold, and losses in italics."""

    @classmethod
    def parse(cls, heading: str) -> Column:
        name, _, unit = heading.partition(" (")
        return cls(name, unit.removesuffix(")"))

    @property
    def heading(self) -> str:
        return f"{self.name} ({self.unit})" if self.unit else self.name

    def text(self, cell: Cell) -> str:
        """Format a cell. Numbers below 100 get one decimal, and those below 10 get two."""
        if cell is None or isinstance(cell, str):
            return " ".join((cell or "").split()).replace("|", r"\|")
        if isinstance(cell, Sequence):
            return "; ".join(map(self.text, cell))
        value = cell * 100 if self.unit == "%" else cell
        decimals = 0 if isinstance(value, int) else (abs(value) < 100) + (abs(value) < 10)
        mark = ""
        if self.better and abs(cell - 1) > TIE_MARGIN:
            mark = "**" if (cell > 1) == (self.better == "higher") else "*"
        return f"{mark}{value:,.{decimals}f}{mark}"


@define
class Table:
    """A table of results. The note explains it."""

    title: str
    columns: Sequence[Column]
    note: str = ""
    rows: list[Sequence[Cell]] = field(factory=list)

    def add(self, *cells: Cell) -> None:
        assert len(cells) == len(self.columns), f"{self.title}: each column needs one cell"
        self.rows.append(cells)

    def show_progress(self) -> None:
        """Print the newest row immediately, for a benchmark that takes minutes."""
        cells = zip(self.columns, self.rows[-1], strict=True)
        print_progress(", ".join(f"{c.heading}: {c.text(cell)}" for c, cell in cells if cell))

    def markdown(self) -> str:
        columns = []
        for column, *cells in zip(self.columns, *self.rows, strict=True):
            texts = [column.heading, *map(column.text, cells)]
            width = max([3, *(len(text) for text in texts if len(text) <= PADDED_WIDTH_MAX)])
            is_text = any(isinstance(cell, str) for cell in cells)
            texts.insert(1, "-" * (width - 1) + ("-" if is_text else ":"))
            columns.append([text.ljust(width) if is_text else text.rjust(width) for text in texts])
        lines = "\n".join(f"| {' | '.join(line)} |" for line in zip(*columns, strict=True))
        return "\n\n".join(filter(None, (f"### {self.title}", self.note, lines)))


@frozen(kw_only=True)
class Goal:
    """A result that has a goal."""

    name: str
    result: str
    goal: str
    is_met: bool


@define(kw_only=True)
class Report:
    """The results of one run of a benchmark."""

    benchmark: str
    header: dict[str, str] = field(factory=dict)
    method: str = ""
    tables: list[Table] = field(factory=list)
    goals: list[Goal] = field(factory=list)
    failures: list[str] = field(factory=list)
    skipped: list[str] = field(factory=list)

    def table(self, title: str, columns: str | Sequence[Column], note: str = "") -> Table:
        """Return the table with this title, adding it if necessary.

        The columns can be given as their headings, such as `Load | Rate (messages/s)`.
        """
        for table in self.tables:
            if table.title == title:
                return table
        if isinstance(columns, str):
            columns = [Column.parse(heading) for heading in columns.split(" | ")]
        self.tables.append(Table(title, columns, note))
        return self.tables[-1]

    def goal(self, name: str, result: str, *, goal: str, is_met: bool) -> None:
        self.goals.append(Goal(name=name, result=result, goal=goal, is_met=is_met))

    @property
    def missed(self) -> list[str]:
        """The names of the results that missed their goals."""
        return [goal.name for goal in self.goals if not goal.is_met]

    def markdown(self) -> str:
        goals = Table("Goals", [Column(name) for name in ("Subject", "Result", "Goal", "Verdict")])
        for goal in self.goals:
            goals.add(goal.name, goal.result, goal.goal, "met" if goal.is_met else "MISSED")
        header = "\n".join(f"- {name}: {value}" for name, value in self.header.items())
        parts = [f"## Benchmark `{self.benchmark}`", header, self.method]
        parts += [table.markdown() for table in (*self.tables, goals) if table.rows]
        for title, lines in (("Skipped", self.skipped), ("Failed", self.failures)):
            if lines:
                parts += [f"### {title}", "\n".join(f"- {line}" for line in lines)]
        return "\n\n".join(filter(None, parts)) + "\n"

    def json(self) -> str:
        return json.dumps(asdict(self), ensure_ascii=False) + "\n"

    def write(self, path: Path) -> None:
        """Write both formats. They get the suffixes `.md` and `.json`."""
        stem = re.sub(r"\.(md|json)$", "", str(path))
        path.parent.mkdir(parents=True, exist_ok=True)
        Path(f"{stem}.md").write_text(self.markdown())
        Path(f"{stem}.json").write_text(self.json())


def describe_machine() -> Mapping[str, str]:
    """Return the part of the header that does not depend on the benchmark."""
    models = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory_gb = int(Path("/proc/meminfo").read_text().split()[1]) / 1e6
    return {
        "Started": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "Machine": f"{os.cpu_count()} cores ({models[0] if models else platform.machine()}), "
        f"{memory_gb:.0f} GB, Linux {platform.release()}, load average {os.getloadavg()[0]:.1f}",
        "Python": f"{describe_interpreter()}; hot path: {native.description}",
        "Commit": describe_commit(ROOT),
    }


def describe_commit(checkout: Path) -> str:
    """Return the commit of a checkout, with the suffix `-dirty` if files have been changed."""
    command = ["git", "--no-optional-locks", "-C", str(checkout)]
    try:
        commit, changes = (
            subprocess.check_output([*command, *words], stderr=subprocess.DEVNULL, text=True)
            for words in (("rev-parse", "--short", "HEAD"), ("status", "--porcelain", "-uno"))
        )
    except OSError, subprocess.CalledProcessError:
        return "unknown"
    return commit.strip() + ("-dirty" if changes else "")


def print_progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
