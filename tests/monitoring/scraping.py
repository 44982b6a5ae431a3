"""Scrapes a metrics endpoint the way Prometheus does."""

import trio
from attrs import frozen
from prometheus_client.parser import text_string_to_metric_families

from dledger_py.monitoring.endpoint import Endpoint

PATIENCE_S = 60


@frozen
class Scraped:
    text: str

    def values(self, name: str, **labels: str) -> list[float]:
        """Return the values of the series that have these labels."""
        lines = "\n".join(line for line in self.text.splitlines() if line.startswith(name))
        return [
            sample.value
            for family in text_string_to_metric_families(lines)
            for sample in family.samples
            if sample.name == name and labels.items() <= sample.labels.items()
        ]


async def scrape(*sources) -> Scraped:
    _status, pieces = await Endpoint(sources).respond("/metrics")
    return Scraped(b"".join(pieces).decode())


async def exchange(port: int, request: bytes) -> tuple[int, str]:
    """Send the request, and return the status and body of the response."""
    with trio.fail_after(PATIENCE_S):
        async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
            await stream.send_all(request)
            head, _, body = b"".join([chunk async for chunk in stream]).partition(b"\r\n\r\n")
    return int(head.split()[1]), body.decode()


async def get(port: int, path: str) -> tuple[int, str]:
    return await exchange(port, f"GET {path} HTTP/1.0\r\n\r\n".encode())
