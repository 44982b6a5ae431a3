"""Tests that one team cannot use up a limit of the proxy, or its connections to a broker."""

from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
import trio
from attrs import evolve
from structlog.testing import capture_logs

from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import ResponseError
from dledger_py.proxy import cache, connections, service, sessions
from dledger_py.proxy.clients import registrar, relays
from dledger_py.proxy.consume import renewals
from dledger_py.proxy.name_servers import NameServers
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.commands.offsets import GetMaxOffset
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.runtime.descriptors import connection_budget
from tests.broker.running_brokers import dial
from tests.polling import wait_until
from tests.proxy.consumers import GROUP, queue, receive, receiving, renew, send
from tests.proxy.harness import message, open_site, publishing

OTHER_HOST = "127.0.0.2"
GREEDY = "host 127.0.0.1"


async def owners_at(site, limit):
    """Return the owners that the members report for a limit."""
    return {owner for member in site.members for owner in member.limits.counts.get(limit, ())}


@pytest.mark.not_awkward("follower", "groups", reason="all brokers share one descriptor limit")
async def test_a_user_who_leaks_connections_does_not_lock_out_other_users_or_servers(tmp_path):
    async with open_site(tmp_path, secured=True) as site, AsyncExitStack() as stack:
        await site.create_topic()
        for user in "ab":
            await site.add_user(user, "Allow Pub,Get Topic:orders")
        leader = await site.group.wait_leader()

        async def connect(user):
            credentials = Credentials(user, f"secret of {user}")
            connection = await stack.enter_async_context(dial(leader, credentials=credentials))
            await connection.call(GetMaxOffset(topic="orders", queue_id=0), timeout_s=20)

        connection_budget().limit = 40
        refusals = []
        for _ in range(45):
            try:
                await connect("a")
            except ResponseError as error:
                refusals.append(str(error))

        assert len(refusals) >= 45 - 32
        assert all("user a has too many connections" in text for text in refusals)
        await connect("b")
        await send(site.client(user="b", service=await site.start_service()), b"x")
        assert "user a" in await owners_at(site, "open_files")


async def test_sessions_are_shared_between_owners(site, monkeypatch):
    monkeypatch.setattr(sessions, "SESSIONS_BYTES_MAX", 40_000)
    streams = [await site.client(f"a{number}").telemetry(publishing()) for number in range(20)]
    other = await site.client("b", host=OTHER_HOST).telemetry(publishing())

    codes = [stream.answers[0].status.code for stream in (streams[0], streams[-1], other)]
    assert [pb.OK, pb.TOO_MANY_REQUESTS, pb.OK] == codes
    assert {GREEDY} == await owners_at(site, "proxy_sessions")


async def test_a_standalone_proxy_logs_the_limits_that_are_reached(site, monkeypatch):
    monkeypatch.setattr(sessions, "SESSIONS_BYTES_MAX", 1)
    monkeypatch.setattr(service, "LIMIT_REPORT_INTERVAL_S", 0.01)
    with capture_logs() as lines:
        await site.client(service=await site.start_service()).telemetry(publishing())
        (event,) = await wait_until(
            lambda: [line for line in lines if line["event"] == "limit.reached"], timeout_s=20
        )

    assert ("proxy_sessions", GREEDY) == (event["limit"], event["subject"])


async def test_leases_are_shared_between_groups_even_if_one_overshoots(site, monkeypatch):
    monkeypatch.setattr(renewals, "LEASES_MAX", 8)
    await site.create_topic(one_group=True)
    client, other_group = site.client(), {"name": "billing"}
    for group in (GROUP, other_group):
        assert [] == await receive(client, group=group)
    await send(client, *[b"x"] * 20)
    assert 20 == len(await receive(client, auto_renew=True))

    refusal, _time = await client.stream(receiving(auto_renew=True))
    assert pb.TOO_MANY_REQUESTS == refusal.status.code
    assert 1 == len(await receive(client, auto_renew=True, group=other_group, batch_size=1))
    assert 21 == await renew(site, 0)
    assert {"group shop"} == await owners_at(site, "proxy_leases")


async def test_lookups_are_shared_between_owners(site, monkeypatch):
    monkeypatch.setattr(cache, "LOADS_MAX", 8)
    await site.create_topic()
    route, waiting = NameServers.route, []

    async def slow_route(self, topic):
        if topic.startswith("slow"):
            waiting.append(topic)
            await trio.sleep_forever()
        return await route(self, topic)

    monkeypatch.setattr(NameServers, "route", slow_route)
    for number in range(8):
        site.nursery.start_soon(site.client().route, f"slow{number}")
    await wait_until(lambda: len(waiting) == 8)

    assert pb.TOO_MANY_REQUESTS == (await site.client().route("another")).status.code
    await send(site.client(host=OTHER_HOST), b"x")
    assert {GREEDY} == await owners_at(site, "proxy_lookups")


