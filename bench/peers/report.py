"""Presents the results as a table, as Markdown and as a chart.

    python -m bench.peers.report results.jsonl              # a table for the terminal
    python -m bench.peers.report results.jsonl --markdown   # docs/development/benchmark-results.md
    python -m bench.peers.report a.jsonl b.jsonl --out DIR  # results.md and results.png for both

Values are medians over the rounds. A ratio is our result divided by the other system's result in
the same round, so anything that slows the machine down for a few minutes affects both results. The
median of these ratios is shown. Each system is compared with whichever of our two flush policies
has the closest durability. The exception is the Markdown table that compares all systems at their
defaults. The Java loads have their own tables, which come first (see `java.report`).
"""

import argparse
import json
import statistics
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from attrs import frozen
from rich.console import Console
from rich.markdown import Markdown
from rich.table import Table

from bench.peers.java import report as java_report
from bench.peers.rows import Row

METRICS: Final = (
    "per_s", "p50_ms", "p99_ms", "p999_ms", "gap_ms", "server_us", "client_us", "rss_mb",
    "foreign_cpu", "topics",
)  # fmt: skip

OUR_DEFAULT: Final = "ours-sync"

NOISE_THRESHOLD: Final = 0.05
"""The share of CPU time that other programs may use before a measurement counts as noisy."""


@frozen(kw_only=True)
class ComparedMetric:
    """A metric on which systems are compared."""

    name: str
    title: str
    higher_is_better: bool = False


COMPARED_METRICS: Final = (
    ComparedMetric(name="per_s", title="Throughput", higher_is_better=True),
    ComparedMetric(name="p50_ms", title="p50"),
    ComparedMetric(name="p99_ms", title="p99"),
    ComparedMetric(name="p999_ms", title="p99.9"),
    ComparedMetric(name="server_us", title="Server CPU"),
    ComparedMetric(name="rss_mb", title="Memory"),
    ComparedMetric(name="gap_ms", title="Longest pause"),
)
IGNORED_METRICS: Final = {
    "e2e": ("per_s",),  # The generator sets the rate.
    "gap": tuple(
        metric_spec.name for metric_spec in COMPARED_METRICS if metric_spec.name != "gap_ms"
    ),
}
"""The metrics that do not apply, keyed by the kind of workload."""

TIE_MARGIN: Final = 0.05
"""A ratio within this margin of 1 counts as a tie."""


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
        | {"rounds": len(group)}
        for key, group in groups.items()
    }


def ratios(rows: Iterable[Row], metric: str) -> dict[tuple[str, str], float]:
    """Return the median ratio of our result to the peer's, keyed by workload and peer.

    The `like` field in the peer's row selects the flush policy to compare with. A round is ignored
    if either value is missing or zero.
    """
    by_key = {(row["workload"], row["round"], row["peer"]): row for row in measurement_rows(rows)}
    results: dict[tuple[str, str], list[float]] = {}
    for (workload, number, peer), row in by_key.items():
        ours = by_key.get((workload, number, row["like"]))
        if peer != row["like"] and ours is not None and ours.get(metric) and row.get(metric):
            results.setdefault((workload, peer), []).append(ours[metric] / row[metric])
    return {key: statistics.median(values) for key, values in results.items()}


def format_ratio(metric_spec: ComparedMetric, ratio: float) -> str:
    """Format a ratio in bold if our result is better, and in italics if it is worse."""
    if abs(ratio - 1) <= TIE_MARGIN:
        return f"{ratio:.2f}"
    mark = "**" if (ratio > 1) == metric_spec.higher_is_better else "*"
    return f"{mark}{ratio:.2f}{mark}"


def verdicts(rows: Sequence[Row]) -> dict[tuple[str, str], list[str]]:
    """Return the formatted ratios in the order of `COMPARED_METRICS`, keyed by workload and peer.

    If a metric does not apply, its ratio is an empty string.
    """
    loads = {row["workload"]: row["load"] for row in measurement_rows(rows)}
    results: dict[tuple[str, str], list[str]] = {}
    for index, metric_spec in enumerate(COMPARED_METRICS):
        for key, ratio in ratios(rows, metric_spec.name).items():
            if metric_spec.name in IGNORED_METRICS.get(loads[key[0]], ()):
                continue
            results.setdefault(key, [""] * len(COMPARED_METRICS))[index] = format_ratio(
                metric_spec, ratio
            )
    return results


def skipped_and_failed(rows: Iterable[Row]) -> list[str]:
    """Return a line for each measurement that was skipped or failed."""
    return [
        f"{row['peer']} {outcome}{_describe_measurement(row)}: {row[outcome].splitlines()[0]}"
        for row in rows
        for outcome in ("skipped", "failed")
        if outcome in row
    ]


# -- formatting ------------------------------------------------------------------------------------


