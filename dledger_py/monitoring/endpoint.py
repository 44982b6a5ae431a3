"""Serves /metrics, /livez, /readyz and /leader for the servers in one process.

Invariants:
- The HTTP library is imported on the first connection, and prometheus_client on the first scrape.
  Both imports run in a worker thread.
- Only one scrape is computed at a time. Requests that arrive during a scrape share its result.
- The endpoint runs as a chore, so a failure in this module never terminates the process.
"""

import importlib
import socket
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Final, Protocol
from urllib.parse import unquote

import trio
from attrs import define, field

from dledger_py import __version__
from dledger_py.actors import Chore, ChoreTask, FailStop, FunctionTask
from dledger_py.actors.processes import process_supervisor, serve_process
from dledger_py.monitoring.samples import Samples
from dledger_py.remoting.inbound import ServerStatistics
from dledger_py.runtime import process
from dledger_py.runtime.descriptors import connection_budget
from dledger_py.runtime.port_checks import NameWaiter

EARLY_PROBES_DELAY_S: Final = 0.5  # how long startup waits for DNS before serving probes


class Source(Protocol):
    """A server that provides metrics and a readiness status."""

    def why_not_ready(self) -> Sequence[str]:
        """Return the reasons why the server is not ready. The result is empty if it is ready."""

    async def collect(self, samples: Samples) -> None:
        """Add the server's metrics, yielding to other tasks about once per millisecond."""


@define(eq=False)
class _Scrape:
    finished_event: trio.Event = field(factory=trio.Event)
    text: list[bytes] | None = None


@define(eq=False)
class Endpoint:
    """The HTTP endpoint for metrics and probes.

    `sources`, `groups` and `waiting` may be replaced while the endpoint is running.
    """

    sources: Sequence[Source] = ()
    groups: Mapping[str, Callable[[], bool]] = field(factory=dict)
    """Maps each broker group's name to a function that reports whether this member is the leader.
    """
    waiting: Mapping[str, Callable[[], bool]] = field(factory=dict)
    """Maps each group's name to a function that reports whether this process is not a member."""
    _scrape: _Scrape | None = field(default=None, init=False)

    def chore(self, listener: socket.socket) -> Chore[ChoreTask]:
        """Return a chore that serves the listener. The caller closes the listener."""
        return Chore("metrics endpoint", partial(FunctionTask, partial(self._accept, listener)))

    async def serve(self, listener: socket.socket) -> None:
        """Serve in a tree of its own until cancelled, then close the listener."""
        with listener:
            await serve_process(process_supervisor([self.chore(listener)]))

    async def _accept(self, listener: socket.socket) -> None:
        await trio.lowlevel.wait_readable(listener)
        await trio.to_thread.run_sync(importlib.import_module, "h11")
        from dledger_py.monitoring.http import HttpServer

        await HttpServer(self.respond).run(listener)

    async def respond(self, path: str) -> tuple[int, Sequence[bytes]]:
        """Return the HTTP status and the chunks of the body for a request path."""
        match path:
            case "/metrics":
                return 200, await self._shared_scrape()
            case "/livez":
                return 200, [b"ok\n"]
            case "/readyz":
                reasons = [reason for source in self.sources for reason in source.why_not_ready()]
                if self.sources and not reasons:
                    return 200, [b"ok\n"]
                return 503, [
                    f"{reason}\n".encode() for reason in reasons or ["the server is starting"]
                ]
            case _ if path.startswith("/readyz/"):
                is_waiting = self.waiting.get(unquote(path.removeprefix("/readyz/")))
                if self.waiting and (is_waiting is None or is_waiting()):
                    return 404, [b"this process is not a member of that broker group\n"]
                return await self.respond("/readyz")
            case "/leader":
                return self._leadership(self.groups)
            case _ if path.startswith("/leader/"):
                return self._leadership([unquote(path.removeprefix("/leader/"))])
            case _:
                return 404, [b"not found; use /metrics, /livez, /readyz or /leader\n"]

    def _leadership(self, names: Collection[str]) -> tuple[int, Sequence[bytes]]:
        """Return status 200 if this process is the leader of all the named broker groups."""
        if not self.groups:
            return 503, [b"this process is not a running member of a broker group\n"]
        if any(name not in self.groups for name in names):
            return 404, [
                f"the broker groups of this server are {', '.join(self.groups)}\n".encode()
            ]
        if follower_groups := [name for name in names if not self.groups[name]()]:
            return 503, [
                f"this member is not the leader of {name}\n".encode() for name in follower_groups
            ]
        return 200, [b"ok\n"]

    async def _shared_scrape(self) -> list[bytes]:
        while (running_scrape := self._scrape) is not None:
            await running_scrape.finished_event.wait()
            if running_scrape.text is not None:
                return running_scrape.text
        scrape = self._scrape = _Scrape()
        try:
            scrape.text = await self._collect()
            return scrape.text
        finally:
            self._scrape = None
            scrape.finished_event.set()

    async def _collect(self) -> list[bytes]:
        await trio.to_thread.run_sync(importlib.import_module, "prometheus_client")
        from dledger_py.monitoring.exposition import render

        samples = Samples()
        samples.gauge("dledger_build_info", "The running release.", 1, version=__version__)
        _collect_connection_budget(samples)
        for source in self.sources:
            await source.collect(samples)
        return await render(samples)


