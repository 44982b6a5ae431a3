"""Count the Python calls and bytecodes that one lone request costs the members.

One client sends one request at a time to the leader of three members, with bodies of 1 KiB. After a
warm-up, `sys.settrace` counts everything that runs in each member's main thread. Other threads, C
code and system calls are not counted. A pop or a receive includes its acknowledgement.

Periodic work is included, and grows with the duration. The load `idle` shows how much of it one
second adds. On a quiet machine, the counts repeat within about 2%. On a busy one, use several short
rounds, of which the fastest is reported. The counts also depend on the version of Python.
"""

import argparse
import json
import os
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from bench.checkouts import Side, checkouts, run_cluster
from bench.cluster import create_topic, wait_feature_level
from bench.errors import LoadFailed
from bench.grpc_load import Channel
from bench.load import BrokerConnection, numbered_send, send_all
from bench.pop_load import pop_and_ack_one
from bench.report import Report, print_progress
from bench.runner import Benchmark, Run
from dledger_py.admin import Admin, groups
from dledger_py.client.sync import connect

SENDS: Final = 400
REQUESTS: Final = 100  # The other loads take several times as long per request.
BODY: Final = b"x" * 1024
TRACER: Final = Path(__file__).resolve().parent / "tracer"
TRACER_TIMEOUT_S: Final = 30.0
PACKAGE_SHARE_MIN: Final = 0.01

Request = Callable[[], object]


class Count(NamedTuple):
    """What one function executed."""

    file: str
    function: str
    calls: float
    bytecodes: float

    @property
    def package(self) -> str:
        _, found, path = self.file.rpartition("/dledger_py/")
        if found:
            return path.rpartition("/")[0] or "dledger_py"
        return "trio" if "/trio/" in self.file or "/outcome/" in self.file else "other"


@contextmanager
def _send(side: Side, _total: int) -> Iterator[Request]:
    with connect(side.namesrv) as client:
        yield partial(client.send, "Lone", BODY)


@contextmanager
def _pop(side: Side, total: int) -> Iterator[Request]:
    trio.run(_create_topic_and_group, side, "pop", "NORMAL")
    send_all(
        side.leader, [numbered_send("pop", body=BODY, queue_id=n) for n in range(4)], total, 64
    )
    with BrokerConnection(side.leader) as connection:
        yield partial(pop_and_ack_one, connection, topic="pop", group="pop")


@contextmanager
def _grpc_send(side: Side, _total: int) -> Iterator[Request]:
    trio.run(_create_topic_and_group, side, "grpc-send", "NORMAL")
    channel = Channel(side.grpc_port, None)
    with channel.socket:
        yield partial(channel.send_one, "grpc-send")


@contextmanager
def _grpc_receive(side: Side, total: int, *, topic_type: str) -> Iterator[Request]:
    name = f"grpc-{topic_type}"
    trio.run(_create_topic_and_group, side, name, topic_type)
    channel = Channel(side.grpc_port, None)
    with channel.socket:
        channel.subscribe(name, name)
        for n in range(total):
            channel.send_one(name, message_group=f"key-{n % 8}" if topic_type == "FIFO" else "")
        yield partial(channel.receive_and_ack_one, name, name)


@contextmanager
def _idle(_side: Side, _total: int) -> Iterator[Request]:
    yield partial(time.sleep, 1)


LOADS: Final[Mapping[str, Callable[[Side, int], AbstractContextManager[Request]]]] = {
    "send": _send,
    "pop": _pop,
    "grpc-send": _grpc_send,
    "grpc-receive": partial(_grpc_receive, topic_type="NORMAL"),
    "grpc-fifo": partial(_grpc_receive, topic_type="FIFO"),
    "idle": _idle,
}
"""Each load prepares for a number of requests, and yields a function that makes one request."""


async def _create_topic_and_group(side: Side, name: str, topic_type: str) -> None:
    admin = Admin(side.namesrv)
    await create_topic(admin, side.leader, name, 4, f"+message.type={topic_type}")
    settings = {"consume_message_orderly": topic_type == "FIFO"}
    await groups.update(admin, name, settings, broker_address=side.leader)


def measure(run: Run) -> None:
    env = {"PYTHONPATH": str(TRACER), "BENCH_COUNTS": str(run.scratch)}
    for flush in run.policies:
        results: dict[str, dict[str, tuple[float, list[list[Count]]]]] = {}
        for checkout in checkouts(run):
            print_progress(f"counting in {checkout} with {flush} flush")
            with run_cluster(checkout, flush, run.new_directory(), env=env) as side:
                trio.run(wait_feature_level, Admin(side.namesrv), side.leader)
                for load in run.loads:
                    results.setdefault(load, {})[checkout] = _count(run, side, load)
        for load, by_checkout in results.items():
            add_results(run.report, f"{load}, {flush}", by_checkout, run.options.top)