def markdown(rows: Sequence[Row]) -> str:
    """Return the complete results section of docs/development/benchmark-results.md."""
    parts = [_describe_run(rows), *java_report.summary(rows)]
    parts += ["### Durability"] if parts[1:] else []
    parts += [_durability_table(rows), *_generator_sections(_generator_rows(rows))]
    parts += java_report.details(rows)
    parts.append("### Skipped or failed measurements\n\n" + _bullet_list(skipped_and_failed(rows)))
    return "\n\n".join(parts) + "\n"


def _generator_rows(rows: Iterable[Row]) -> list[Row]:
    return [row for row in rows if "workload" in row and not java_report.is_java(row)]


def _generator_sections(rows: Sequence[Row]) -> list[str]:
    if not rows:
        return []
    parts = [
        "### Each system at its defaults",
        f"This table uses our default, `{OUR_DEFAULT}`, even for comparisons with systems that "
        "acknowledge a message before syncing it.",
        _summary_table(at_defaults(rows)),
        "### At equal durability",
        "From here on, each system is compared with `ours-sync` or `ours-async`, as shown in "
        'the "Compared with" column of the durability table.',
        _summary_table(rows),
    ]
    results, workloads = medians(rows), _workload_titles(rows)
    for workload, title in workloads.items():
        parts.append(f"### {title}\n\n{_workload_table(rows, results, workload)}")
    return parts


def print_table(rows: Sequence[Row], console: Console) -> None:
    """Print the ratios for the Java loads, and all medians and ratios for the other workloads."""
    for paragraph in java_report.summary(rows):
        console.print(Markdown(paragraph))
    if generator_rows := _generator_rows(rows):
        console.print(_terminal_table(generator_rows))
    for line in skipped_and_failed(rows):
        console.print(line, markup=False)


def _terminal_table(rows: Sequence[Row]) -> Table:
    table = Table(title="Medians (each ratio is our result divided by the other system's)")
    table.add_column("Workload")
    table.add_column("System")
    for name in _COLUMNS:
        table.add_column(name, justify="right")
    results = medians(rows)
    for workload, title in _workload_titles(rows).items():
        for number, (peer, cells) in enumerate(_table_rows(rows, results, workload)):
            table.add_row(title if number == 0 else "", peer, *cells)
        table.add_section()
    return table


def write_all(rows: Sequence[Row], directory: Path) -> None:
    """Print the table, and write results.md and results.png to `directory`."""
    print_table(rows, Console(width=None if sys.stdout.isatty() else 220))
    (directory / "results.md").write_text(markdown(rows))
    try:
        from bench.peers import picture  # matplotlib is an optional dependency.
    except ImportError as error:
        print(f"cannot draw the chart: {error}; run pip install -e '.[bench]'", file=sys.stderr)
    else:
        picture.draw(medians(rows), _workload_titles(rows), directory / "results.png")
    print(f"the results are in {directory}", file=sys.stderr)


_COLUMNS: Final = (
    "Messages/s", "Ratio", "p50 (ms)", "Ratio", "p99 (ms)", "Ratio", "p99.9 (ms)", "Ratio",
    "Server CPU (µs)", "Ratio", "Client CPU (µs)", "RSS (MB)", "Background CPU",
)  # fmt: skip


def _table_rows(
    rows: Sequence[Row], results: Mapping[tuple[str, str], Mapping[str, float]], workload: str
) -> Iterable[tuple[str, list[str]]]:
    """Yield each system with its cells for `_COLUMNS`."""
    by_metric = {
        metric_spec.name: ratios(rows, metric_spec.name) for metric_spec in COMPARED_METRICS
    }
    for (name, peer), figures in results.items():
        if name != workload:
            continue

        def ratio_cell(metric: str, key: tuple[str, str] = (name, peer)) -> str:
            ratio = by_metric[metric].get(key)
            return "" if ratio is None else f"{ratio:.2f}"

        if "topics" in figures:
            peer = f"{peer} ({figures['topics']:,.0f} topics)"
        if "gap_ms" in figures:
            gap = [
                f"{figures['gap_ms']:,.0f} ms{_unfinished_pause_note(rows, name, peer)}",
                ratio_cell("gap_ms"),
            ]
            yield peer, gap + [""] * (len(_COLUMNS) - len(gap))
            continue
        yield (
            peer,
            [
                f"{figures['per_s']:,.0f}",
                ratio_cell("per_s"),
                f"{figures['p50_ms']:.2f}",
                ratio_cell("p50_ms"),
                f"{figures['p99_ms']:.2f}",
                ratio_cell("p99_ms"),
                f"{figures['p999_ms']:.2f}",
                ratio_cell("p999_ms"),
                f"{figures['server_us']:.0f}",
                ratio_cell("server_us"),
                f"{figures['client_us']:.1f}",
                f"{figures['rss_mb']:.0f}",
                f"{figures['foreign_cpu']:.0%}",
            ],
        )


