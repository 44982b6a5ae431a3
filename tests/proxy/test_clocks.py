"""Tests for a proxy or client with a wrong wall clock, while the brokers' clocks are correct."""

import time

import pytest
from structlog.testing import capture_logs

from dledger_py.proxy.clocks import BrokerClocks
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import OK
from tests.proxy.consumers import ack, change, handles, in_flight, receive, receiving, send
from tests.proxy.harness import message, open_site, signed, subscribing

DAY_S = 86_400
YEAR_S = 365 * DAY_S


@pytest.fixture
def shift_proxy_clock(monkeypatch):
    """Shift the proxy's clock. Brokers are not affected, because they read `time.time_ns`."""
    real = time.time
    return lambda by_s: monkeypatch.setattr(time, "time", lambda: real() + by_s)


def real_time_s():
    return time.time_ns() // 10**9


def signed_at(time_s):
    return signed("shop", "secret of shop", time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time_s)))


async def shift_broker_clock(site, monkeypatch, by_s):
    for member in site.members:
        monkeypatch.setattr(member, "now_ms", lambda real=member.now_ms: real() + by_s * 1000)


async def test_signed_clients_are_served_if_the_proxy_or_broker_clock_is_correct(
    tmp_path, shift_proxy_clock, monkeypatch
):
    async with open_site(tmp_path, secured=True) as site:
        await site.create_topic()
        await site.add_user("shop", "Allow Pub Topic:orders")
        client = site.client()

        async def status_at(time_s):
            client.metadata |= signed_at(time_s)
            return (await client.route()).status

        for by_s in (4 * DAY_S, -4 * DAY_S, 0):
            shift_proxy_clock(by_s)
            assert OK == await status_at(real_time_s())

        refusal = await status_at(real_time_s() + 2 * DAY_S + 60)
        assert pb.UNAUTHORIZED == refusal.code
        assert "(48 hours ahead); correct the client's clock" in refusal.message

        await shift_broker_clock(site, monkeypatch, 2 * DAY_S)
        assert OK == await status_at(real_time_s() + 2 * DAY_S)
        assert OK == await status_at(real_time_s())


async def test_delays_and_subscription_versions_follow_the_brokers_time(site, shift_proxy_clock):
    await site.create_topic()
    await site.service.proxy.brokers.read_clock("broker-a")
    shift_proxy_clock(-50 * YEAR_S)
    client = site.client()

    for years, code in ((60, pb.OK), (101, pb.ILLEGAL_DELIVERY_TIME)):
        due = {"seconds": real_time_s() + years * YEAR_S}
        assert code == (await client.send(message(delivery_timestamp=due))).status.code
    await client.telemetry(subscribing("shop", "orders"))
    (session,) = site.service.proxy.sessions
    version_s = session.consumer.subscription_data_set[0].sub_version // 1000
    *_, last = await client.stream(receiving())
    assert pytest.approx([real_time_s()] * 2, abs=60) == [
        version_s,
        last.delivery_timestamp.seconds,
    ]


async def test_a_wrong_clock_is_logged_once_and_the_median_of_the_groups_is_used(shift_proxy_clock):
    clocks, now_ms = BrokerClocks(), real_time_s() * 1000
    with capture_logs() as lines:
        for by_s in (0, 60, 60, 0, -60):
            shift_proxy_clock(by_s)
            clocks.record("a", now_ms)
    assert [("proxy.clock_skewed", 1), ("proxy.clock_skewed", -1)] == [
        (line["event"], round(line["ahead_ms"] / 60_000)) for line in lines
    ]

    clocks.record("b", 0)
    clocks.record("c", 2 * now_ms)
    assert pytest.approx([now_ms, 0], abs=10_000) == [clocks.now_ms(), clocks.now_ms("b")]
    clocks.keep_only(["a"])
    clocks.record("a", None)  # A broker from an earlier release reports no time.
    assert pytest.approx(now_ms - 60_000, abs=10_000) == clocks.now_ms("b")


@pytest.mark.parametrize("is_fifo", [False, True])
async def test_handles_expire_by_the_brokers_clock(site, shift_proxy_clock, monkeypatch, is_fifo):
    await site.create_topic(one_group=True)
    await site.create_group("shop", consume_message_orderly=is_fifo)
    client, brokers = site.client(), site.service.proxy.brokers
    await send(client, b"a", b"b")
    first, second = handles(await receive(client))

    shift_proxy_clock(DAY_S)
    # Simulate a broker clock that has since been corrected.
    brokers.clocks.record("broker-a", (real_time_s() + DAY_S) * 1000)
    assert OK == (await ack(client, first)).status
    changed = await change(client, second, 600)
    assert (OK, 1) == (changed.status, await in_flight(site))

    shift_proxy_clock(-DAY_S)
    await shift_broker_clock(site, monkeypatch, 700)
    await brokers.read_clock("broker-a")
    assert pb.INVALID_RECEIPT_HANDLE == (await ack(client, changed.receipt_handle)).status.code

    async def unanswered(_broker):
        return False

    monkeypatch.setattr(brokers, "read_clock", unanswered)
    assert pb.PROXY_TIMEOUT == (await change(client, changed.receipt_handle, 1)).status.code
