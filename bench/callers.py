"""Measure what the blocking client costs its caller: each kind of send, and starting a program.

One cluster has the default settings, and the other enforces TLS and access control. The kinds of
sends take turns with bursts of JSON messages, and the first round is discarded. The CPU time is
that of the whole process, including the client's event loop. A ratio is the median ratio to the
first row of its table in the same round. The message groups and idempotency keys never repeat.

Each program is a new interpreter, timed from its start to its exit. Its peer is `redis`.
"""

import os
import resource
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.util import find_spec
from itertools import count
from typing import Any, Final

import trio
from attrs import frozen

from bench.checkouts import alternate, median_ratio
from bench.cluster import open_bench
from bench.errors import PeerMissing
from bench.measure import medians
from bench.runner import Benchmark, Run
from bench.security import secure_settings
from bench.signing import add_publisher
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.client.sync import Client, connect

TOPIC: Final = "Callers"
PRIORITY_TOPIC: Final = "Priorities"

SEND_RATIO_MAX: Final = 1.3
IMPORT_RATIO_MAX: Final = 1.0

RUNS_PER_ROUND: Final = 3
"""How often a program runs in a round, which counts its fastest run."""

_numbers: Final = count()


@frozen
class Sends:
    """A kind of send. `options` returns its arguments, given a text that never repeats."""

    name: str
    options: Callable[[str], Mapping[str, Any]] = lambda _text: {}
    is_secure: bool = False
    has_goal: bool = False
    body_bytes: int = 100
    threads: int = 1
    messages: int = 600
    """The number of messages per burst."""


SENDS: Final = {
    "options": (
        Sends("plain"),
        Sends("secure", is_secure=True, has_goal=True),
        Sends("group", lambda text: {"group": text}, has_goal=True),
        Sends("secure, group", lambda text: {"group": text}, is_secure=True),
        Sends("tag", lambda _text: {"tag": "paid"}, has_goal=True),
        Sends("keys", lambda text: {"keys": [text]}, has_goal=True),
        Sends("properties", lambda text: {"properties": {"order": text}}, has_goal=True),
        Sends("delay", lambda _text: {"delay": 3600}, has_goal=True),
        Sends("idempotency key", lambda text: {"idempotency_key": text}, has_goal=True),
        Sends("priority", lambda _text: {"topic": PRIORITY_TOPIC, "priority": 1}, has_goal=True),
    ),
    "bodies": (
        Sends("100 B"),
        Sends("100 kB", body_bytes=100_000, messages=150),
        Sends("100 kB, secure", body_bytes=100_000, messages=150, is_secure=True),
        Sends("2 MB", body_bytes=2_000_000, messages=10),
        Sends("2 MB, secure", body_bytes=2_000_000, messages=10, is_secure=True),
    ),
    "threads": (
        Sends("1 thread"),
        Sends("8 threads", threads=8, messages=1600),
        Sends("8 threads, secure", threads=8, messages=1600, is_secure=True),
        Sends("32 threads", threads=32, messages=1600),
        Sends("32 threads, secure", threads=32, messages=1600, is_secure=True),
    ),
}

IMPORT: Final = "import dledger_py.client.sync"
PROGRAMS: Final = {
    "import redis": "import redis",
    IMPORT: IMPORT,
    "import, connect and send": (
        "import sys, dledger_py.client.sync as sync\n"
        f"with sync.connect(sys.argv[1]) as mq: mq.send({TOPIC!r}, b'x')"
    ),
    "import dledger_py.worker": "import dledger_py.worker",
    "import dledger_py.tasks": "import dledger_py.tasks",
    "no import": "",
}


async def measure(run: Run) -> None:
    if set(run.loads) & set(SENDS):
        await _measure_sends(run)
    if "programs" in run.loads:
        if find_spec("redis") is None:
            raise PeerMissing("redis is not installed: pip install '.[bench-worker]'")
        async with open_bench(run) as bench:
            await bench.create_topic(TOPIC, queues=4)
            await trio.to_thread.run_sync(_compare_programs, run, bench.cluster.namesrv_address)


