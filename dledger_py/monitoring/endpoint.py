"""Answers /metrics, /livez, /readyz and /leader for the servers of one process.

Invariants:
- HTTP is imported at the first connection and prometheus_client at the first scrape, in a thread.
- One scrape is computed at a time; requests that wait meanwhile get its text.
- No failure here ends the process.
"""

import importlib
import socket
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final, Protocol
from urllib.parse import unquote

import structlog
import trio
from attrs import define, field

from dledger_py import __version__
from dledger_py.actors import FailStop
from dledger_py.monitoring.samples import Samples
from dledger_py.remoting.inbound import ServerStatistics
from dledger_py.runtime.descriptors import connection_budget
from dledger_py.runtime.port_checks import NameWaiter

log = structlog.get_logger()

RESTART_S: Final = 1.0
WAITING_S: Final = 0.5  # a start that waits so long for its names answers probes meanwhile


class Source(Protocol):
    """A server that is monitored."""

    def why_not_ready(self) -> Sequence[str]:
        """A sentence for each reason; none if it is ready."""

    async def collect(self, samples: Samples) -> None:
        """Add its metrics, with a checkpoint after each millisecond of work."""


@define(eq=False)
class _Scrape:
    ended: trio.Event = field(factory=trio.Event)
    text: list[bytes] | None = None


@define(eq=False)
class Endpoint:
    """`sources` and `groups` may be replaced while it serves."""

    sources: Sequence[Source] = ()
    groups: Mapping[str, Callable[[], bool]] = field(factory=dict)
    """For each broker group of this process, whether the process leads it."""
    _scrape: _Scrape | None = field(default=None, init=False)

    async def serve(self, listener: socket.socket) -> None:
        """Serve until cancelled, then close the listener."""
        with listener:
            while True:
                try:
                    await trio.lowlevel.wait_readable(listener)
                    await trio.to_thread.run_sync(importlib.import_module, "h11")
                    from dledger_py.monitoring.http import HttpServer

                    await HttpServer(self.answer).run(listener)
                except* Exception:
                    log.exception("metrics.failed")
                await trio.sleep(RESTART_S)

    async def answer(self, path: str) -> tuple[int, Sequence[bytes]]:
        """The HTTP status, and the body in pieces."""
        match path:
            case "/metrics":
                return 200, await self._shared_scrape()
            case "/livez":
                return 200, [b"ok\n"]
            case "/readyz":
                reasons = [each for source in self.sources for each in source.why_not_ready()]
                if self.sources and not reasons:
                    return 200, [b"ok\n"]
                return 503, [f"{each}\n".encode() for each in reasons or ["the server starts"]]
            case "/leader":
                return self._leadership(self.groups)
            case _ if path.startswith("/leader/"):
                return self._leadership([unquote(path.removeprefix("/leader/"))])
            case _:
                return 404, [b"/metrics, /livez, /readyz and /leader exist\n"]

    def _leadership(self, names: Collection[str]) -> tuple[int, Sequence[bytes]]:
        """200 if this process leads all of these broker groups."""
        if not self.groups:
            return 503, [b"this port belongs to no running member of a broker group\n"]
        if any(name not in self.groups for name in names):
            return 404, [
                f"the broker groups of this server are {', '.join(self.groups)}\n".encode()
            ]
        if not_led := [name for name in names if not self.groups[name]()]:
            return 503, [f"this member does not lead {name}\n".encode() for name in not_led]
        return 200, [b"ok\n"]

    async def _shared_scrape(self) -> list[bytes]:
        while (other := self._scrape) is not None:
            await other.ended.wait()
            if other.text is not None:
                return other.text
        own = self._scrape = _Scrape()
        try:
            own.text = await self._collect()
            return own.text
        finally:
            self._scrape = None
            own.ended.set()

    async def _collect(self) -> list[bytes]:
        await trio.to_thread.run_sync(importlib.import_module, "prometheus_client")
        from dledger_py.monitoring.exposition import render

        samples = Samples()
        samples.gauge("dledger_build_info", "The release.", 1, version=__version__)
        _collect_connection_budget(samples)
        for source in self.sources:
            await source.collect(samples)
        return await render(samples)


@define(eq=False)
class _Waiting:
    """A server that has not started, as a source."""

    names: NameWaiter

    def why_not_ready(self) -> Sequence[str]:
        return [self.names.reason or "the server waits for the DNS"]

    async def collect(self, samples: Samples) -> None:
        """It has no metrics of its own."""


@asynccontextmanager
async def open_name_waiter(
    open_port: Callable[[], socket.socket | None],
) -> AsyncIterator[NameWaiter]:
    """Answer probes while the block waits for names, so that the server is not taken for dead."""
    names = NameWaiter()

    async def answer_probes() -> None:
        await trio.sleep(WAITING_S)
        with suppress(FailStop):  # the start reports it
            if listener := await trio.to_thread.run_sync(open_port):
                await Endpoint([_Waiting(names)]).serve(listener)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(answer_probes)
        yield names
        nursery.cancel_scope.cancel()


def _collect_connection_budget(out: Samples) -> None:
    budget = connection_budget()
    if budget.limit is None:
        return
    out.gauge("dledger_client_connections", "Connections at all client ports.", budget.connections)
    out.gauge("dledger_client_connections_limit", "What the open files allow.", budget.limit)
    for port in ("remoting", "grpc", "console"):
        name, text = "dledger_client_connections_refused_total", "Closed because of that limit."
        out.counter(name, text, budget.refused[port], port=port)


def collect_server(out: Samples, server: ServerStatistics, *, ready: bool) -> None:
    """Add what brokers and name servers have in common."""
    out.gauge("dledger_ready", "1 if /readyz finds nothing missing.", ready)
    out.gauge("dledger_connections", "Open remoting connections.", server.connections)
    out.gauge("dledger_connections_paused", "Connections that are not read.", server.paused)
    out.counter("dledger_connections_refused_total", "Connections refused.", server.turned_away)
    out.counter("dledger_requests_total", "Remoting requests.", server.requests)
    out.counter("dledger_received_bytes_total", "Bytes from clients.", server.received_bytes)
    out.counter("dledger_sent_bytes_total", "Bytes to clients.", server.sent_bytes)


def collect_expiry(out: Samples, used_for: str, at_s: float) -> None:
    """Add when the certificate for clients, or that for members, expires."""
    name = "dledger_certificate_expiry_timestamp_seconds"
    out.gauge(name, "When the certificate or its issuer expires.", at_s, used_for=used_for)
