"""Tests which name servers are queried, how long that takes, and how responses are combined."""

import pytest
import trio
from attrs import define, field

from dledger_py.client.errors import AccessDenied, ClientError, ResponseError, Unreachable
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.name_server_queries import (
    HEAD_START_S,
    OTHERS_WAIT_S,
    SILENCE_MEMORY_S,
    NameServerQueries,
)
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.route_requests import GetClusterInfo, GetRoute
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo, QueueData, TopicRoute
from dledger_py.terms import first_term_of

NO_ROUTE = ResponseError(17, "no route")
LOADING = ResponseError(14, "no users yet")
DENIED = AccessDenied("main", "no such user", "me")
DOWN = Unreachable("main", "connection refused")
SILENT = None


def group(name: str, site: str, *, leads: bool = True, term: int | None = None) -> BrokerData:
    addresses = {0 if leads else 1: site}
    return BrokerData(broker_name=name, cluster="c", broker_addrs=addresses, term=term)


def route(*groups: BrokerData, incomplete: bool | None = None) -> TopicRoute:
    queues = tuple(
        QueueData(broker_name=g.broker_name, read_queue_nums=4, write_queue_nums=4, perm=6)
        for g in groups
    )
    return TopicRoute(broker_datas=groups, queue_datas=queues, incomplete=incomplete)


A_MAIN, A_WEST, B_WEST = group("a", "main"), group("a", "west"), group("b", "west")


@define
class Servers:
    main: object
    west: object
    queried: list[str] = field(factory=list)
    elapsed_s: float = 0.0
    queries: NameServerQueries = field(factory=NameServerQueries)

    async def send(self, address: str) -> Reply:
        self.queried.append(address)
        response = getattr(self, address)
        if response is SILENT:
            await trio.sleep(5)
            raise Unreachable(address, "no response")
        await trio.sleep(0.001)
        if isinstance(response, ClientError):
            raise response
        return Reply(
            None, response if isinstance(response, bytes) else encode_body(response), 0, ""
        )

    async def ask(self, request=GetRoute(topic="t"), kind=TopicRoute):  # noqa: B008
        self.queried, started_at = [], trio.current_time()
        try:
            reply = await self.queries.query(("main", "west"), request, self.send)
            return decode_body(kind, reply.body)
        except ClientError as error:
            return error
        finally:
            self.elapsed_s = round(trio.current_time() - started_at, 2)


@pytest.mark.parametrize("complete", [route(A_MAIN), route(group("a", "main", leads=False))])
async def test_a_complete_response_needs_no_other_name_server(autojump_clock, complete):
    servers = Servers(complete, SILENT)

    assert complete == await servers.ask()
    assert (["main"], 0) == (servers.queried, servers.elapsed_s)


@pytest.mark.parametrize(
    "main",
    [
        NO_ROUTE,
        LOADING,
        DENIED,
        DOWN,
        b"not JSON",
        route(B_WEST, incomplete=True),
        route(group("a", "main", leads=False), B_WEST, incomplete=True),
    ],
)
async def test_the_route_comes_from_the_name_server_that_has_it(autojump_clock, main):
    assert route(A_WEST, B_WEST) == await Servers(main, route(A_WEST, B_WEST)).ask()


async def test_groups_that_are_active_at_different_sites_are_combined(autojump_clock):
    servers = Servers(route(A_MAIN, incomplete=True), route(B_WEST, incomplete=True))

    assert route(A_MAIN, B_WEST, incomplete=True) == await servers.ask()


async def test_a_promoted_group_without_a_leader_is_preferred_to_its_old_site(autojump_clock):
    promoted = route(group("a", "west", leads=False, term=first_term_of(1)), incomplete=True)
    old = route(A_MAIN, incomplete=True)

    assert promoted == await Servers(old, promoted).ask() == await Servers(promoted, old).ask()


async def test_a_group_is_not_lost_if_another_name_server_has_it(autojump_clock):
    at_main = ClusterInfo(lost_groups={"a": A_MAIN, "b": B_WEST})
    at_west = ClusterInfo(broker_addr_table={"a": A_WEST}, cluster_addr_table={"c": ("a",)})

    info = await Servers(at_main, at_west).ask(GetClusterInfo(), ClusterInfo)

    assert ({"a": A_WEST}, {"c": ("a",)}) == (info.broker_addr_table, info.cluster_addr_table)
    assert ["b"] == list(info.lost_groups)


@pytest.mark.parametrize(
    "main, west, error",
    [(DENIED, NO_ROUTE, NO_ROUTE), (LOADING, DENIED, DENIED), (DOWN, LOADING, LOADING)],
)
async def test_the_most_informative_error_is_raised(autojump_clock, main, west, error):
    assert error is await Servers(main, west).ask() is await Servers(west, main).ask()


async def test_an_unknown_topic_waits_for_a_silent_name_server_only_occasionally(autojump_clock):
    servers, waits_s = Servers(NO_ROUTE, SILENT), []
    for _ in range(3):
        assert NO_ROUTE is await servers.ask()
        waits_s.append(servers.elapsed_s)
    servers.west = route(A_WEST)
    await trio.sleep(SILENCE_MEMORY_S)

    assert [OTHERS_WAIT_S, 0, 0] == waits_s
    assert route(A_WEST) == await servers.ask()


async def test_a_silent_name_server_loses_its_place(autojump_clock):
    servers = Servers(SILENT, route(A_WEST))

    assert (route(A_WEST), HEAD_START_S) == (await servers.ask(), servers.elapsed_s)
    assert (route(A_WEST), ["west"]) == (await servers.ask(), servers.queried)


async def test_a_comparison_leaves_the_name_server_that_has_missed_a_switch(autojump_clock):
    current = route(group("a", "west", term=9))
    servers = Servers(route(group("a", "main", term=7)), current)

    assert current != await servers.ask()
    await servers.queries.query(("main", "west"), GetRoute(topic="t"), servers.send, compare=True)
    assert (current, ["west"]) == (await servers.ask(), servers.queried)