async def _measure_sends(run: Run) -> None:
    keys = ClusterKeys.create(run.scratch / "cluster.key")
    async with (
        open_bench(run) as plain,
        open_bench(run, settings=secure_settings(run.scratch)) as secure,
    ):
        await plain.create_topic(TOPIC, queues=4)
        context = ssl.create_default_context(cafile=run.scratch / "ca")
        user = await add_publisher(await secure.leader(), keys, TOPIC, context)

        def compare() -> None:
            with (
                connect(plain.cluster.namesrv_address) as plain_client,
                connect(
                    secure.cluster.namesrv_address,
                    access_key=user.access_key,
                    secret_key=user.secret_key,
                    tls=context,
                ) as secure_client,
            ):
                plain_client.create_topic(PRIORITY_TOPIC, message_type="PRIORITY")
                for load in run.loads:
                    if load in SENDS:
                        _compare_sends(run, load, (plain_client, secure_client))

        await trio.to_thread.run_sync(compare)


def _compare_sends(run: Run, load: str, clients: Sequence[Client]) -> None:
    table = run.report.table(f"Sends: {load}", "Send | CPU time (µs) | Ratio | Rate (messages/s)")
    results = alternate(SENDS[load], run.rounds, partial(_burst, run, clients))
    for sends, rounds in zip(SENDS[load], results, strict=True):
        (cpu_us, rate), ratio = medians(rounds), median_ratio(rounds, results[0])
        table.add(sends.name, cpu_us, ratio, rate)
        table.show_progress()
        if sends.has_goal:
            _add_goal(run, f"CPU time of a send: {sends.name} / plain", ratio, SEND_RATIO_MAX)


def _burst(run: Run, clients: Sequence[Client], sends: Sends) -> tuple[float, float]:
    """Return the CPU time per message in µs, and the rate."""
    client, value = clients[sends.is_secure], {"text": os.urandom(sends.body_bytes // 2).hex()}
    per_thread = run.scaled(sends.messages / sends.threads)

    def arguments() -> Mapping[str, Any]:
        return {"topic": TOPIC, "json": value, **sends.options(f"order-{next(_numbers)}")}

    def send_all(calls: Sequence[Mapping[str, Any]]) -> None:
        for call in calls:
            client.send(**call)

    shares = [[arguments() for _ in range(per_thread)] for _ in range(sends.threads)]
    cpu_s, clock_s = time.process_time(), time.perf_counter()
    with ThreadPoolExecutor(sends.threads) as threads:
        list(threads.map(send_all, shares))
    sent = per_thread * sends.threads
    return (time.process_time() - cpu_s) * 1e6 / sent, sent / (time.perf_counter() - clock_s)


def _compare_programs(run: Run, address: str) -> None:
    table = run.report.table("Programs", "Program | Duration (ms) | Ratio | CPU time (ms)")
    results = alternate(
        list(PROGRAMS.values()),
        run.rounds,
        lambda code: min(_run_program(code, address) for _ in range(run.scaled(RUNS_PER_ROUND))),
    )
    for name, rounds in zip(PROGRAMS, results, strict=True):
        (duration_ms, cpu_ms), ratio = medians(rounds), median_ratio(rounds, results[0])
        table.add(name, duration_ms, ratio, cpu_ms)
        if name == IMPORT:
            _add_goal(run, "Importing the blocking client / redis", ratio, IMPORT_RATIO_MAX)


def _run_program(code: str, address: str) -> tuple[float, float]:
    """Return the duration and the CPU time of a program, in milliseconds."""
    # An installed package has its bytecode, so the first round must be able to write ours.
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    cpu_s, clock_s = _children_cpu_s(), time.perf_counter()
    command = [sys.executable, "-c", code, address]
    subprocess.run(command, check=True, capture_output=True, env=environment)
    return (time.perf_counter() - clock_s) * 1e3, (_children_cpu_s() - cpu_s) * 1e3


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _add_goal(run: Run, name: str, ratio: float, ratio_max: float) -> None:
    run.report.goal(name, f"{ratio:.2f}", goal=f"at most {ratio_max:g}", is_met=ratio <= ratio_max)


BENCHMARK = Benchmark(
    "callers", __doc__, measure, flush="sync", rounds=5, loads=(*SENDS, "programs")
)

if __name__ == "__main__":
    BENCHMARK.main()
