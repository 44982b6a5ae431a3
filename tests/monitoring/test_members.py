"""Tests for the metrics, readiness and events of real in-process members."""

from datetime import timedelta

import pytest

from dledger_py.admin import Admin
from dledger_py.client import connect
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from tests.addresses import name_server_address
from tests.broker.running_brokers import brokers
from tests.monitoring.scraping import PATIENCE_S, scrape
from tests.transactional import TRANSACTIONAL


@pytest.fixture(autouse=True)
def _test_timings(monkeypatch) -> None:
    monkeypatch.setattr("dledger_py.broker.monitoring.monitor.SCRAPE_STEP_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr("dledger_py.broker.monitoring.checks.CHECK_INTERVAL_S", 0.05)


@pytest.fixture
async def name_server(nursery, tmp_path) -> NameServer:
    server = NameServer(NamesrvConfig(listen=name_server_address(), data_dir=tmp_path / "namesrv"))
    await nursery.start(server.run)
    return server


def address_of(name_server: NameServer) -> str:
    return "{}:{}".format(*name_server.server.addresses[0])


async def test_client_activity_is_exported_under_rocketmq_metric_names(
    name_server, tmp_path
) -> None:
    address = address_of(name_server)
    assert ["no broker is registered"] == name_server.monitor.why_not_ready()
    async with brokers(tmp_path, 1, namesrv=(address,), flush="sync") as group:
        await group.start("n0")
        broker = (await group.wait_leader()).broker
        rates = broker.context.rates
        await group.wait_until(lambda: not broker.monitor.why_not_ready())
        async with connect(address, timeout_s=PATIENCE_S, **TRANSACTIONAL) as mq:
            await mq.send("Orders", b"12345", queue=0)
            await mq.send("Orders", b"later", delay=timedelta(days=1))
            async with mq.transaction("Orders", b"123", queue=0):
                pass
            async with mq.consumer("billing", "Orders", from_="first") as messages:
                _kept, rejected = await anext(messages), await anext(messages)
                rejected.reject()
                await group.wait_until(lambda: rates.dead_letters_by_group.meters)
                values = (await scrape(broker.monitor, name_server.monitor)).values
        events = await Admin(address, timeout_s=PATIENCE_S).events()

    topic = {"cluster": "DefaultCluster", "node_id": "broker-a", "topic": "Orders"}
    billing = {**topic, "consumer_group": "billing", "is_retry": "false", "is_system": "false"}
    assert 3 == sum(values("rocketmq_messages_in_total"))
    assert [8] == values("rocketmq_throughput_in_total", message_type="normal", **topic)
    assert [1] == values("rocketmq_commit_messages_total", **topic)
    assert [1] == values("rocketmq_timing_messages")
    assert [13] == values("rocketmq_message_size_sum")
    assert [2] == values("rocketmq_consumer_lag_messages", **billing)
    states = {**topic, "consumer_group": "billing"}
    assert [1] == values("dledger_consumer_messages", state="scheduled", **states)
    assert [0] == values("dledger_consumer_messages", state="ready", **states)
    assert [0] == values("dledger_consumer_oldest_ready_seconds", **states)
    assert [1] == values("dledger_consumer_messages_complete")
    assert values("rocketmq_messages_out_total", **billing)[0] >= 2
    assert values("rocketmq_send_to_dlq_messages_total", **billing)[0] >= 1
    assert values("rocketmq_consumer_lag_latency_milliseconds", **billing)[0] > 0
    assert [1] == values("rocketmq_consumer_connections", consumer_group="billing")
    assert values("dledger_fsync_seconds_count")[0] >= 3
    assert [1] == values("dledger_route_has_leader", node_id="broker-a")
    assert ("leader.elected", "n0") == (events[0].key, events[0].subject)


async def test_a_member_is_ready_as_long_as_its_group_has_a_quorum(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start("n0", "n1", "n2")
        monitors = [member.broker.monitor for member in group.members.values()]
        await group.wait_until(lambda: not any(monitor.why_not_ready() for monitor in monitors))

        await group.stop("n2")
        await group.wait_until(lambda: any(m.events.counts["member.went_down"] for m in monitors))
        await group.wait_until(lambda: not monitors[0].why_not_ready())
        await group.stop("n1")

        lost = "broker-a has lost its quorum: 1 of 3 voters is active, but 2 are needed"
        await group.wait_until(lambda: [lost] == monitors[0].why_not_ready())
        assert [0] == (await scrape(monitors[0])).values("dledger_raft_has_quorum")
        assert ["n2 of broker-a is starting or stopping"] == monitors[2].why_not_ready()


async def test_missing_route_fails_readiness_and_low_disk_space_raises_an_event(
    tmp_path, reserved_port
) -> None:
    absent = f"127.0.0.1:{reserved_port}"
    async with brokers(tmp_path, 1, namesrv=(absent,), disk_floor_bytes=0) as group:
        await group.start("n0")
        broker = (await group.wait_leader()).broker

        reason = f"name server {absent} does not route messages to n0, the leader of broker-a"
        await group.wait_until(lambda: [reason] == broker.monitor.why_not_ready())
        await broker.context.settings.change({"diskFloorBytes": str(10**15)})
        await group.wait_until(lambda: broker.monitor.events.counts["disk.ran_low"])
