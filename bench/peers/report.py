"""Presents the results of the comparison with other systems as a report and as a chart.

    python -m bench.peers.report results.jsonl              # the report of one run
    python -m bench.peers.report a.jsonl b.jsonl --out DIR  # one report and chart for both runs

Values are medians over the rounds. A ratio is our result divided by the other system's result in
the same round, so anything that slows the machine down for a few minutes affects both results. The
median of these ratios is shown. Each system is compared with whichever of our two flush policies
has the closest durability. The exception is the table that compares all systems at their
defaults. The Java loads have their own tables, which come first (see `java.report`).
"""

import argparse
import json
import statistics
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, Literal

from bench.peers.java import report as java_report
from bench.peers.rows import Row
from bench.report import (
    TIE_MARGIN,
    Cell,
    Column,
    Report,
    print_progress,
)

METHOD: Final = """\
Each system has three servers on this machine, and only one system runs at a time. Values are
medians over the rounds. A ratio is our result divided by the other system's in the same round."""

METRICS: Final = (
    "per_s", "p50_ms", "p99_ms", "p999_ms", "gap_ms", "server_us", "client_us", "rss_mb",
    "foreign_cpu", "topics",
)  # fmt: skip

OUR_DEFAULT: Final = "ours-sync"

NOISE_THRESHOLD: Final = 0.05
"""The share of CPU time that other programs may use before a measurement counts as noisy."""


COMPARED_METRICS: Final = {
    "per_s": "Throughput", "p50_ms": "p50", "p99_ms": "p99", "p999_ms": "p99.9",
    "server_us": "Server CPU", "rss_mb": "Memory", "gap_ms": "Longest pause",
}  # fmt: skip
IGNORED_METRICS: Final = {
    "e2e": ("per_s",),  # The generator sets the rate.
    "gap": tuple(metric for metric in COMPARED_METRICS if metric != "gap_ms"),
}
"""The metrics that do not apply, keyed by the kind of workload."""

_FIGURES: Final = {
    "per_s": "Rate (messages/s)",
    "p50_ms": "p50 (ms)",
    "p99_ms": "p99 (ms)",
    "p999_ms": "p99.9 (ms)",
    "server_us": "Server CPU (µs)",
    "client_us": "Client CPU (µs)",
    "rss_mb": "Resident memory (MB)",
    "foreign_cpu": "Background CPU (%)",
}
"""The columns of a workload's table. Each compared metric is followed by its ratio."""


def measurement_rows(rows: Iterable[Row]) -> list[Row]:
    """Return the rows that contain measurements."""
    return [row for row in rows if "workload" in row and "failed" not in row]


def at_defaults(rows: Iterable[Row]) -> list[Row]:
    """Return the rows of systems with default settings, each paired with our default policy."""
    return [row | {"like": OUR_DEFAULT} for row in rows if row.get("at_defaults")]


def medians(rows: Iterable[Row]) -> dict[tuple[str, str], dict[str, float]]:
    """Return each metric's median and the number of `rounds`, keyed by workload and peer."""
    groups: dict[tuple[str, str], list[Row]] = {}
    for row in measurement_rows(rows):
        groups.setdefault((row["workload"], row["peer"]), []).append(row)
    return {
        key: {
            metric: statistics.median(row[metric] for row in group)
            for metric in METRICS
            if all(metric in row for row in group)
        }
        | {"rounds": len({row["round"] for row in group})}
        for key, group in groups.items()
    }


def ratios(rows: Iterable[Row], metric: str) -> dict[tuple[str, str], float]:
    """Return the median ratio of our result to the peer's, keyed by workload and peer.

    The `like` field in the peer's row selects the flush policy to compare with. A round is ignored
    if either value is missing or zero.
    """
    by_key = {(row["workload"], row["round"], row["peer"]): row for row in measurement_rows(rows)}
    results: dict[tuple[str, str], list[float]] = {}
    for (workload, n, peer), row in by_key.items():
        ours = by_key.get((workload, n, row["like"]))
        if peer != row["like"] and ours is not None and ours.get(metric) and row.get(metric):
            results.setdefault((workload, peer), []).append(ours[metric] / row[metric])
    return {key: statistics.median(values) for key, values in results.items()}


def problems(rows: Iterable[Row], outcome: Literal["skipped", "failed"]) -> list[str]:
    """Return a line for each measurement with this outcome."""
    return [
        f"{row['peer']} {outcome}{_describe_measurement(row)}: {row[outcome].splitlines()[0]}"
        for row in rows
        if outcome in row
    ]


