"""Tests of the control port of `dledger dev`: the clock, resets and remapped ports."""

import json
import socket
import time
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection

import pytest
import trio
from attrs import evolve
from click.testing import CliRunner

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import Admin, groups
from dledger_py.broker.consume.long_polls import HeldPull
from dledger_py.cli.processes.dev import dev as dev_command
from dledger_py.client import connect
from dledger_py.client.transport.addresses import parse_address
from dledger_py.dev.app import serve
from dledger_py.dev.control_port import ControlPort
from dledger_py.embedded import Options, open_cluster
from dledger_py.embedded.reset import reset
from dledger_py.remoting.commands.route_requests import GetRoute
from dledger_py.remoting.wire.frame import Framer, encode_request
from dledger_py.runtime.settings import SettingsError
from tests.dev.forwarder import forwarded
from tests.dev.running import FREE_PORTS, WAIT_S, dev

JSON = {"Content-Type": "application/json"}
HOUR_MS = 3_600_000


@asynccontextmanager
async def controlled(**options):
    """Yield an embedded cluster, and the address of its control port."""
    with socket.create_server(("127.0.0.1", 0)) as listener, trio.fail_after(WAIT_S):
        async with open_cluster(Options(**options)) as cluster, trio.open_nursery() as nursery:
            nursery.start_soon(ControlPort(cluster).serve, listener)
            yield cluster, f"127.0.0.1:{listener.getsockname()[1]}"
            nursery.cancel_scope.cancel()


