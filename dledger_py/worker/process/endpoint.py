"""Serves /metrics, /livez and /readyz for all processes of a worker program.

Invariants:
- The endpoint never runs in the application's event loop, so it responds while that is blocked.
- Every series carries the number of its process. Values are never added up, because a sum would
  decrease when one process restarts, which Prometheus would mistake for a reset of the whole sum.
"""

import socket
import threading
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

import trio
from attrs import frozen
from prometheus_client import Metric, generate_latest
from prometheus_client.core import GaugeMetricFamily

from dledger_py import __version__
from dledger_py.monitoring.http import HttpServer, Response
from dledger_py.runtime.addresses import join_address, resolve_local_address
from dledger_py.worker.process.options import ProgramFailed
from dledger_py.worker.process.reports import Report

PROCESS_LABEL: Final = "worker_process"


class Source(Protocol):
    """A worker process."""

    def report(self, with_metrics: bool) -> Report:
        """Return the state of the process. **Blocks**, and is called from any thread."""


def start_endpoint(address: tuple[str, int], sources: Sequence[Source]) -> str:
    """Serve HTTP in a background thread until the process exits, and return the bound address.

    **Raises** ProgramFailed if the address cannot be used.
    """
    host, port = address
    try:
        listener = open_listener(host, port)
    except OSError as error:
        reason = (error.strerror or str(error)).partition(" (while ")[0]
        raise ProgramFailed(
            f"cannot listen on {join_address(host, port)}: {reason}; "
            "choose another address with --listen"
        ) from None
    server = HttpServer(Endpoint(sources).respond)
    threading.Thread(
        target=trio.run, args=(server.run, listener), name="worker endpoint", daemon=True
    ).start()
    return join_address(host, listener.getsockname()[1])


def open_listener(host: str, port: int) -> socket.socket:
    """Open a listening socket. Unlike the servers' function, this one also works on Windows."""
    local = resolve_local_address(host)
    return socket.create_server(
        local.with_port(port), family=local.family, dualstack_ipv6=local.ip == "::"
    )


@frozen
class Endpoint:
    """Combines the reports of the worker processes into HTTP responses."""

    sources: Sequence[Source]

    async def respond(self, path: str) -> Response:
        if path not in ("/metrics", "/livez", "/readyz"):
            return 404, [b"not found; use /metrics, /livez or /readyz\n"]
        reports = await self._gather(with_metrics=path == "/metrics")
        if path == "/metrics":
            return 200, [generate_latest(_Scrape(reports))]
        reasons = [
            f"process {number}: {reason}\n".encode()
            for number, report in enumerate(reports, 1)
            for reason in (report.why_not_live if path == "/livez" else report.why_not_ready)
        ]
        return (503, reasons) if reasons else (200, [b"ok\n"])

    async def _gather(self, *, with_metrics: bool) -> list[Report]:
        reports = [Report()] * len(self.sources)

        async def fetch(index: int) -> None:
            reports[index] = await trio.to_thread.run_sync(self.sources[index].report, with_metrics)

        async with trio.open_nursery() as nursery:
            for index in range(len(self.sources)):
                nursery.start_soon(fetch, index)
        return reports


@frozen
class _Scrape:
    """A collector that yields each metric once, with the series of all processes."""

    reports: Sequence[Report]

    def collect(self) -> Iterator[Metric]:
        build = GaugeMetricFamily("dledger_build_info", "The running release.", labels=["version"])
        build.add_metric([__version__], 1)
        yield build
        merged: dict[str, Metric] = {}
        for number, report in enumerate(self.reports, 1):
            ready = GaugeMetricFamily(
                "dledger_worker_ready", "1 if the process is ready.", int(not report.why_not_ready)
            )
            for metric in (ready, *report.metrics):
                if metric.name not in merged:
                    merged[metric.name] = Metric(metric.name, metric.documentation, metric.type)
                merged[metric.name].samples += [
                    sample._replace(labels={**sample.labels, PROCESS_LABEL: str(number)})
                    for sample in metric.samples
                ]
        yield from merged.values()
