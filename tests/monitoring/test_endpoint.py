"""Tests for the metrics HTTP port: its responses, its limits and its listen address."""

import socket
from contextlib import AsyncExitStack

import pytest
import trio
import trio.testing

from dledger_py.actors import FailStop
from dledger_py.monitoring import settings
from dledger_py.monitoring.endpoint import Endpoint
from dledger_py.monitoring.http import CONNECTIONS_MAX
from dledger_py.monitoring.settings import MetricsSettings
from dledger_py.runtime.histogram import Histogram
from tests.monitoring.scraping import Scraped, exchange, get

ODD_NAME = 'a"b\\c\nä'


class Source:
    def __init__(self) -> None:
        self.reasons, self.scrapes, self.broken = [], 0, False
        self.busy = trio.Lock()

    def why_not_ready(self):
        return self.reasons

    async def collect(self, samples) -> None:
        assert not self.broken
        async with self.busy:
            self.scrapes += 1
        for number in range(120):
            samples.counter("sent_total", "Sent.", number, topic=f"{ODD_NAME}{number}")
        histogram = Histogram((1, 5))
        for value in (1, 2, 9):
            histogram.add(value, 2)
        samples.histogram("took", "Time.", histogram.statistics())


@pytest.fixture
def source() -> Source:
    return Source()


@pytest.fixture
async def port(nursery, source) -> int:
    listener = socket.create_server(("127.0.0.1", 0))
    nursery.start_soon(Endpoint([source]).serve, listener)
    return listener.getsockname()[1]


async def test_scrape_collected_in_slices_is_one_valid_document(port) -> None:
    status, text = await get(port, "/metrics?any=1")

    assert (200, 1) == (status, text.count("# TYPE sent_total counter"))
    assert list(range(120)) == Scraped(text).values("sent_total")
    assert [7] == Scraped(text).values("sent_total", topic=f"{ODD_NAME}7")
    assert [2, 4, 6] == Scraped(text).values("took_bucket")
    assert [24] == Scraped(text).values("took_sum")


async def test_unready_server_passes_the_liveness_probe_and_reports_the_reason(
    port, source
) -> None:
    assert (200, "ok\n") == await get(port, "/readyz")
    source.reasons = ["no leader"]

    assert (503, "no leader\n") == await get(port, "/readyz")
    assert (200, "ok\n") == await get(port, "/livez")
    assert (503, "") == await exchange(port, b"HEAD /readyz HTTP/1.0\r\n\r\n")


async def test_bad_requests_and_a_failed_scrape_leave_the_port_open(port, source) -> None:
    source.broken = True
    for status, request in (
        (404, b"GET / HTTP/1.0\r\n\r\n"),
        (405, b"POST /metrics HTTP/1.0\r\n\r\n"),
        (400, b"\x16\x03\x01"),
        (400, b"GET /\xff HTTP/1.0\r\n\r\n"),
        (431, b"GET /".ljust((16 << 10) + 1, b"a")),
        (500, b"GET /metrics HTTP/1.0\r\n\r\n"),
    ):
        assert status == (await exchange(port, request))[0]
    source.broken = False

    assert 200 == (await get(port, "/metrics"))[0]


async def test_idle_connections_are_closed_to_make_room_for_a_probe(port, monkeypatch) -> None:
    monkeypatch.setattr("dledger_py.monitoring.http.CONNECTION_TIMEOUT_S", 3600)
    async with AsyncExitStack() as stack:
        idle = [
            await stack.enter_async_context(await trio.open_tcp_stream("127.0.0.1", port))
            for _ in range(CONNECTIONS_MAX)
        ]

        assert 200 == (await get(port, "/livez"))[0]
        with trio.fail_after(30):
            assert b"" == await idle[0].receive_some()


async def test_concurrent_requests_share_one_scrape(source) -> None:
    endpoint = Endpoint([source])
    async with trio.open_nursery() as nursery, source.busy:
        for _ in range(5):
            nursery.start_soon(endpoint.respond, "/metrics")
        await trio.testing.wait_all_tasks_blocked()

    assert 1 == source.scrapes


def test_port_in_use_fails_startup_only_if_it_was_configured_explicitly() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        host, port = taken.getsockname()

        assert MetricsSettings().open_port(host, port, protected=False, own_ports=()) is None
        with pytest.raises(FailStop, match=r"metrics\.listen"):
            MetricsSettings(listen=f"{host}:{port}").open_port("", 0, protected=False, own_ports=())


@pytest.mark.parametrize(
    "given, protected, own_ports, expected",
    [
        ({}, False, (), [("wide", 5557)]),
        ({}, True, (), [("127.0.0.1", 5557)]),
        ({"listen": "[::]:7"}, True, (), [("::", 7)]),
        ({"enabled": False}, False, (), []),
        ({}, False, (5557,), []),
    ],
)
def test_listen_address_of_the_metrics_port_follows_the_settings(
    monkeypatch, given, protected, own_ports, expected
) -> None:
    asked = []
    with socket.socket() as unbound:
        monkeypatch.setattr(settings, "listen_at", lambda wanted: asked.append(wanted) or unbound)
        MetricsSettings(**given).open_port("wide", 5557, protected=protected, own_ports=own_ports)

    assert expected == [(address.host, address.port) for address in asked]


@pytest.mark.parametrize("listen", ["5557", ":5557", "host:", "host:70000"])
def test_invalid_listen_address_is_rejected(listen) -> None:
    with pytest.raises(ValueError, match="expected host:port"):
        MetricsSettings(listen=listen)