@contextmanager
def helper_chores(
    endpoint: Endpoint, listener: socket.socket | None
) -> Iterator[list[Chore[ChoreTask]]]:
    """Provide the chores that every server process has, and close the metrics port afterwards."""
    chores = [endpoint.chore(listener)] if listener else []
    with listener or nullcontext():
        yield [*chores, Chore("freed memory", partial(FunctionTask, process.return_freed_memory))]


@define(eq=False)
class _StartingServer:
    """The `Source` for a server that is still waiting for DNS."""

    names: NameWaiter

    def why_not_ready(self) -> Sequence[str]:
        return [self.names.reason or "the server is waiting for DNS"]

    async def collect(self, samples: Samples) -> None:
        """Add nothing, because the server has no metrics before it starts."""


@asynccontextmanager
async def open_name_waiter(
    open_port: Callable[[], socket.socket | None],
) -> AsyncIterator[NameWaiter]:
    """Serve probes while startup waits for DNS, so that liveness checks do not fail."""
    names = NameWaiter()

    async def serve_probes() -> None:
        await trio.sleep(EARLY_PROBES_DELAY_S)
        with suppress(FailStop):  # The startup code reports this error.
            if listener := await trio.to_thread.run_sync(open_port):
                await Endpoint([_StartingServer(names)]).serve(listener)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_probes)
        yield names
        nursery.cancel_scope.cancel()


def _collect_connection_budget(samples: Samples) -> None:
    budget = connection_budget()
    if budget.limit is None:
        return
    samples.gauge(
        "dledger_client_connections", "Open connections on all client ports.", budget.connections
    )
    samples.gauge(
        "dledger_client_connections_limit",
        "The maximum number of client connections that the open-file limit allows.",
        budget.limit,
    )
    for port in ("remoting", "grpc", "console"):
        name, help_text = (
            "dledger_client_connections_refused_total",
            "Client connections closed because of the connection limit.",
        )
        samples.counter(name, help_text, budget.refused[port], port=port)


def collect_server(samples: Samples, server: ServerStatistics, *, ready: bool) -> None:
    """Add the metrics that brokers and name servers have in common."""
    samples.gauge("dledger_ready", "1 if /readyz reports that the server is ready.", ready)
    samples.gauge("dledger_connections", "Open remoting connections.", server.connections)
    samples.gauge(
        "dledger_connections_paused", "Connections paused by back-pressure.", server.paused
    )
    samples.counter(
        "dledger_connections_refused_total", "Remoting connections rejected.", server.rejected
    )
    samples.counter("dledger_requests_total", "Remoting requests received.", server.requests)
    samples.counter(
        "dledger_received_bytes_total", "Bytes received from clients.", server.received_bytes
    )
    samples.counter("dledger_sent_bytes_total", "Bytes sent to clients.", server.sent_bytes)


def collect_expiry(samples: Samples, used_for: str, at_s: float) -> None:
    """Add the expiry time of the certificate for client connections or peer connections."""
    name = "dledger_certificate_expiry_timestamp_seconds"
    samples.gauge(name, "When the certificate or its issuer expires.", at_s, used_for=used_for)


class LoadedFile(Protocol):
    """A certificate or a key file."""

    @property
    def problem(self) -> str: ...


def collect_rejected_files(samples: Samples, *files: LoadedFile | None) -> None:
    """Count the files that have a problem, among a server's certificates and its key file."""
    help_text = "The number of certificates and key files that the server cannot use."
    count = sum(1 for file in files if file is not None and file.problem)
    samples.gauge("dledger_files_rejected", help_text, count)
