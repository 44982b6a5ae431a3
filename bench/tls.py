"""Measure the broker's TLS overhead and the impact of handshakes on sends.

The benchmark runs one broker on the loopback interface, with permissive TLS.
It reports the medians of the rounds:

- The broker's CPU time per send with and without TLS. For comparison, the table also shows how long
  the `ssl` module alone takes to decrypt the same requests and encrypt the same responses in
  memory.
- The latency of sends over TLS during a connection storm, in which another process opens
  connections as fast as it can.
"""

import argparse
import multiprocessing
import secrets
import socket
import ssl
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Any, Final

import trio
import trustme
from attrs import frozen

from bench.cluster import open_bench
from bench.measure import cpu_seconds, medians, percentile
from bench.runner import Benchmark, Run, positive
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import Framer, encode_request

HOST: Final = "127.0.0.1"
LOADS: Final = ((1, 1, 3_000), (1, 64, 1_000), (64, 8, 250))
"""The loads, each given as (body size in KiB, sends per write, writes per round)."""

HANDSHAKES: Final = 300
STORM_THREADS: Final = 64
FIELDS: Final = {"a": "bench", "b": "Tls", "c": "TBW102", "d": "4"}
FIELDS.update(dict.fromkeys("efghj", "0"), k="false", m="false")


@frozen(kw_only=True)
class Target:
    """The broker, and the directory that contains its certificate."""

    port: int
    pid: int
    folder: Path

    def client_context(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.folder / "ca")
        # The default curve, and therefore its cost, differs between machines.
        context.set_ecdh_curve("prime256v1")
        return context

    def connect(self, context: ssl.SSLContext | None) -> socket.socket:
        sock = socket.create_connection((HOST, self.port), timeout=30)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return context.wrap_socket(sock, server_hostname=HOST) if context else sock


async def measure(run: Run) -> None:
    folder, options, ca = run.scratch, run.options, trustme.CA()
    certificate = ca.issue_cert(HOST, key_type=trustme.KeyType["RSA" if options.rsa else "ECDSA"])
    files = {
        "ca": ca.cert_pem,
        "certificate": certificate.cert_chain_pems[0],
        "key": certificate.private_key_pem,
    }
    for name, content in files.items():
        (folder / name).touch(0o600)
        content.write_to_path(folder / name)
    settings = {"tls.mode": "permissive"} | {f"tls.{name}": str(folder / name) for name in files}
    async with open_bench(run, nodes=1, settings=settings) as bench:
        port = int((await bench.leader()).rpartition(":")[2])
        target = Target(port=port, pid=await bench.leader_pid(), folder=folder)
        await trio.to_thread.run_sync(_measure_costs, run, target)
        await trio.to_thread.run_sync(_measure_storms, run, target)


def _encode_sends(size_kib: int, count: int) -> bytes:
    """Encode `count` sends. Like a real client, give each message a unique id."""
    ids = (secrets.token_hex(16).upper() for _ in range(count))
    headers = ({**FIELDS, "i": f"UNIQ_KEY\x01{unique_id}\x02WAIT\x01true\x02"} for unique_id in ids)
    body = bytes(size_kib << 10)
    return b"".join(
        encode_request(RequestCode.SEND_MESSAGE_V2, 1, header, body) for header in headers
    )


def _call(sock: socket.socket, requests: bytes, count: int) -> int:
    """Send the requests, wait for the responses, and return their total size."""
    # Cork the socket. Otherwise, `ssl` would write each record separately, and the broker would
    # receive smaller batches.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
    sock.sendall(requests)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
    framer, size = Framer(), 0
    while count:
        content = sock.recv(1 << 16)
        assert content, "the broker closed the connection"
        size += len(content)
        for response in framer.feed(content):
            assert response.code == 0, response.remark
            count -= 1
    return size