def add_results(report: Report, rows: Sequence[Row]) -> None:
    """Add all tables to the report."""
    measured = measurement_rows(rows)
    noisy_count = sum(row.get("foreign_cpu", 0) > NOISE_THRESHOLD for row in measured)
    report.header["Rounds"] = f"{max((m['rounds'] for m in medians(rows).values()), default=0)}"
    report.header["Noise"] = (
        f"other programs used more than {NOISE_THRESHOLD:.0%} of the machine's CPU time in "
        f"{noisy_count} of {len(measured)} measurements"
    )
    java_report.add_summary(report, rows)
    table = report.table(
        "Durability", "System | Release | State of an acknowledged message | Compared with"
    )
    for peer, row in {row["peer"]: row for row in measured}.items():
        table.add(peer, row["version"], row["promise"], "" if row["like"] == peer else row["like"])
    generated = [row for row in measured if not java_report.is_java(row)]
    note = (
        f"This table uses our default, `{OUR_DEFAULT}`, even for comparisons with systems that "
        "acknowledge a message before syncing it."
    )
    _add_summary(report, "Each system at its defaults", note, at_defaults(generated))
    note = 'From here on, each system is compared as shown under "Durability".'
    _add_summary(report, "At equal durability", note, generated)
    for workload, title in _workload_titles(generated).items():
        _add_workload(report, title, [row for row in generated if row["workload"] == workload])
    java_report.add_details(report, rows)
    report.skipped += problems(rows, "skipped")
    report.failures += problems(rows, "failed")


def _add_summary(report: Report, title: str, note: str, rows: Sequence[Row]) -> None:
    """Add a table of all compared metrics, with a line for each workload and peer."""
    columns = [
        Column(name, better="higher" if metric == "per_s" else "lower")
        for metric, name in COMPARED_METRICS.items()
    ]
    note += (
        " Each cell is our result divided by the other system's. A ratio is **bold** if ours is "
        f"better by more than {TIE_MARGIN:.0%}, and *italic* if ours is worse. Higher is better "
        "for throughput, and lower for everything else."
    )
    table = report.table(title, [Column("Workload"), Column("Other system"), *columns], note=note)
    by_metric = {metric: ratios(rows, metric) for metric in COMPARED_METRICS}
    workloads = list(_workload_titles(rows))
    by_key = {(row["workload"], row["peer"]): row for row in rows}
    for key, row in sorted(by_key.items(), key=lambda item: workloads.index(item[0][0])):
        ignored = IGNORED_METRICS.get(row["load"], ())
        cells = [None if m in ignored else found.get(key) for m, found in by_metric.items()]
        if any(cells):
            table.add(row["title"], row["peer"], *cells)


def _add_workload(report: Report, title: str, rows: Sequence[Row]) -> None:
    """Add the medians of one workload, with a line for each system."""
    figures = {"gap_ms": "Longest pause (ms)"} if "gap_ms" in rows[0] else _FIGURES
    for key, values in medians(rows).items():
        peer = key[1]
        if "topics" in values:
            peer += f" ({values['topics']:,.0f} topics)"
        if count := sum(not row.get("gap_ended", True) for row in rows if row["peer"] == key[1]):
            peer += f" (writes did not resume in {count} of the rounds)"
        cells: list[tuple[str, Cell]] = [("System", peer)]
        for metric, column in figures.items():
            cells.append((column, values[metric]))
            if metric in COMPARED_METRICS:
                cells.append(("Ratio", ratios(rows, metric).get(key)))
        report.table(title, " | ".join(name for name, _ in cells)).add(*(c for _, c in cells))


def draw_chart(rows: Sequence[Row], path: Path) -> None:
    try:
        from bench.peers import picture  # matplotlib is an optional dependency.
    except ImportError as error:
        print_progress(f"cannot draw the chart: {error}; run pip install -e '.[bench]'")
    else:
        picture.draw(medians(rows), _workload_titles(rows), path)


def _workload_titles(rows: Sequence[Row]) -> dict[str, str]:
    return {row["workload"]: row["title"] for row in rows if "workload" in row}


def _describe_measurement(row: Row) -> str:
    details = [f"in round {row['round']}"] if "round" in row else []
    if "title" in row:
        details.append(f"during “{row['title']}”")
    return " " + " ".join(details) if details else ""


def report_of(rows: Sequence[Row]) -> Report:
    """Return the report of earlier runs, with the headers that they recorded."""
    headers = [row["machine"] for row in rows if "machine" in row]
    report = Report(benchmark="peers", method=METHOD)
    for name in dict.fromkeys(name for header in headers for name in header):
        values = dict.fromkeys(str(header[name]) for header in headers if name in header)
        report.header[name] = " and ".join(values)
    add_results(report, rows)
    return report


def main() -> int:
    """Show the results of earlier runs. Several files are merged into one report."""
    parser = argparse.ArgumentParser(prog="bench.peers.report", description=__doc__)
    parser.add_argument("results", type=Path, nargs="+")
    parser.add_argument("--markdown", action="store_true", help="print Markdown (the default)")
    parser.add_argument("--out", type=Path, help="write the report and the chart here")
    options = parser.parse_args()
    rows = read(options.results)
    report = report_of(rows)
    sys.stdout.write(report.markdown())
    if options.out:
        report.write(options.out / "results")
        draw_chart(rows, options.out / "results.png")
    return 0


def read(paths: Iterable[Path]) -> list[Row]:
    """Read the rows of several runs, and number their rounds consecutively."""
    rows: list[Row] = []
    for path in paths:
        previous_rounds = max((row["round"] for row in rows if "round" in row), default=0)
        for line in path.read_text().splitlines():
            row = json.loads(line)
            if "round" in row:
                row["round"] += previous_rounds
            rows.append(row)
    return rows


if __name__ == "__main__":
    sys.exit(main())
