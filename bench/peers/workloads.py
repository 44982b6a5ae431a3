"""The table of workloads, and the load generator's arguments for each.

Send workloads have no fixed message count, because the systems handle anywhere from 1,500 to
300,000 messages in a few seconds. `rounds` determines each system's count with a short trial run,
called the probe, and then uses that count for all rounds.
"""

import subprocess
from functools import cache
from pathlib import Path
from typing import Final, Literal

from attrs import frozen

from bench.peers.peer import require_tool

GENERATOR: Final = Path(__file__).resolve().parents[1] / "generator"

Kind = Literal["send", "drain", "e2e", "gap"]


@frozen(kw_only=True)
class Workload:
    """The parameters of one workload."""

    name: str
    title: str
    kind: Kind = "send"
    in_flight: int = 1
    connections: int = 1
    body_bytes: int = 1024
    batch: int = 1
    topics: int = 1
    groups: int = 1
    rate: int = 0
    """The number of messages per second, for workloads with a fixed rate."""
    probe: int = 0
    """The number of messages in the trial run that determines the message count."""
    count: int = 0
    """The number of messages, for workloads with a fixed count."""
    seconds: float = 0.0
    """The duration, for workloads with a fixed duration."""


def _send_workloads(body_bytes: int, size: str, label: str) -> tuple[Workload, ...]:
    return tuple(
        Workload(
            name=f"{size}-{in_flight}",
            title=f"{label} messages, {in_flight} in flight",
            body_bytes=body_bytes,
            in_flight=in_flight,
            probe=300 if in_flight == 1 else 5_000,
        )
        for in_flight in (1, 64, 256)
    )


WORKLOADS: Final = (
    *_send_workloads(1024, "1k", "1 KiB"),
    *_send_workloads(128, "128b", "128-byte"),
    Workload(
        name="64-clients",
        title="1 KiB messages, 64 connections with 1 in flight each",
        connections=64,
        probe=5_000,
    ),
    Workload(
        name="batch",
        title="1 KiB messages in batches of 32, 8 batches in flight",
        in_flight=8,
        batch=32,
        probe=16_000,
    ),
    Workload(
        name="drain", title="Reading a backlog of 1 KiB messages", kind="drain", count=200_000
    ),
    Workload(
        name="e2e",
        title="End-to-end latency of 1 KiB messages at 500/s",
        kind="e2e",
        rate=500,
        seconds=10,
    ),
    Workload(
        name="fan-out",
        title="End-to-end latency of 1 KiB messages at 2,000/s, 4 consumer groups",
        kind="e2e",
        rate=2_000,
        groups=4,
        seconds=6,
    ),
    Workload(
        name="topics",
        title="1 KiB messages to many topics, 64 in flight",
        in_flight=64,
        topics=1_000,
        probe=5_000,
    ),
    Workload(
        name="leader-kill",
        title="Longest pause in writes after the leader is killed",
        kind="gap",
        in_flight=16,
        seconds=12,
    ),
)
"""The workloads in the order in which they run. The one that kills a server must be last."""

BY_NAME: Final = {workload.name: workload for workload in WORKLOADS}


def send_args(workload: Workload, *, topic: str, topics: int, count: int, warm: int) -> list[str]:
    """Return the arguments for `load send`."""
    args = ["send", "--topic", topic, "--count", str(count), "--warm", str(warm)]
    args += ["--in-flight", str(workload.in_flight), "--body-bytes", str(workload.body_bytes)]
    args += ["--connections", str(workload.connections), "--batch", str(workload.batch)]
    return [*args, "--topics", str(topics)]


def e2e_args(workload: Workload, *, topic: str, seconds: float) -> list[str]:
    """Return the arguments for `load e2e`. The first second is a warm-up."""
    args = ["e2e", "--topic", topic, "--rate", str(workload.rate), "--seconds", f"{seconds:g}"]
    args += ["--body-bytes", str(workload.body_bytes), "--groups", str(workload.groups)]
    return [*args, "--warm", str(workload.rate)]


@cache
def build_generator() -> Path:
    """Build the load generator if necessary, and return its path.

    **Raises** PeerMissing if cc or make is not installed.
    """
    require_tool("cc", install="apt install gcc")
    make = require_tool("make", install="apt install make")
    subprocess.run([make, "--quiet", "-C", str(GENERATOR)], check=True)
    return GENERATOR / "load"
