"""Makes admin responses cover the whole broker group when the group is behind a load balancer.

Admin tools assume that the address with broker id 0 belongs to the leader. They expect changes to
be visible there immediately, and they expect the statistics from that address to include all
messages. However, a request to a stable address can reach any member. A follower therefore forwards
reads to the leader, and every member adds the other members' statistics to its own.

Invariants:
- A member that does not respond in time is omitted. If there is no leader, a member responds from
  its local state, as it does without a stable address.
- A request that another member has forwarded is served from this member's own state.
- Requests about a single member (runtime table, settings, replication) are not affected.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

import trio
from attrs import evolve

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.clients.client_calls import relayed_response
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import NoLeader, OutcomeUnknown
from dledger_py.remoting.commands.access import UserInfo
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.pop import PollingInfoReply
from dledger_py.remoting.commands.statistics import ConsumeStats, StatisticReply, Sum
from dledger_py.remoting.router import Refused, RequestContext, Response, Route, Routes, refusal
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.schema import decode

MEMBER_TIMEOUT_S: Final = 0.5
"""The timeout for another member's response.

The timeout is short because a healthy member responds within milliseconds, and admin tools send
many requests in a row.
"""

SEARCH_TIMEOUT_S: Final = 3.0
"""The timeout for one of the `SEARCH_CODES` on the leader, which may have to read the log.

Admin tools wait five seconds, so there is still time to search locally afterwards.
"""

SEARCH_CODES: Final = (
    RequestCode.QUERY_MESSAGE,
    RequestCode.GET_MESSAGE_COUNTS,
    RequestCode.LIST_JOBS,
    RequestCode.GET_JOB,
    RequestCode.GET_TOPIC_STORAGE,
    RequestCode.GET_UNFINISHED_WORK,
    RequestCode.PREVIEW_RESET,
    RequestCode.GET_LITE_GROUP_INFO,
)

LEADER_READ_CODES: Final = (
    *SEARCH_CODES,
    RequestCode.GET_TOPIC_CONFIG,
    RequestCode.GET_ALL_TOPIC_CONFIG,
    RequestCode.GET_TOPIC_STATS_INFO,
    RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG,
    RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG,
    RequestCode.GET_ALL_MESSAGE_REQUEST_MODE,
    RequestCode.GET_ALL_CONSUMER_OFFSET,
    RequestCode.GET_BROKER_CONSUME_STATS,
    RequestCode.QUERY_TOPICS_BY_CONSUMER,
    RequestCode.QUERY_TOPIC_CONSUME_BY_WHO,
    RequestCode.QUERY_CONSUME_TIME_SPAN,
    RequestCode.QUERY_CONSUME_QUEUE,
    RequestCode.SEARCH_OFFSET_BY_TIMESTAMP,
    RequestCode.GET_BLOCKED_MESSAGE_GROUPS,
    RequestCode.GET_RECORD_STATES,
    RequestCode.GET_DEAD_LETTER_MARKS,
    RequestCode.GET_BROKER_LITE_INFO,
    RequestCode.GET_PARENT_TOPIC_INFO,
    RequestCode.GET_LITE_TOPIC_INFO,
    RequestCode.GET_LITE_CLIENT_INFO,
    RequestCode.AUTH_LIST_USER,
    RequestCode.AUTH_GET_ACL,
    RequestCode.AUTH_LIST_ACL,
)

LocalResponse = Callable[[], Awaitable[Response[Any]]]
Strategy = Callable[[BrokerContext, RequestContext, LocalResponse], Awaitable[Response[Any]]]


def with_group_wide_routes(broker: BrokerContext, routes: Routes) -> Routes:
    """Return the routes, adapted to cover the whole broker group if it has a stable address."""
    if not broker.config.stable_address:
        return routes
    strategies: dict[int, Strategy] = {
        **dict.fromkeys(LEADER_READ_CODES, _read_at_leader),
        RequestCode.VIEW_MESSAGE_BY_ID: _read_locally_or_at_leader,
        RequestCode.GET_CONSUME_STATS: partial(combine_responses, _combine_progress),
        RequestCode.VIEW_BROKER_STATS_DATA: partial(combine_responses, _combine_counts),
        RequestCode.AUTH_GET_USER: partial(combine_responses, _combine_secret_uses),
        RequestCode.POLLING_INFO: _count_all_waiting_pops,
    }
    adapted_routes = {
        code: _with_strategy(broker, routes.by_code[code], strategy)
        for code, strategy in strategies.items()
    }
    return evolve(routes, by_code={**routes.by_code, **adapted_routes})


def _with_strategy(broker: BrokerContext, route: Route, strategy: Strategy) -> Route:
    async def handle(request: Any, context: RequestContext) -> Response[Any]:
        async def local_response() -> Response[Any]:
            try:
                result = route.method(request, context)
                response: Response[Any] = await result if route.is_async else result
            except Refused as error:
                return refusal(error)
            return response

        if FORWARDED_BY in context.frame.fields:
            return await local_response()
        return await strategy(broker, context, local_response)

    return evolve(route, method=handle, is_async=True)


async def _read_at_leader(
    broker: BrokerContext, context: RequestContext, local_response: LocalResponse
) -> Response[Any]:
    return await _leader_response(broker, context) or await local_response()


async def _read_locally_or_at_leader(
    broker: BrokerContext, context: RequestContext, local_response: LocalResponse
) -> Response[Any]:
    """Read locally, and fall back to the leader if the message is missing.

    A local copy cannot be stale, because messages never change.
    """
    response = await local_response()
    if response.code != ResponseCode.SYSTEM_ERROR:
        return response
    return await _leader_response(broker, context) or response


async def _leader_response(broker: BrokerContext, context: RequestContext) -> Response[Any] | None:
    leader = broker.view().leader
    if leader is None or leader == broker.config.node:
        return None
    timeout_s = SEARCH_TIMEOUT_S if context.frame.code in SEARCH_CODES else MEMBER_TIMEOUT_S
    frame = await broker.leadership.relay_to_member(leader, context, timeout_s)
    return None if frame is None else relayed_response(frame)


async def relay_to_leader(
    broker: BrokerContext, context: RequestContext, timeout_s: float
) -> Response[Any]:
    """Forward a request whose handler is asynchronous, and which only the leader may serve."""
    leader = broker.view().leader
    if leader is None or FORWARDED_BY in context.frame.fields:
        raise NoLeader
    frame = await broker.leadership.relay_to_member(leader, context, timeout_s)
    if frame is None:
        raise OutcomeUnknown
    return relayed_response(frame)


async def combine_responses(
    combine: Callable[[Sequence[bytes]], bytes],
    broker: BrokerContext,
    context: RequestContext,
    local_response: LocalResponse,
) -> Response[Any]:
    """Query all members, and pass their successful responses to `combine`.

    The leader's response comes first. A forwarded request receives only this member's response.
    """
    own_response = await local_response()
    if FORWARDED_BY in context.frame.fields:
        return own_response
    responses = {broker.config.node: own_response}
    for member, frame in (await _query_other_members(broker, context)).items():
        responses[member] = relayed_response(frame)
    leader = broker.view().leader
    bodies = [
        bytes(responses[member].body)
        for member in sorted(responses, key=lambda member: member != leader)
        if responses[member].code == ResponseCode.SUCCESS
    ]
    return Response(body=combine(bodies)) if bodies else own_response


async def _count_all_waiting_pops(
    broker: BrokerContext, context: RequestContext, local_response: LocalResponse
) -> Response[Any]:
    """Add up the members' counts, because a pop waits on the member that its consumer reached."""
    own_response = await local_response()
    if not isinstance(own_response.header, PollingInfoReply):
        return own_response
    count = own_response.header.polling_num
    for frame in (await _query_other_members(broker, context)).values():
        if frame.code == ResponseCode.SUCCESS:
            count += decode(PollingInfoReply, frame.fields).polling_num
    return Response(PollingInfoReply(polling_num=count))