async def request(address, path, body="{}", headers=JSON, method="POST"):
    def send():
        with closing(HTTPConnection(address, timeout=WAIT_S)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return response.status, json.load(response)

    return await trio.to_thread.run_sync(send)


async def post(address, path, **body):
    status, content = await request(address, path, json.dumps(body))
    assert 200 == status, content
    return content


async def routed_address(address, topic="TBW102"):
    """Return the broker's address in the route of a topic, or None if there is no route."""
    async with await trio.open_tcp_stream(*parse_address(address)) as stream:
        await stream.send_all(encode_request(GetRoute.code, 1, {"topic": topic}, b""))
        framer = Framer()
        while not (frames := framer.feed(await stream.receive_some())):
            pass
    if frames[0].code:
        return None
    (broker_address,) = json.loads(frames[0].body)["brokerDatas"][0]["brokerAddrs"].values()
    return broker_address


async def broker_of(cluster):
    return (await cluster.group.wait_leader()).broker.context


async def stored_count(cluster, topic):
    queues = (await broker_of(cluster)).state.queues
    return sum(end - queues.min_offset(topic, key) for key, end in queues.ends(topic).items())


@pytest.mark.parametrize("nodes", [1, 3])
async def test_delays_work_through_a_remapped_port_after_an_earlier_advance(nodes):
    async with controlled(nodes=nodes) as (cluster, control):
        with forwarded(control) as mapped:
            assert 5 * HOUR_MS == (await post(mapped, "/advance", hours=5))["ahead_ms"]
            assert mapped == await routed_address(mapped)
            async with connect(mapped) as mq:
                await mq.send("T", b"relative", delay=timedelta(hours=2))
                await mq.send("T", b"absolute", delay=datetime.now(UTC) + timedelta(hours=2))
                await post(mapped, "/advance", hours=1, minutes=50)
                assert 0 == await stored_count(cluster, "T")
                await post(mapped, "/advance", minutes=10)
                assert 2 == await stored_count(cluster, "T")
                async with mq.consumer("g", "T", from_="first") as messages:
                    bodies = {(await anext(messages)).body for _ in range(2)}
    assert {b"relative", b"absolute"} == bodies


async def test_only_a_trustworthy_host_header_changes_the_routes():
    async def routed_after_get(host):
        await request(control, "/clock", None, {"Host": host}, "GET")
        return await routed_address(control)

    async with controlled() as (_cluster, control):
        for host in ("rebound.example:8190", "0.0.0.0:8190", "localhost:99999", "a b"):
            assert control == await routed_after_get(host)
        assert "localhost:32768" == await routed_after_get("localhost:32768")
        assert "localhost:32768" == await routed_after_get(control)  # This one is not mapped.
        await request(control, "/reset", headers=JSON | {"Host": "docker:32769"})
        assert "docker:32769" == await routed_address(control)


async def test_requests_from_browsers_and_invalid_requests_change_nothing():
    hour = '{"hours": 1}'
    cases = [
        (403, "/advance", hour, JSON | {"Origin": "http://page.example"}, "POST"),
        (403, "/reset", "{}", JSON | {"Origin": "null"}, "POST"),
        (403, "/reset", None, {"Origin": "http://page.example"}, "OPTIONS"),
        (415, "/reset", "{}", {"Content-Type": "text/plain"}, "POST"),
        (415, "/advance", hour, {}, "POST"),
        (405, "/reset", None, {}, "GET"),
        (404, "/advance?hours=1", "{}", JSON, "POST"),
        (400, "/reset", '{"all": "yes"}', JSON, "POST"),
        *(
            (400, "/advance", body, JSON, "POST")
            for body in (
                *('{"hour": 1}', '{"hours": -1}', '{"days": 4000}', '{"days": 1e300}', "2h"),
                *('{"hours": 1, "patience_s": -1}', '{"hours": 1, "patience_s": 1e9}'),
            )
        ),
    ]
    async with controlled() as (cluster, control), connect(cluster.address) as mq:
        await mq.send("T", b"kept")
        for status, *arguments in cases:
            assert status == (await request(control, *arguments))[0], arguments
        assert (0, 1) == (cluster.clock.ahead_ms, await stored_count(cluster, "T"))


@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
async def test_connected_clients_keep_working_across_resets(kind):
    async with controlled() as (cluster, control), connect(control) as mq:
        await mq.send("T", b"first")
        async with getattr(mq, kind)("g", "T", from_="first") as messages:
            (await anext(messages)).ack()
            for body in (b"second", b"third"):
                await mq.send("T", b"stale", delay=timedelta(hours=1))
                await mq.send("Unread", b"stale")
                await post(control, "/reset")
                await post(control, "/advance", hours=2, patience_s=0)
                assert [0, 0] == [await stored_count(cluster, topic) for topic in ("T", "Unread")]
                await mq.send("T", body, delay=timedelta(hours=1))
                await post(control, "/advance", hours=1, patience_s=0)
                message = await anext(messages)
                message.ack()
                assert body == message.body


async def test_a_reset_does_not_fail_a_long_poll():
    async with controlled() as (cluster, control), connect(cluster.address) as mq:
        await mq.send("T", b"old")
        broker, topic_existed = await broker_of(cluster), []
        broker.long_polls.hold(
            HeldPull(
                topic="T",
                queue_id=0,
                deadline_ms=1 << 62,
                tag_codes=None,
                owner=0,
                resume=lambda: topic_existed.append("T" in broker.state.topics),
            )
        )
        await post(control, "/reset")
    assert [True] == topic_existed


async def test_a_reset_discards_transactions_and_keeps_lite_subscriptions():
    async with controlled() as (cluster, control), connect(control) as mq:
        admin, state = Admin(control, WAIT_S), (await broker_of(cluster)).state
        await admin.update_topic("L", attributes="+message.type=LITE")
        await groups.update(admin, "g", {"attributes": {"+lite.bind.topic": "L"}})
        await mq.send("T", b"half", properties={"TRAN_MSG": "true", "PGROUP": "shop"})
        await mq.send("L", b"old", lite_topic="bob")
        async with mq.lite_consumer("g", "L", names=["alice"]) as messages:
            assert (1, 1) == (len(state.transactions), state.lite_subscriptions.count)
            await post(control, "/reset")
            assert (0, 1) == (len(state.transactions), state.lite_subscriptions.count)
            await mq.send("L", b"new", lite_topic="alice")
            assert b"new" == (await anext(messages)).body


async def test_a_full_reset_deletes_topics_and_groups():
    async with controlled() as (cluster, control), connect(control) as mq:
        await mq.send("T", b"old")
        async with mq.consumer("g", "T", from_="first") as messages:
            (await anext(messages)).ack()
        await post(control, "/reset", all=True)
        assert await routed_address(control, "T") is None
        assert "g" not in (await broker_of(cluster)).state.groups
        await mq.send("T", b"new")
        async with mq.consumer("g", "T", from_="first") as messages:
            assert b"new" == (await anext(messages)).body


async def test_the_clock_and_a_reset_survive_a_restart(tmp_path):
    async with controlled(data_dir=tmp_path) as (cluster, _), connect(cluster.address) as mq:
        await cluster.clock.advance(hours=5)
        await mq.send("T", b"stale", delay=timedelta(hours=1))
        await reset(cluster)
        await mq.send("T", b"new", delay=timedelta(hours=1))
    async with controlled(data_dir=tmp_path) as (cluster, _):
        assert 5 * HOUR_MS == cluster.clock.ahead_ms
        assert 0 == await stored_count(cluster, "T")
        await cluster.clock.advance(hours=1)
        assert 1 == await stored_count(cluster, "T")


async def test_the_control_port_cannot_be_exposed_if_access_control_is_enforced(tmp_path):
    ClusterKeys.create(key_file := tmp_path / "key")
    settings = {"access.mode": "enforcing", "access.key_file": str(key_file)}
    with trio.fail_after(WAIT_S), pytest.raises(SettingsError, match="would bypass access control"):
        await serve(evolve(FREE_PORTS, settings=settings, control_host="192.0.2.1"))


def run(*arguments):
    return CliRunner().invoke(dev_command, arguments)


@pytest.mark.e2e
def test_the_commands_control_a_running_broker():
    with dev("--port", "0") as addresses:
        control = ("--control", addresses["control"])
        assert "which is 2:00:00 ahead" in run("advance", "2h", *control).output
        assert 2 * HOUR_MS == json.loads(run("reset", "--json", *control).output)["ahead_ms"]
        metrics = addresses["metrics"].removesuffix("/metrics")
        assert "is not the control port" in run("reset", "--control", metrics).output


def test_the_commands_report_mistakes(reserved_port):
    assert 3 == run("reset", "--control", f"127.0.0.1:{reserved_port}").exit_code
    assert 2 == run("reset", "--control", "localhost").exit_code
    assert 2 == run("advance", "soon").exit_code
    misplaced = run("--port", "1", "reset", "--control", f"127.0.0.1:{reserved_port}")
    assert "--port applies only when starting" in misplaced.output


async def test_the_broker_follows_the_clock_of_a_machine_that_wakes(monkeypatch):
    def wake():  # The uptime of a virtual machine does not include the time that its host slept.
        monkeypatch.setattr(
            time, "time_ns", lambda now_ns=time.time_ns: now_ns() + 8 * 3600 * 10**9
        )

    monkeypatch.setattr("dledger_py.broker.clock.monitor.ROUND_INTERVAL_S", 0.02)
    options = FREE_PORTS.cluster_options()
    with trio.fail_after(WAIT_S):
        async with open_cluster(options) as cluster, connect(cluster.address) as mq:
            await mq.send("Reminders", b"due", delay=7 * 3600)
            wake()
            async with mq.pop_consumer("mail", "Reminders", from_="first") as consumer:
                assert b"due" == (await anext(aiter(consumer))).body
