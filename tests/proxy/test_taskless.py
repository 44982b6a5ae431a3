"""Tests for sends and acknowledgements that the proxy serves without a task."""

from types import SimpleNamespace

import pytest
import trio
from attrs import evolve

from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.commands.access import UpdateUser, UserInfo
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from tests.awkward.situations import SWITCH, Situation
from tests.proxy.consumers import ack, handles, in_flight, receive, send
from tests.proxy.harness import MemoryCall, message, open_site, signed


@pytest.fixture(autouse=True)
def _keep_metadata_fresh(monkeypatch):
    monkeypatch.setattr("dledger_py.proxy.cache.STALE_AFTER_S", 3600)


async def warm_client(site, **options):
    await site.create_topic(queues=2, one_group=True)
    client = site.client(**options)
    await send(client, b"first", b"second")
    return client


async def intercept_sends(site, on_send):
    """Call `on_send` with each send before the broker handles it."""

    def admit(_connection, frame):
        if frame.code == RequestCode.SEND_MESSAGE_V2:
            on_send(frame)

    broker = await site.broker()
    broker.server.use_routes(evolve(broker.routes, admit=admit, bulk=None))


@pytest.mark.not_awkward("follower", reason="only a leader has a fast path for sends")
@pytest.mark.parametrize("is_local", [True, False])
async def test_sends_and_acknowledgements_need_no_task(site, is_local):
    client = await warm_client(site, service=None if is_local else await site.start_service())
    broker = await site.broker()
    server, first = broker.server, broker.queues.min_offset("orders", 0)

    response = await client.send(message(message_id="ID"))
    assert client.last_call.serve is None
    assert (pb.OK, "ID", first + 1) == (
        response.status.code,
        response.entries[0].message_id,
        response.entries[0].offset,
    )
    is_direct = is_local and Situation.SLOW_LINK not in SWITCH  # The link relays the connection.
    assert is_direct == any(peer.is_local and peer.uses_bulk for peer in server.established())

    handle, *others = handles(await receive(client))
    response = await ack(client, handle)
    assert client.last_call.serve is None
    assert len(others) == await in_flight(site)
    (in_a_task, _) = (await ack(client, handle, handle)).entries
    assert (pb.OK, [in_a_task]) == (response.status.code, list(response.entries))


async def test_a_transient_error_is_retried_with_the_same_request(site):
    client, attempts = await warm_client(site), []

    def refuse_once(frame):
        attempts.append(frame.fields)
        if len(attempts) == 1:
            raise Refused("no leader", code=ResponseCode.SERVICE_NOT_AVAILABLE)

    await intercept_sends(site, refuse_once)
    await send(client, b"third")

    assert [attempts[0]] * 2 == attempts


async def test_a_lost_connection_is_retried(site):
    client, server = await warm_client(site), (await site.broker()).server
    peers = [peer for peer in server.established() if peer.uses_bulk]

    def close_once(_frame):
        if peers:
            server.close(peers.pop(), "test")
            raise Refused

    await intercept_sends(site, close_once)
    await send(client, b"third")

    assert not peers


async def test_a_silent_broker_times_out(site, monkeypatch):
    client, broker = await warm_client(site), await site.broker()
    monkeypatch.setattr("dledger_py.proxy.brokers.ATTEMPT_TIMEOUT_S", 0)
    broker.server.use_routes(SimpleNamespace(respond=lambda *_: None, bulk=None))

    with trio.fail_after(20):
        response = await client.call(rpc.SendMessageRequest(messages=[message()]), timeout_s=0)
    assert pb.PROXY_TIMEOUT == response.status.code


async def test_a_cancelled_call_is_forgotten(site):
    client = await warm_client(site)
    call = MemoryCall(client, "SendMessage")
    request = rpc.SendMessageRequest(messages=[message()]).SerializeToString()
    site.service.try_start(call, request).cancel()
    await send(client, b"later")

    assert not call.answers


async def test_every_call_is_authenticated_and_authorised(tmp_path):
    async with open_site(tmp_path, secured=True) as site:
        await site.add_user("ann", "Allow Pub Topic:orders")
        client = await warm_client(site, user="ann")
        await send(client, b"third")
        assert client.last_call.serve is None
        valid = client.metadata

        for headers in (
            signed("ann", "wrong"),
            signed("bob", "secret of ann"),
            signed("ann", "secret of ann", at="20010101T000000Z"),
            {"authorization": ""},
        ):
            client.metadata = valid | headers
            assert pb.UNAUTHORIZED == (await client.send(message())).status.code
        client.metadata = valid
        assert pb.UNAUTHORIZED == (await ack(client, "0 1 1 998 0 broker-a 0 0 0")).status.code

        await site.ask(UpdateUser(username="ann"), UserInfo(password="another secret"))
        await site.service.users.refresh()
        call = MemoryCall(client, "SendMessage")
        assert site.service._authenticator.try_authenticate(call) is None