async def _query_other_members(broker: BrokerContext, context: RequestContext) -> dict[str, Frame]:
    """Relay a request to all other members, and return the responses that arrive in time."""
    frames = {}

    async def query(member: str) -> None:
        frame = await broker.leadership.relay_to_member(member, context, MEMBER_TIMEOUT_S)
        if frame is not None:
            frames[member] = frame

    async with trio.open_nursery() as nursery:
        for member in broker.other_members():
            nursery.start_soon(query, member)
    return frames


def _combine_progress(bodies: Sequence[bytes]) -> bytes:
    """Combine the leader's offsets with the pull offsets and rates of all members."""
    reports = [decode_body(ConsumeStats, body, dialect_bytes_max=len(body)) for body in bodies]
    # Prefer members that are serving consumers. An idle member may still have a stale pull offset
    # from before a reset.
    active_reports = [report for report in reports if report.consume_tps] or reports
    table = {}
    for queue, progress in reports[0].offset_table.items():
        rows = [
            report.offset_table[queue] for report in active_reports if queue in report.offset_table
        ]
        pull_offsets = [row.pull_offset for row in rows if row.pull_offset > row.consumer_offset]
        table[queue] = evolve(progress, pull_offset=max([progress.consumer_offset, *pull_offsets]))
    consume_tps = sum(report.consume_tps for report in reports)
    return encode_body(evolve(reports[0], offset_table=table, consume_tps=consume_tps))


def _combine_secret_uses(bodies: Sequence[bytes]) -> bytes:
    """Return the leader's record of a user, with the clients that use its old secret anywhere."""
    records = [decode_body(UserInfo, body or b"{}") for body in bodies]
    sources = {source for record in records for source in record.old_secret_sources or ()}
    if not (sources and records[0].has_two_secrets):
        return bodies[0]
    return encode_body(evolve(records[0], old_secret_sources=tuple(sorted(sources))))


def _combine_counts(bodies: Sequence[bytes]) -> bytes:
    reports = [decode_body(StatisticReply, body) for body in bodies]
    return encode_body(
        StatisticReply(
            stats_minute=_total([report.stats_minute for report in reports]),
            stats_hour=_total([report.stats_hour for report in reports]),
            stats_day=_total([report.stats_day for report in reports]),
        )
    )


def _total(parts: Sequence[Sum]) -> Sum:
    return Sum(sum=sum(part.sum for part in parts), tps=sum(part.tps for part in parts))