async def test_relays_are_shared_between_topics_and_groups(site, monkeypatch):
    monkeypatch.setattr(relays, "IN_PROGRESS_BYTES_MAX", 8 * relays._TASK_BYTES)
    handled, busy = [], []

    async def never_respond(self, broker, frame):
        handled.append(frame.fields)
        await trio.sleep_forever()

    monkeypatch.setattr(relays.ClientRelays, "_handle", never_respond)
    table = relays.ClientRelays(site.service.proxy, SimpleNamespace(groups={}), None)
    connection = SimpleNamespace(respond_nowait=lambda frame, code, remark: busy.append(code))
    others = [{"topic": "b"}]
    for fields in [{"topic": "a"}] * 12 + others:
        table.on_request(connection, Frame(code=RequestCode.CHECK_TRANSACTION_STATE, fields=fields))
    await wait_until(lambda: len(handled) + len(busy) == 13)

    assert ([ResponseCode.SYSTEM_BUSY] * 4, 1) == (busy, handled.count({"topic": "b"}))
    assert {"topic a"} == await owners_at(site, "proxy_relays")


@pytest.mark.not_awkward("follower", "groups", reason="it lists the heartbeats to a single broker")
async def test_owners_take_turns_to_register_with_a_broker(site, monkeypatch):
    monkeypatch.setattr(registrar, "TURN_REQUESTS_MAX", 2)
    registered, resume = [], trio.Event()

    async def record(self, connection, membership, caller, consumer):
        registered.append(membership.producer_group)
        await resume.wait()

    monkeypatch.setattr(registrar.SessionRegistrar, "_send_heartbeat", record)
    await site.client("a").telemetry(publishing(*(f"a{number}" for number in range(20))))
    await wait_until(lambda: registered)
    await site.client("b", host=OTHER_HOST).telemetry(publishing("b"))
    resume.set()
    await wait_until(lambda: len(registered) == 21)

    assert (4, 21) == (registered.index("b"), len(set(registered)))


@pytest.fixture
async def small_connections(site, monkeypatch):
    """Make the broker stop reading from a connection that has 8 outstanding requests."""
    monkeypatch.setattr(connections, "SHARED_BYTES_MAX", 8 * connections.REQUEST_BYTES)
    monkeypatch.setattr(connections, "CONGESTED_BYTES", 16 * connections.REQUEST_BYTES)
    server = (await site.broker()).server
    server.limits = evolve(server.limits, outstanding_requests_max=8)
    server.quota.update(server.limits, server.budget.share_bytes)
    return server


@pytest.mark.not_awkward("follower", reason="it shrinks the limits of a single broker")
async def test_long_polls_do_not_fill_the_connection_of_other_owners(
    site, small_connections, monkeypatch
):
    for module in ("long_polls", "pull_handler"):
        monkeypatch.setattr(f"dledger_py.proxy.consume.{module}.SUSPEND_TIMEOUT_S", 20)
    await site.create_topic(one_group=True)
    await site.create_topic("idle")
    await send(site.client(), b"x")

    def pulling(topic):
        return rpc.PullMessageRequest(group=GROUP, message_queue=queue(topic=topic), batch_size=1)

    for _ in range(30):
        site.nursery.start_soon(site.client().stream, pulling("idle"))
    await wait_until(lambda: small_connections.statistics().paused)
    with trio.fail_after(10):
        _status, pulled, _offset = await site.client(host=OTHER_HOST).stream(pulling("orders"))

    assert b"x" == pulled.message.body
    assert {GREEDY} == await owners_at(site, "proxy_requests")


async def test_every_way_in_which_a_send_ends_releases_its_share(site, small_connections):
    await site.create_topic()
    client, brokers = site.client(), site.service.proxy.brokers
    await send(client, b"x")
    async with trio.open_nursery() as nursery:
        for _ in range(30):
            nursery.start_soon(send, client, b"x")
    with trio.move_on_after(0):
        await client.send(message())

    assert {GREEDY} == await owners_at(site, "proxy_requests")
    assert GREEDY not in brokers.short_requests._bytes_by_owner
    await wait_until(lambda: not brokers.short_requests._shared_bytes, timeout_s=20)
