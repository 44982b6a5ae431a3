"""The overview, and the view of consensus."""

import time
from collections.abc import Sequence
from typing import Final

from starlette.responses import Response

from dledger_py.admin import Event
from dledger_py.admin.health import LAG_ENTRIES_MAX
from dledger_py.client.errors import ClientError
from dledger_py.console import charts
from dledger_py.console.cluster_status import BrokerGroupStatus, ClusterStatus
from dledger_py.console.page_request import PageRequest

EVENTS_REUSED_S: Final = 5.0
SHOWN_FOR_A_DAY: Final = ("tls.certificate_expiring", "retention.deleted_unread")
SPANS_S: Final = {"all": None, "day": 86400, "hour": 3600, "5 minutes": 300}


async def overview(visit: PageRequest) -> Response:
    if visit.survey is None:
        return visit.show("by_name")
    events = await _events(visit, visit.survey)
    return visit.show(
        "overview",
        history=visit.viewer.history,
        events=events,
        warnings=standing_warnings(events, visit.survey),
    )


async def consensus(visit: PageRequest) -> Response:
    survey = await visit.viewer.survey()
    span = visit.choice("span", list(SPANS_S))
    only = visit.text("broker", "")
    events = await _events(visit, survey)
    return visit.show(
        "consensus",
        sections=[
            _section(group, events, SPANS_S[span])
            for group in ([survey.group(only)] if only else survey.groups)
        ],
        spans=SPANS_S,
        span=span,
        only=only,
        caught_up=LAG_ENTRIES_MAX,
    )


def standing_warnings(events: Sequence[Event], survey: ClusterStatus) -> list[Event]:
    """What the members have reported and `Health` does not know."""
    leaders = {each.name: (each.health.leader, each.health.term) for each in survey.groups}
    yesterday_ms = (time.time() - 86400) * 1000
    last = {}
    for each in events:
        is_current = leaders.get(each.broker_name) == (each.node, each.term)
        if (each.key.startswith("consumer.") and is_current) or (
            each.key in SHOWN_FOR_A_DAY and each.at_ms > yesterday_ms
        ):
            area = each.key.partition(".")[0]
            last[each.broker_name, each.node, area, each.subject] = each
    return [each for each in last.values() if each.key != "consumer.resumed"]


def _section(
    group: BrokerGroupStatus, events: Sequence[Event], span_s: int | None
) -> dict[str, object]:
    own = [
        each
        for each in events
        if each.broker_name == group.name and each.key.startswith(("leader.", "member."))
    ]
    times_ms = [time.time() * 1000, *(each.at_ms for each in own)]
    end_ms = max(times_ms)
    begin_ms = end_ms - span_s * 1000 if span_s else min(times_ms)
    down = [each.node for each in group.members if each.failure]
    periods = charts.periods(own, group.health.leader, down, begin_ms, end_ms)
    nodes = [*(each.node for each in group.members), *(each.node for each in periods)]
    states = group.states
    newest = max((each.last_index or 0 for each in states), default=0)
    lags = [newest - each.applied_index for each in states if each.applied_index is not None]
    return {
        "group": group,
        "members": list(zip(group.members, states, strict=True)),
        "newest": newest,
        "scale": max([LAG_ENTRIES_MAX, *lags]),
        "periods_by_node": {
            node: [each for each in periods if each.node == node] for node in nodes if node
        },
        "begin_ms": begin_ms,
        "end_ms": end_ms,
        "events": [each for each in own if each.at_ms >= begin_ms],
    }


async def _events(visit: PageRequest, survey: ClusterStatus) -> Sequence[Event]:
    """Asked for again as soon as a leader or a member has changed."""
    viewer = visit.viewer
    version = tuple((each.leader, each.term, each.voters_ready) for each in survey.health.groups)
    try:
        return await viewer.recent(
            "events", EVENTS_REUSED_S, viewer.impatient_reader.events, version
        )
    except ClientError:
        return ()  # the survey has the reason
