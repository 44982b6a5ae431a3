"""Tests that no broker group or user can use up a limit of the name server."""

from structlog.testing import capture_logs

from dledger_py.monitoring.exposition import render
from dledger_py.monitoring.samples import Samples
from dledger_py.namesrv import routes
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from tests.namesrv.registrations import N0, N1, N2, registration, topic
from tests.polling import wait_until


def topics(prefix, count):
    return tuple(topic(f"{prefix}{number}") for number in range(count))


def test_a_group_with_too_many_topics_leaves_room_and_can_still_change_its_leader(monkeypatch):
    monkeypatch.setattr(routes, "TOPICS_MAX", 16)
    table, greedy = routes.RouteTable(), topics("a", 30)
    table.register(registration(N0, topics=greedy), connection=1, now_ms=0)
    other = registration(N1, broker_name="broker-b", topics=topics("b", 2))
    table.register(other, connection=2, now_ms=0)
    table.register(registration(N2, topics=greedy, term=2), connection=3, now_ms=0)

    assert {config.topic_name for config in greedy[:16] + topics("b", 2)} == set(table.topics())
    assert {0: N2} == table.topic_route("a0").broker_datas[0].broker_addrs
    assert {"route_topics": {"broker group broker-a": 2}} == table.reached.counts


async def test_a_name_server_logs_and_exports_the_limits_that_are_reached(tmp_path, nursery):
    name_server = NameServer(
        NamesrvConfig(listen="127.0.0.1:0", data_dir=tmp_path, expiry_scan_ms=10)
    )
    with capture_logs() as lines:
        await nursery.start(name_server.run)
        name_server.server.reached.record("connections", "user a")
        (event,) = await wait_until(
            lambda: [line for line in lines if line["event"] == "limit.reached"], timeout_s=20
        )
    samples = Samples()
    await name_server.monitor.collect(samples)

    assert ("connections", "user a") == (event["limit"], event["subject"])
    series = (
        b'dledger_limit_reached_total{limit="connections",node_type="nameserver",owner="user a"} 1'
    )
    assert series in b"".join(await render(samples))