def _count(run: Run, side: Side, load: str) -> tuple[float, list[list[Count]]]:
    """Return the duration of the fastest round, and each member's counts per request in it."""
    full_size = SENDS if load == "send" else REQUESTS
    warm_up, requests = (0, 1) if load == "idle" else (full_size, run.scaled(full_size))
    rounds = []
    with LOADS[load](side, warm_up + requests * run.rounds) as request:
        for _ in range(warm_up):
            request()
        for _ in range(run.rounds):
            _toggle_tracers(side, run.scratch)
            start_s = time.monotonic()
            for _ in range(requests):
                request()
            rounds.append((time.monotonic() - start_s, _toggle_tracers(side, run.scratch)))
    seconds, members = min(rounds)
    return seconds, [
        [Count(c.file, c.function, c.calls / requests, c.bytecodes / requests) for c in counts]
        for counts in members
    ]


def _toggle_tracers(side: Side, directory: Path) -> list[list[Count]]:
    """Start or stop counting, and return what each member has counted."""
    files = [directory / f"{pid}.json" for pid in side.pids]
    for pid, file in zip(side.pids, files, strict=True):
        file.unlink(missing_ok=True)
        os.kill(pid, signal.SIGURG)
    deadline_s = time.monotonic() + TRACER_TIMEOUT_S
    while not all(file.exists() for file in files):
        if time.monotonic() > deadline_s:
            raise LoadFailed(f"a member of {side.name} did not respond to the tracer's signal")
        time.sleep(0.005)
    return [[Count(*row) for row in json.loads(file.read_text())] for file in files]


def add_results(
    report: Report,
    load: str,
    by_checkout: Mapping[str, tuple[float, Sequence[Sequence[Count]]]],
    top: int,
) -> None:
    """Add one load to the report. The baseline and the leader come first."""
    totals = report.table(
        "Cost of one request",
        "Load | Checkout | Calls | Bytecodes | Ratio | Calls by member | Bytecodes by member"
        " | Duration (s)",
        note="The leader is listed first. The ratio compares bytecodes with the first checkout.",
    )
    baseline = 0.0
    for checkout, (seconds, members) in by_checkout.items():
        member_calls = [sum(count.calls for count in counts) for counts in members]
        member_bytecodes = [sum(count.bytecodes for count in counts) for counts in members]
        total = sum(member_bytecodes)
        baseline = baseline or total
        figures = sum(member_calls), total, total / baseline, member_calls, member_bytecodes
        totals.add(load, checkout, *figures, seconds)
        _add_packages(report, f"Bytecodes by package: {load}", checkout, members)
        for role, counts in zip(("leader", "follower"), members, strict=False):
            title = f"Top functions of the {role}: {load}, in {checkout}"
            for count in sorted(counts, key=lambda count: -count.bytecodes)[:top]:
                table = report.table(title, "File | Function | Calls | Bytecodes")
                file = f"{count.package}/{Path(count.file).name}"
                table.add(file, f"`{count.function}`", count.calls, count.bytecodes)


def _add_packages(
    report: Report, title: str, checkout: str, members: Sequence[Sequence[Count]]
) -> None:
    table = report.table(title, "Checkout | Package | Bytecodes | Share (%) | Share by member (%)")
    by_member: list[dict[str, float]] = [defaultdict(float) for _ in members]
    overall: dict[str, float] = defaultdict(float)
    for packages, counts in zip(by_member, members, strict=True):
        for count in counts:
            packages[count.package] += count.bytecodes
            overall[count.package] += count.bytecodes
    for package, bytecodes in sorted(overall.items(), key=lambda item: -item[1]):
        if (fraction := bytecodes / sum(overall.values())) >= PACKAGE_SHARE_MIN:
            shares = [packages[package] / sum(packages.values()) for packages in by_member]
            table.add(checkout, package, bytecodes, fraction, shares)


def _options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--top", type=int, default=0, help="list this many functions per role")


BENCHMARK = Benchmark(
    "calls",
    __doc__,
    measure,
    flush="both",
    rounds=1,
    loads=LOADS,
    can_compare=True,
    options=_options,
)

if __name__ == "__main__":
    BENCHMARK.main()
