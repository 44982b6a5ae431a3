"""The overview page and the consensus page."""

import time
from collections.abc import Sequence
from typing import Final

from starlette.responses import Response

from dledger_py.admin import Event
from dledger_py.admin.health.health import LAG_ENTRIES_MAX
from dledger_py.admin.records import raft_states
from dledger_py.console import charts, states
from dledger_py.console.cluster_status import BrokerGroupStatus, ClusterStatus
from dledger_py.console.page_request import PageRequest
from dledger_py.console.timeline import Timeline

DAY_LONG_WARNING_KEYS: Final = (
    "tls.certificate_expiring",
    "retention.deleted_unread",
    "log.gap_left",
)
SPANS_S: Final = {"all": None, "day": 86400, "hour": 3600, "5 minutes": 300}


async def overview(ctx: PageRequest) -> Response:
    if ctx.cluster_status is None:
        return ctx.show("by_name")
    events = await ctx.viewer.events(ctx.cluster_status) or ()
    return ctx.show(
        "overview",
        history=ctx.viewer.history,
        totals=await states.totals(ctx.viewer),
        events=events,
        warnings=active_warnings(events, ctx.cluster_status),
    )


async def consensus(ctx: PageRequest) -> Response:
    cluster_status = await ctx.viewer.cluster_status()
    span = ctx.choice("span", list(SPANS_S))
    selected_group = ctx.text("broker", "")
    is_readable = await ctx.viewer.events(cluster_status) is not None
    timelines = ctx.viewer.history.timelines if is_readable else {}
    return ctx.show(
        "consensus",
        sections=[
            _section(group, timelines.get(group.name, Timeline()), SPANS_S[span])
            for group in (
                [cluster_status.group(selected_group)] if selected_group else cluster_status.groups
            )
        ],
        spans=SPANS_S,
        span=span,
        only=selected_group,
        caught_up=LAG_ENTRIES_MAX,
    )


def active_warnings(events: Sequence[Event], cluster_status: ClusterStatus) -> list[Event]:
    """Return the warning events that are still active. `Health` omits these warnings."""
    leaders = {
        group.name: (group.health.leader, group.health.term) for group in cluster_status.groups
    }
    yesterday_ms = (time.time() - 86400) * 1000
    latest_events = {}
    for event in events:
        is_current = leaders.get(event.broker_name) == (event.node, event.term)
        if (event.key.startswith("consumer.") and is_current) or (
            event.key in DAY_LONG_WARNING_KEYS and event.at_ms > yesterday_ms
        ):
            area = event.key.partition(".")[0]
            latest_events[event.broker_name, event.node, area, event.subject] = event
    return [warning for warning in latest_events.values() if warning.key != "consumer.resumed"]


def _section(group: BrokerGroupStatus, timeline: Timeline, span_s: int | None) -> dict[str, object]:
    group_events = timeline.events
    times_ms = [time.time() * 1000, *(event.at_ms for event in group_events)]
    end_ms = max(times_ms)
    begin_ms = end_ms - span_s * 1000 if span_s else min(times_ms)
    down = [member.node for member in group.members if member.failure]
    periods = charts.periods(group_events, group.health.leader, down, begin_ms, end_ms)
    nodes = [*(member.node for member in group.members), *(period.node for period in periods)]
    states = group.states
    current = raft_states([member for member in group.members if not member.is_outdated])
    last_index = max((state.last_index or 0 for state in current), default=0)
    lags = [
        last_index - state.applied_index for state in current if state.applied_index is not None
    ]
    return {
        "group": group,
        "members": list(zip(group.members, states, strict=True)),
        "newest": last_index,
        "scale": max([LAG_ENTRIES_MAX, *lags]),
        "periods_by_node": {
            node: [period for period in periods if period.node == node] for node in nodes if node
        },
        "begin_ms": begin_ms,
        "end_ms": end_ms,
        "complete_since_ms": timeline.complete_since_ms,
        "events": [event for event in group_events if event.at_ms >= begin_ms],
    }
