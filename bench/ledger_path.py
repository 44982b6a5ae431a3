"""`python -m bench.ledger_path`: measure the ledger alone, in three processes on loopback.

    python -m bench.ledger_path --seconds 3
    python -m bench.ledger_path --seconds 3 --tls     # members with certificates

It prints one JSON line per load, with the rate, the latency and each process's CPU time per commit.
The load is a closed loop inside the leader's process, so the leader's time includes it. With
`--profile FILE`, the leader's last load runs under cProfile.
"""

from __future__ import annotations

import argparse
import cProfile
import gc
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from time import perf_counter

import structlog
import trio

from dledger_py.cluster.ports import PortReservations
from dledger_py.ledger import Applied, Committed, Ledger, LedgerConfig, LedgerError, open_ledger

LOADS: tuple[tuple[int, int], ...] = (
    (64 << 10, 1),
    (64 << 10, 8),
    (1 << 10, 1),
    (1 << 10, 8),
    (1 << 10, 64),
)
"""Pairs of payload size and proposals in flight. They model the batches of a busy broker and single
messages.
"""


class CountingMachine:
    """A minimal state machine that only counts entries."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, committed: Committed) -> Applied:
        self.count += 1
        return Applied(reply=self.count)


class Loop:
    """Keeps a number of proposals in flight and records their latencies."""

    def __init__(self, ledger: Ledger, payload: bytes) -> None:
        self._ledger = ledger
        self._payload = payload
        self._running = True
        self.latencies_s: list[float] = []
        self.refused: list[LedgerError] = []

    def propose(self) -> None:
        began = perf_counter()

        def complete(result: object) -> None:
            if isinstance(result, LedgerError):
                self.refused.append(result)
                return
            self.latencies_s.append(perf_counter() - began)
            if self._running:
                self.propose()

        self._ledger.propose(self._payload, complete)

    async def run(self, in_flight: int, seconds: float) -> None:
        for _ in range(in_flight):
            self.propose()
        await trio.sleep(seconds)
        self._running = False


async def member(
    name: str, peers: dict[str, str], folder: str, flush: str, profile: str, *, tls: bool
) -> None:
    config = LedgerConfig(
        node=name,
        peers=peers,
        data_dir=f"{folder}/{name}",
        flush="async" if flush == "async" else "sync",
        election_timeout_ms=2000,
        tls_certificate=f"{folder}/{name}.certificate" if tls else "",
        tls_key=f"{folder}/{name}.key" if tls else "",
        tls_ca=f"{folder}/{name}.ca" if tls else "",
    )
    ready = trio.Event()
    async with open_ledger(config, CountingMachine()) as ledger:
        ledger.on_role_change(lambda view: ready.set() if view.ready else None)
        gc.freeze()
        await ready.wait()
        await trio.sleep(0.5)  # Let the followers discover the leader.
        print(json.dumps({"leader": name}), flush=True)
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            size, in_flight, seconds, last = json.loads(line)
            loop = Loop(ledger, os.urandom(size))
            with profiled(profile if last else ""):
                began = perf_counter()
                await loop.run(in_flight, seconds)
                took_s = perf_counter() - began
            print(json.dumps(summary(loop, took_s)), flush=True)


@contextmanager
def profiled(file: str) -> Iterator[None]:
    if not file:
        yield
        return
    profile = cProfile.Profile()
    profile.enable()
    try:
        yield
    finally:
        profile.disable()
        profile.dump_stats(file)


def summary(loop: Loop, took_s: float) -> dict[str, float]:
    latencies = sorted(loop.latencies_s) or [0.0]
    return {
        "commits": len(loop.latencies_s),
        "commits_per_s": round(len(loop.latencies_s) / took_s),
        "p50_ms": round(latencies[len(latencies) // 2] * 1000, 3),
        "p99_ms": round(latencies[len(latencies) * 99 // 100] * 1000, 3),
        "refused": len(loop.refused),
    }


def cpu_s(pid: int) -> float:
    with open(f"/proc/{pid}/stat") as file:
        fields = file.read().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--flush", choices=("sync", "async"), default="sync")
    parser.add_argument(
        "--profile", default="", help="profile the leader's last load into this file"
    )
    parser.add_argument(
        "--load", action="append", help="payload bytes x proposals in flight, such as 1024x8"
    )
    parser.add_argument("--folder", default=None)
    parser.add_argument("--tls", action="store_true", help="use TLS between members")
    parser.add_argument("--member", help=argparse.SUPPRESS)
    parser.add_argument("--peers", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.member:
        structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
        peers = json.loads(options.peers)
        run = partial(member, tls=options.tls)
        trio.run(run, options.member, peers, options.folder, options.flush, options.profile)
        return
    loads = LOADS
    if options.load:
        loads = tuple((int(a), int(b)) for a, b in (load.split("x") for load in options.load))
    ports = PortReservations()
    peers = {f"n{number}": f"127.0.0.1:{ports.take_any()}" for number in range(3)}
    with closing(ports), tempfile.TemporaryDirectory(dir=options.folder) as folder:
        compare(folder, peers, loads, options)


def compare(
    folder: str,
    peers: dict[str, str],
    loads: tuple[tuple[int, int], ...],
    options: argparse.Namespace,
) -> None:
    common = ["--peers", json.dumps(peers), "--folder", folder, "--flush", options.flush]
    common += ["--profile", options.profile]
    if options.tls:
        common.append("--tls")
        certify(folder, peers)
    members = {
        name: subprocess.Popen(
            [sys.executable, "-m", "bench.ledger_path", "--member", name, *common],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=open(f"{folder}/{name}.txt", "w"),  # noqa: SIM115 - owned by the child
            text=True,
        )
        for name in peers
    }
    try:
        leader = wait_leader(members)
        for number, (size, in_flight) in enumerate(loads):
            before = {name: cpu_s(process.pid) for name, process in members.items()}
            load = (size, in_flight, options.seconds, number == len(loads) - 1)
            assert leader.stdin is not None
            assert leader.stdout is not None
            leader.stdin.write(json.dumps(load) + "\n")
            leader.stdin.flush()
            result = json.loads(leader.stdout.readline())
            for name, process in members.items():
                role = "leader" if process is leader else f"follower_{name}"
                used_s = cpu_s(process.pid) - before[name]
                result[f"{role}_cpu_us"] = round(used_s * 1e6 / max(result["commits"], 1))
            line = {
                "payload_bytes": size,
                "in_flight": in_flight,
                "flush": options.flush,
                "tls": options.tls,
                **result,
            }
            print(json.dumps(line), flush=True)
    finally:
        for process in members.values():
            process.send_signal(signal.SIGKILL)
            process.wait()


def certify(folder: str, names: Iterable[str]) -> None:
    """Issue a certificate for each member from a CA that is created for this run."""
    import trustme  # This is a test dependency, which only --tls needs.

    ca = trustme.CA()
    for name in names:
        issued = ca.issue_cert(name)
        issued.cert_chain_pems[0].write_to_path(f"{folder}/{name}.certificate")
        issued.private_key_pem.write_to_path(f"{folder}/{name}.key")
        ca.cert_pem.write_to_path(f"{folder}/{name}.ca")


def wait_leader(members: dict[str, subprocess.Popen[str]]) -> subprocess.Popen[str]:
    """Wait for the leader, which is the only member that prints a line, and return it."""
    outputs = {process.stdout: process for process in members.values() if process.stdout}
    ready, _, _ = select.select(list(outputs), [], [], 20.0)
    assert ready, "no leader within 20 s"
    ready[0].readline()
    return outputs[ready[0]]


if __name__ == "__main__":
    main()
