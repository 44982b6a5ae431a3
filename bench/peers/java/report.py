"""Presents the results of the Java loads as Markdown tables.

Values are medians over the rounds, and ratios are computed within a round.
"""

from collections.abc import Iterable, Sequence
from statistics import median
from typing import Final

from attrs import frozen

from bench.peers.java.loads import JAVA_LOADS
from bench.peers.rows import Row

HEADINGS: Final = {"ours-sync": "synchronous flush", "ours-async": "asynchronous flush"}

LEGEND: Final = (
    "Each ratio is our result divided by RocketMQ's in the same round. The tables give the median, "
    "and for throughput also the range. Server CPU is the time of all servers per message, without "
    "JIT compilation, so a ratio below 1 is better. The p99 latencies were measured at the same "
    "fixed rate for both systems. For delayed messages, they give the time after the delay ended."
)

NOT_WARM_MARK: Final = "\N{DAGGER}"
NOT_WARM_NOTE: Final = (
    f"{NOT_WARM_MARK} RocketMQ's warm-up reached its time limit, so RocketMQ may become faster "
    "than this row shows."
)

_DETAILS: Final = (
    ("Messages/s", "per_s", ",.0f"),
    ("Server CPU (µs)", "server_us", ",.0f"),
    ("Client CPU (µs)", "client_us", ",.0f"),
    ("Idle", "idle_share", ".0%"),
    ("Background CPU", "foreign_cpu", ".0%"),
    ("p50 (ms)", "p50_ms", ",.1f"),
    ("p99 (ms)", "p99_ms", ",.1f"),
    ("Fixed-rate p50 (ms)", "paced_p50_ms", ",.1f"),
    ("Fixed-rate p99 (ms)", "paced_p99_ms", ",.1f"),
    ("Memory (MB)", "anonymous_mb", ",.0f"),
)
"""The heading, the field and the format of each column of the detailed table."""


@frozen(kw_only=True)
class Comparison:
    """The rows of both systems for one load. Rows with the same index are from the same round."""

    title: str
    ours: Sequence[Row]
    theirs: Sequence[Row]

    @property
    def is_warm(self) -> bool:
        """Whether RocketMQ's warm-up ended with a steady rate."""
        return all(row["warm"] for row in self.theirs)

    def ratios(self, metric: str) -> list[float]:
        pairs = zip(self.ours, self.theirs, strict=True)
        return [ours[metric] / theirs[metric] for ours, theirs in pairs]


def is_java(row: Row) -> bool:
    """Return whether the row belongs to a Java load."""
    return row.get("load") == "java"


def comparisons(rows: Iterable[Row], baseline: str) -> list[Comparison]:
    """Return the loads that were measured for `baseline`, which is one of our configurations."""
    measured = [row for row in rows if is_java(row) and row.get("like") == baseline]
    results = []
    for load in JAVA_LOADS:
        load_rows = [row for row in measured if row["workload"] == load.name]
        ours = {row["round"]: row for row in load_rows if row["peer"] == baseline}
        theirs = [row for row in load_rows if row["peer"] != baseline and row["round"] in ours]
        if theirs:
            our_rows = [ours[row["round"]] for row in theirs]
            results.append(Comparison(title=load.title, ours=our_rows, theirs=theirs))
    return results


def summary(rows: Sequence[Row]) -> list[str]:
    """Return the paragraphs with one table of ratios for each flush policy."""
    parts = []
    for baseline, heading in HEADINGS.items():
        if loads := comparisons(rows, baseline):
            parts += [f"### Apache's Java clients, {heading}", _summary_table(loads)]
            parts += [] if all(load.is_warm for load in loads) else [NOT_WARM_NOTE]
    return [parts[0], LEGEND, *parts[1:]] if parts else []


def details(rows: Sequence[Row]) -> list[str]:
    """Return the paragraphs with the absolute figures and the record of RocketMQ's warm-up."""
    parts = []
    for baseline, heading in HEADINGS.items():
        if loads := comparisons(rows, baseline):
            parts += [f"### Details for the Java clients, {heading}", _details_table(loads)]
            parts += ["The next table shows whether RocketMQ was warm.", _warm_up_table(loads)]
    return parts


def _summary_table(loads: Sequence[Comparison]) -> str:
    headers = ["Workload", "Our messages/s", "RocketMQ's messages/s", "Throughput ratio"]
    headers += ["Server CPU ratio", "Fixed rate (messages/s)", "Our p99 (ms)"]
    lines = []
    for load in loads:
        throughput = load.ratios("per_s")
        lines.append(
            [
                load.title if load.is_warm else f"{load.title} {NOT_WARM_MARK}",
                f"{_median(load.ours, 'per_s'):,.0f}",
                f"{_median(load.theirs, 'per_s'):,.0f}",
                f"{median(throughput):.2f} ({min(throughput):.2f}\N{EN DASH}{max(throughput):.2f})",
                f"{median(load.ratios('server_us')):.2f}",
                f"{_median(load.ours, 'paced_per_s'):,.0f}",
                f"{_median(load.ours, 'paced_p99_ms'):,.1f}",
                f"{_median(load.theirs, 'paced_p99_ms'):,.1f}",
            ]
        )
    return _table([*headers, "RocketMQ's p99 (ms)"], lines)


def _details_table(loads: Sequence[Comparison]) -> str:
    headers = ["Workload", "System", *(heading for heading, _, _ in _DETAILS), "Failed sends"]
    lines = [
        [
            title,
            rows[0]["peer"],
            *(format(_median(rows, metric), spec) for _, metric, spec in _DETAILS),
            f"{sum(row['failures'] for row in rows):,}",
        ]
        for load in loads
        for title, rows in ((load.title, load.ours), ("", load.theirs))
    ]
    return _table(headers, lines, text_columns=2)


def _warm_up_table(loads: Sequence[Comparison]) -> str:
    headers = ["Workload", "Warm-up ended by", "Warm-up (s)", "Messages/s in the warm-up"]
    headers += ["Messages/s by round", "JIT share of the machine"]
    lines = [
        [
            load.title,
            "steady rate" if load.is_warm else "time limit",
            f"{load.theirs[0]['warm_up_s']:.0f}",
            _series(load.theirs[0]["warm_up_per_s"]),
            _series(row["per_s"] for row in load.theirs),
            f"{_median(load.theirs, 'jit_share'):.0%}",
        ]
        for load in loads
    ]
    return _table(headers, lines, text_columns=2)


def _series(rates: Iterable[float]) -> str:
    return "; ".join(f"{rate:,.0f}" for rate in rates)


def _median(rows: Iterable[Row], metric: str) -> float:
    return median(float(row[metric]) for row in rows)


def _table(headers: Sequence[str], lines: Iterable[Sequence[str]], text_columns: int = 1) -> str:
    rule = "|---" * text_columns + "|---:" * (len(headers) - text_columns) + "|"
    heading, *body = ("| " + " | ".join(cells) + " |" for cells in (headers, *lines))
    return "\n".join([heading, rule, *body])
