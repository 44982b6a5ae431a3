"""Example results of `make bench NAME=peers`."""

import re
from typing import Any

from bench.peers import report

Row = dict[str, Any]


def markdown(rows: list[Row]) -> str:
    """Return the report without the padding of its tables."""
    return re.sub(r" +", " ", report.report_of(rows).markdown())


def row(peer: str, number: int, *, workload: str = "1k-64", **figures: Any) -> Row:
    plain = {
        "round": number,
        "peer": peer,
        "like": {"nats": "ours-async", "rabbitmq": "ours-sync"}.get(peer, peer),
        "promise": f"what {peer} promises",
        "version": "1.2",
        "workload": workload,
        "title": f"the load {workload}",
        "load": "send",
        "per_s": 100.0,
        "p50_ms": 1.0,
        "p99_ms": 2.0,
        "p999_ms": 3.0,
        "server_us": 50.0,
        "client_us": 1.0,
        "rss_mb": 30.0,
        "foreign_cpu": 0.01,
    }
    return plain | figures


# The machine is half as fast in the second round, and another program disturbs rabbitmq in the
# third.
ROWS = [
    row("ours-sync", 1, per_s=400.0),
    row("rabbitmq", 1, per_s=200.0),
    row("ours-sync", 2, per_s=200.0),
    row("rabbitmq", 2, per_s=100.0),
    row("ours-sync", 3, per_s=400.0),
    row("rabbitmq", 3, per_s=20.0),
]
