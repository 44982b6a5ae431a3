"""A client finds the name server that is left when those of a whole site stop responding."""

import anyio

from dledger_py.client import connect
from dledger_py.client.environment import ClientEnvironment, dial
from dledger_py.client.transport.connection import open_connection
from tests.client.fake_broker import ROUTE, FakeBroker, FakeNameServer
from tests.client.fake_servers import on_both_loops, running


async def test_a_new_client_does_not_wait_out_the_connection_to_a_silent_server(monkeypatch):
    monkeypatch.setitem(open_connection.__wrapped__.__kwdefaults__, "connect_timeout_s", 600)
    monkeypatch.setattr("dledger_py.client.transport.routes.LOOKUP_TIMEOUT_S", 600)

    async def drop_packets_to_lost_site(host, port):
        if host == "lost":
            await anyio.sleep_forever()
        return await dial(host, port)

    names, broker = FakeNameServer(), FakeBroker()
    environment = ClientEnvironment(dial=drop_packets_to_lost_site)
    async with running(names, broker):
        names.route("t", broker)
        async with connect(["lost:9876", names.address], environment=environment) as mq:
            assert "t" == (await mq.send("t", b"body")).topic


@on_both_loops
async def test_lookups_that_fail_together_all_reach_the_next_server():
    first, second, broker = FakeNameServer(), FakeNameServer(), FakeBroker()
    async with running(first, second, broker), connect([first.address, second.address]) as mq:
        first.handlers[ROUTE] = lambda peer, frame: None
        async with anyio.create_task_group() as tasks:
            for topic in "ab":
                second.route(topic, broker)
                tasks.start_soon(mq.queues, topic)

    assert ["a", "b"] == sorted(frame.fields["topic"] for frame in second.requests_of(ROUTE))
