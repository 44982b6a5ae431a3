"""Computes chart coordinates as percentages of width and height, for the SVG templates."""

from collections.abc import Iterator, Sequence
from math import floor, inf, log10
from typing import Final

from attrs import frozen

from dledger_py.admin import Event
from dledger_py.console.history import SAMPLE_INTERVAL_S, Series

SPAN_S_MIN: Final = 30
GAP_THRESHOLD_S: Final = (
    4 * SAMPLE_INTERVAL_S
)  # A longer interval without samples leaves a gap in the line.


@frozen(kw_only=True)
class Plot:
    """A series as SVG paths, on a scale from zero to `top`."""

    line: str
    area: str
    top: float
    span_s: float


def plot(series: Series) -> Plot:
    max_value = max(2.0, max(series.values, default=0))
    unit = 10 ** floor(log10(max_value))
    top = next(step * unit for step in (1, 2, 3, 4, 6, 8, 10) if step * unit >= max_value)
    times_s = series.times_s or [0.0]
    span_s = max(SPAN_S_MIN, times_s[-1] - times_s[0])
    runs: list[list[tuple[float, float]]] = []
    previous_s = -inf
    for at_s, value in zip(series.times_s, series.values, strict=True):
        if at_s - previous_s > GAP_THRESHOLD_S:
            runs.append([])
        runs[-1].append((100 - 100 * (times_s[-1] - at_s) / span_s, 100 - 100 * value / top))
        previous_s = at_s
    lines = ["M" + " ".join(f"{x:.1f},{y:.1f}" for x, y in run) + "h0" for run in runs]
    areas = (f"{line}V100H{run[0][0]:.1f}Z" for line, run in zip(lines, runs, strict=True))
    return Plot(line="".join(lines), area="".join(areas), top=top, span_s=span_s)


@frozen(kw_only=True)
class Period:
    """A period during which a member was the leader or was down."""

    node: str
    kind: str
    term: int
    begin_ms: float
    end_ms: float
    left: float
    width: float


def periods(
    events: Sequence[Event], leader: str, down: Sequence[str], begin_ms: float, end_ms: float
) -> list[Period]:
    """Return the timeline of one broker group, given its events in chronological order.

    A failed member loses its event history, so the end of a period may be unknown. Such a period
    extends to the present only if the member is the current *leader* or is listed in *down*.
    """
    spans = [("leader", *span) for span in _terms(events, leader, end_ms)]
    spans += [("down", *span) for span in _outages(events, down, end_ms)]
    scale = 100 / max(1, end_ms - begin_ms)
    return [
        Period(
            node=first.subject,
            kind=kind,
            term=first.term,
            begin_ms=first.at_ms,
            end_ms=until_ms,
            left=round(min(99.6, max(0, first.at_ms - begin_ms) * scale), 2),
            width=round(max(0.4, (until_ms - max(first.at_ms, begin_ms)) * scale), 2),
        )
        for kind, first, until_ms in spans
        if until_ms >= begin_ms
    ]


def _terms(events: Sequence[Event], leader: str, end_ms: float) -> Iterator[tuple[Event, float]]:
    """Yield each election, and the time at which the elected leader's term ended."""
    election: Event | None = None
    lost_ms = 0
    for event in events:
        if event.key == "leader.elected" and (election is None or event.term > election.term):
            if election is not None:
                yield election, lost_ms or event.at_ms
            election, lost_ms = event, 0
        elif election is not None and (event.subject, event.term) == (
            election.subject,
            election.term,
        ):
            # A single follower may temporarily lose contact with the leader while the other members
            # continue to follow it.
            lost_ms = event.at_ms if event.key in ("leader.lost", "site.contact_lost") else 0
    if election is not None:
        yield election, end_ms if election.subject == leader else lost_ms or events[-1].at_ms


def _outages(
    events: Sequence[Event], down: Sequence[str], end_ms: float
) -> Iterator[tuple[Event, float]]:
    """Yield each report that a member went down, and the time at which the member recovered."""
    open_outages: dict[str, Event] = {}
    for event in events:
        if event.key == "member.went_down":
            open_outages.setdefault(event.subject, event)
        elif event.subject in open_outages and event.key in ("member.came_back", "leader.elected"):
            yield open_outages.pop(event.subject), event.at_ms
    for node, event in {report.subject: report for report in events}.items():
        if node in down and event.key == "leader.lost":  # No new leader has reported the outage.
            open_outages.setdefault(node, event)
    for node, event in open_outages.items():
        yield event, end_ms if node in down else event.at_ms
