"""Draws the results of a run, with a chart for each workload and a bar for each system.

This module requires matplotlib, which the `bench` extra installs.
"""

from collections.abc import Mapping
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

COLUMNS = 3
COLOURS = {"ours-sync": "#1b6e3c", "ours-async": "#5fb37c"}
DEFAULT_COLOUR = "#9aa5b1"


def draw(
    medians: Mapping[tuple[str, str], Mapping[str, float]], titles: Mapping[str, str], path: Path
) -> None:
    """Plot messages per second, or milliseconds for the latency and leader-kill workloads."""
    mpl.use("Agg")
    workloads = [name for name in titles if any(workload == name for workload, _ in medians)]
    row_count = max(1, -(-len(workloads) // COLUMNS))
    figure = Figure(figsize=(4.6 * COLUMNS, 2.3 * row_count), layout="constrained")
    for number, name in enumerate(workloads, 1):
        axes = figure.add_subplot(row_count, COLUMNS, number)
        figures = {
            peer: metrics for (workload, peer), metrics in medians.items() if workload == name
        }
        metric, unit = _metric(name, figures)
        peers = list(figures)
        values = [figures[peer][metric] for peer in peers]
        bars = axes.barh(peers, values, color=[COLOURS.get(peer, DEFAULT_COLOUR) for peer in peers])
        axes.bar_label(bars, [_label(value) for value in values], padding=3, fontsize=7)
        axes.set_title(f"{titles[name]}\n{unit}", fontsize=8, loc="left")
        axes.margins(x=0.18)
        axes.invert_yaxis()
        axes.tick_params(labelsize=7)
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=150)


def _metric(name: str, figures: Mapping[str, Mapping[str, float]]) -> tuple[str, str]:
    if any("gap_ms" in metrics for metrics in figures.values()):
        return "gap_ms", "ms, lower is better"
    if name in {"e2e", "fan-out"}:
        return "p99_ms", "p99 in ms, lower is better"
    return "per_s", "messages per second, higher is better"


def _label(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}"