def _measure_costs(run: Run, target: Target) -> None:
    table = run.report.table(
        "CPU time", "Load | Plain (µs) | TLS (µs) | Difference (µs) | `ssl` alone (µs)"
    )
    for size_kib, count, full_writes in LOADS:
        writes = run.scaled(full_writes)
        requests = _encode_sends(size_kib, count)
        rows = []
        for _ in range(run.rounds):
            row = []
            for context in (None, target.client_context()):
                with target.connect(context) as sock:
                    responses = bytes(_call(sock, _encode_sends(size_kib, count), count))
                    start_s = cpu_seconds(target.pid)
                    for _ in range(writes):
                        _call(sock, _encode_sends(size_kib, count), count)
                    row.append(cpu_seconds(target.pid) - start_s)
            rows.append([*row, _ssl_only_seconds(target, requests, responses, writes)])
        plain, tls, ssl_only = (seconds * 1e6 / writes / count for seconds in medians(rows))
        table.add(f"{size_kib} KiB, {count} in flight", plain, tls, tls - plain, ssl_only)
    handshakes = run.scaled(HANDSHAKES, minimum=10)
    start_s = cpu_seconds(target.pid)
    context = target.client_context()
    for _ in range(handshakes):
        target.connect(context).close()
    tls = (cpu_seconds(target.pid) - start_s) / handshakes
    ssl_only = median(_handshake(target)[0] for _ in range(handshakes // 10))
    table.add("a new connection", None, tls * 1e6, None, ssl_only * 1e6)


def _handshake(target: Target) -> tuple[float, ssl.SSLObject, Any, ssl.MemoryBIO, ssl.MemoryBIO]:
    """Perform a TLS handshake in memory.

    Return the server's CPU seconds, the client, the server, and the two buffers between them.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(target.folder / "certificate", target.folder / "key")
    context.num_tickets = 0
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = target.client_context().wrap_bio(to_client, to_server, server_hostname=HOST)
    # The type stubs do not declare the form of `read` that takes a buffer.
    server: Any = context.wrap_bio(to_server, to_client, server_side=True)
    elapsed_s = dict.fromkeys((client, server), 0.0)
    for side in (client, server, client, server):
        start_s = time.thread_time()
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
        elapsed_s[side] += time.thread_time() - start_s
    return elapsed_s[server], client, server, to_server, to_client


def _ssl_only_seconds(target: Target, requests: bytes, responses: bytes, writes: int) -> float:
    _, client, server, to_server, to_client = _handshake(target)
    buffer, elapsed_s = bytearray(1 << 16), []
    for _ in range(writes):
        client.write(requests)
        ciphertext = to_server.read()
        start_s = time.perf_counter()
        to_server.write(ciphertext)
        while to_server.pending:
            server.read(len(buffer), buffer)
        server.write(responses)
        to_client.read()
        elapsed_s.append(time.perf_counter() - start_s)
    return median(elapsed_s) * writes


def _measure_storms(run: Run, target: Target) -> None:
    seconds = run.options.seconds * run.scale
    table = run.report.table(
        "Latency of sends",
        "Background load | Rate (connections/s) | p50 (ms) | p99 (ms) | Longest (ms)",
    )
    storms = (
        ("nothing", 0, False, 1),
        ("new plain connections", STORM_THREADS, False, 1),
        ("TLS handshakes", STORM_THREADS, True, 1),
        ("nothing, 256 in flight", 0, False, 256),
        ("TLS handshakes, 256 in flight", STORM_THREADS, True, 256),
    )
    with (
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor,
        target.connect(target.client_context()) as sock,
    ):
        executor.submit(_storm, target, 0, False, 0).result()  # Wait for the worker's imports.
        for name, threads, tls, count in storms:
            rows = []
            for _ in range(run.rounds):
                storm = executor.submit(_storm, target, threads, tls, seconds)
                until_s, latencies_ms = time.perf_counter() + seconds, []
                while time.perf_counter() < until_s:
                    requests, start_s = _encode_sends(1, count), time.perf_counter()
                    _call(sock, requests, count)
                    latencies_ms.append((time.perf_counter() - start_s) * 1000)
                p99 = percentile(latencies_ms, 0.99)
                rows.append((storm.result(), median(latencies_ms), p99, max(latencies_ms)))
            table.add(name, *medians(rows))


def _storm(target: Target, threads: int, tls: bool, seconds: float) -> float:
    """Open connections for `seconds`, and return the number of connections per second.

    Each thread waits for the broker to close a connection before it opens the next one.
    """
    context = target.client_context() if tls else None
    start_s = time.monotonic()

    def connect_repeatedly(_: int) -> int:
        count = 0
        while time.monotonic() < start_s + seconds:
            with target.connect(context) as sock:
                sock.shutdown(socket.SHUT_WR)
                sock.recv(1024)
            count += 1
        return count

    with ThreadPoolExecutor(STORM_THREADS) as pool:
        return sum(pool.map(connect_repeatedly, range(threads))) / (time.monotonic() - start_s)


def _options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=positive, default=1.0, help="the duration of a storm")
    parser.add_argument("--rsa", action="store_true", help="use an RSA 2048 key instead of P-256")


BENCHMARK = Benchmark("tls", __doc__, measure, flush="async", rounds=5, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