def _workload_table(
    rows: Sequence[Row], results: Mapping[tuple[str, str], Mapping[str, float]], workload: str
) -> str:
    lines = list(_table_rows(rows, results, workload))
    headers: tuple[str, ...] = ("System", *_COLUMNS)
    if not any(any(cells[2:]) for _, cells in lines):
        headers = ("System", "Longest pause", "Ratio")
        lines = [(peer, cells[:2]) for peer, cells in lines]
    table = ["| " + " | ".join(headers) + " |", "|---" + "|---:" * (len(headers) - 1) + "|"]
    table += ["| " + " | ".join((peer, *cells)) + " |" for peer, cells in lines]
    return "\n".join(table)


def _describe_run(rows: Sequence[Row]) -> str:
    machine: Row = next((row["machine"] for row in rows if "machine" in row), {})
    figures = measurement_rows(rows)
    noisy_count = sum(row.get("foreign_cpu", 0) > NOISE_THRESHOLD for row in figures)
    rounds = max((int(result["rounds"]) for result in medians(rows).values()), default=0)
    starts = " and ".join(row["machine"]["at"] for row in rows if "machine" in row)
    return (
        f"The run started at {starts or '?'} on a machine with "
        f"{machine.get('cores', '?')} cores ({machine.get('cpu', '?')}) and "
        f"{machine.get('memory_gb', '?')} GB of memory. It used Linux "
        f"{machine.get('kernel', '?')} and {machine.get('python', '?')}. All values are medians "
        f"of {rounds} rounds. In {noisy_count} of {len(figures)} measurements, other programs used "
        f"more than {NOISE_THRESHOLD:.0%} of the machine's CPU time. A ratio is our result divided "
        "by the other system's result in the same round."
    )


def _summary_table(rows: Sequence[Row]) -> str:
    """Return a table of all compared metrics, with a line for each workload and peer."""
    headers = ["Workload", "Other system", *(metric_spec.title for metric_spec in COMPARED_METRICS)]
    table = ["| " + " | ".join(headers) + " |", "|---|---" + "|---:" * len(COMPARED_METRICS) + "|"]
    formatted_ratios = verdicts(rows)
    if not formatted_ratios:
        return "This run did not include the systems needed for this comparison."
    for workload, title in _workload_titles(rows).items():
        lines = [
            (peer, cells) for (name, peer), cells in formatted_ratios.items() if name == workload
        ]
        for number, (peer, cells) in enumerate(lines):
            table.append("| " + " | ".join((title if not number else "", peer, *cells)) + " |")
    legend = (
        "Each cell is our result divided by the other system's. A ratio is **bold** if ours is "
        f"better by more than {TIE_MARGIN:.0%}, and *italic* if ours is worse. Higher is better "
        "for throughput, and lower for everything else."
    )
    return legend + "\n\n" + "\n".join(table)


def _durability_table(rows: Sequence[Row]) -> str:
    lines = ["| System | Release | State of an acknowledged message | Compared with |"]
    lines.append("|---|---|---|---|")
    seen_peers = set()
    for row in measurement_rows(rows):
        if row["peer"] not in seen_peers:
            seen_peers.add(row["peer"])
            baseline_name = "" if row["like"] == row["peer"] else row["like"]
            lines.append(
                f"| {row['peer']} | {row['version']} | {row['promise']} | {baseline_name} |"
            )
    return "\n".join(lines)


def _workload_titles(rows: Sequence[Row]) -> dict[str, str]:
    return {row["workload"]: row["title"] for row in rows if "workload" in row}


def _unfinished_pause_note(rows: Sequence[Row], workload: str, peer: str) -> str:
    """If writes never resumed in some rounds, return a note with the number of such rounds."""
    count = sum(
        not row["gap_ended"]
        for row in measurement_rows(rows)
        if (row["workload"], row["peer"]) == (workload, peer)
    )
    return f" (writes did not resume in {count} of the rounds)" if count else ""


def _describe_measurement(row: Row) -> str:
    details = [f"in round {row['round']}"] if "round" in row else []
    if "title" in row:
        details.append(f"during “{row['title']}”")
    return " " + " ".join(details) if details else ""


def _bullet_list(lines: Sequence[str]) -> str:
    return "\n".join(f"- {line}" for line in lines) if lines else "All measurements were completed."


def main() -> int:
    """Show the results of earlier runs. Several files are merged into one report."""
    parser = argparse.ArgumentParser(prog="bench.peers.report", description=__doc__)
    parser.add_argument("results", type=Path, nargs="+")
    parser.add_argument("--markdown", action="store_true")
    parser.add_argument("--out", type=Path, help="write results.md and results.png here")
    options = parser.parse_args()
    rows = read(options.results)
    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        write_all(rows, options.out)
    elif options.markdown:
        sys.stdout.write(markdown(rows))
    else:
        print_table(rows, Console(width=None if sys.stdout.isatty() else 220))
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
