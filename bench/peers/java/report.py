"""Presents the results of the Java loads as tables.

Values are medians over the rounds, and ratios are computed within a round.
"""

from collections.abc import Iterable, Sequence
from itertools import product
from statistics import median
from typing import Final

from attrs import frozen

from bench.peers.java.loads import JAVA_LOADS
from bench.peers.rows import Row
from bench.report import Report

HEADINGS: Final = {"ours-sync": "synchronous flush", "ours-async": "asynchronous flush"}

LEGEND: Final = (
    "Each ratio is our result divided by the other's in the same round. The table gives the "
    "median, and for throughput also the range. Server CPU is the time of all servers per "
    "message, without JIT compilation, so a ratio below 1 is better. The p99 latencies were "
    "measured at the same fixed rate for both systems. For delayed messages, they give the time "
    "after the delay ended."
)

NOT_WARM_MARK: Final = "\N{DAGGER}"
NOT_WARM_NOTE: Final = (
    f"{NOT_WARM_MARK} The other system's warm-up reached its time limit, so it may become faster "
    "than this row shows."
)

_DETAILS: Final = {
    "per_s": "Rate (messages/s)",
    "server_us": "Server CPU (µs)",
    "client_us": "Client CPU (µs)",
    "idle_share": "Idle (%)",
    "foreign_cpu": "Background CPU (%)",
    "p50_ms": "p50 (ms)",
    "p99_ms": "p99 (ms)",
    "paced_p50_ms": "Fixed-rate p50 (ms)",
    "paced_p99_ms": "Fixed-rate p99 (ms)",
    "anonymous_mb": "Memory (MB)",
}
"""The field and the column of each figure in the detailed table."""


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
    others = dict.fromkeys(row["peer"] for row in measured if row["peer"] != baseline)
    for load, other in product(JAVA_LOADS, others):
        load_rows = [
            row
            for row in measured
            if row["workload"] == load.name and row.get("against", other) == other
        ]
        ours = {row["round"]: row for row in load_rows if row["peer"] == baseline}
        theirs = [row for row in load_rows if row["peer"] == other and row["round"] in ours]
        if theirs:
            our_rows = [ours[row["round"]] for row in theirs]
            results.append(Comparison(title=load.title, ours=our_rows, theirs=theirs))
    return results


def add_summary(report: Report, rows: Sequence[Row]) -> None:
    """Add one table of ratios for each flush policy."""
    for baseline, heading in HEADINGS.items():
        loads = comparisons(rows, baseline)
        table = report.table(
            f"Apache's Java clients, {heading}",
            "Workload | Ours (messages/s) | Theirs (messages/s) | Throughput ratio | Range"
            " | Server CPU ratio | Fixed rate (messages/s) | Our p99 (ms) | Their p99 (ms)"
            " | Other system",
            note=LEGEND if all(load.is_warm for load in loads) else f"{LEGEND} {NOT_WARM_NOTE}",
        )
        for load in loads:
            rates = load.ratios("per_s")
            table.add(
                load.title if load.is_warm else f"{load.title} {NOT_WARM_MARK}",
                *(_median(load.ours, "per_s"), _median(load.theirs, "per_s")),
                *(median(rates), (min(rates), max(rates)), median(load.ratios("server_us"))),
                *(_median(load.ours, "paced_per_s"), _median(load.ours, "paced_p99_ms")),
                *(_median(load.theirs, "paced_p99_ms"), load.theirs[0]["peer"]),
            )


def add_details(report: Report, rows: Sequence[Row]) -> None:
    """Add the absolute figures, and the record of the other system's warm-up."""
    for baseline, heading in HEADINGS.items():
        details = report.table(
            f"Details for the Java clients, {heading}",
            " | ".join(("Workload", "System", *_DETAILS.values(), "Failed sends")),
        )
        warm_ups = report.table(
            f"The other system's warm-up, {heading}",
            "Workload | Ended by | Duration (s) | Warm-up (messages/s) | Rounds (messages/s)"
            " | JIT share of the machine (%) | System",
        )
        for load in comparisons(rows, baseline):
            for side in (load.ours, load.theirs):
                figures = (_median(side, metric) for metric in _DETAILS)
                failures = sum(row["failures"] for row in side)
                details.add(load.title, side[0]["peer"], *figures, failures)
            first = load.theirs[0]
            warm_ups.add(
                *(load.title, "steady rate" if load.is_warm else "time limit", first["warm_up_s"]),
                *(first["warm_up_per_s"], [row["per_s"] for row in load.theirs]),
                *(_median(load.theirs, "jit_share"), first["peer"]),
            )


def _median(rows: Iterable[Row], metric: str) -> float:
    return median(float(row[metric]) for row in rows)
