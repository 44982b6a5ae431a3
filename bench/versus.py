"""Compare the speed of this checkout with that of another.

All clusters run the whole time and receive alternating bursts of about one second, so that other
work on the machine affects them equally. An idle cluster uses a few per cent of a core, which slows
down the others, so the ratio favours a checkout that is busier when idle. The first round is
discarded. The ratio is the median ratio between the rates of adjacent bursts. The CPU time is per
message, for the leader and for the mean of the two followers.

The loads use unbatched sends over one connection unless their titles say otherwise. In the pop
loads, a new consumer group consumes the same backlog in each burst, and acknowledges each pop with
one request. The latencies are those of the pops.

With `--signed`, all clusters except the first enforce access control, and the generator
authenticates as a normal user. The generator signs its requests before the measurement starts, so
the results show the cost to brokers but not to clients.
"""

import argparse
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import trio
from attrs import evolve, frozen

from bench.checkouts import HERE, Side, alternate, median_ratio, run_cluster
from bench.cluster import generate
from bench.errors import LoadFailed, PeerMissing
from bench.measure import medians
from bench.pop_load import pop_and_ack
from bench.report import describe_commit
from bench.runner import Benchmark, Run, checkout
from bench.signing import add_publisher, enforcing_settings
from dledger_py.access.cluster_keys import ClusterKeys

TOPIC: Final = "Versus"

BurstResult = tuple[float, float, float, float, float]
"""The result of one burst.

The values are the message rate, the p50 and p99 latencies in ms, and the CPU time per message in µs
for the leader and for a follower.
"""


@frozen(kw_only=True)
class Kind:
    """The parameters of a burst of sends."""

    title: str
    words: Sequence[object]
    """The arguments for `load send`."""
    count: int
    body_bytes: int = 1_024


KINDS: Final = (
    Kind(title="1,024 B, 64 in flight", words=("--in-flight", 64), count=30_000),
    Kind(title="128 B, 64 in flight", words=("--in-flight", 64), count=30_000, body_bytes=128),
    Kind(title="1,024 B, 1 in flight", words=("--in-flight", 1), count=1_500),
    Kind(title="64 connections", words=("--connections", 64, "--in-flight", 1), count=20_000),
    Kind(title="batches of 32", words=("--in-flight", 8, "--batch", 32), count=60_000),
)


@frozen(kw_only=True)
class PopKind:
    """The parameters of a burst of pops and acknowledgements."""

    title: str
    batch: int
    ordered: bool
    count: int


POP_KINDS: Final = (
    PopKind(title="pops of 32", batch=32, ordered=False, count=25_000),
    PopKind(title="ordered pops of 32", batch=32, ordered=True, count=25_000),
    PopKind(title="pops of 1", batch=1, ordered=False, count=1_500),
    PopKind(title="ordered pops of 1", batch=1, ordered=True, count=1_500),
)

BACKLOG: Final = Kind(title="the backlog of the pop loads", words=("--queues", 8), count=50_000)
"""The backlog is twice the size of a burst, so that no queue runs out of messages."""


def burst(run: Run, side: Side, kind: Kind | PopKind) -> BurstResult:
    """Run one burst. Raise CalledProcessError or LoadFailed if it fails."""
    count = run.scaled(kind.count, minimum=kind.count // 50)
    before = side.cpu_seconds()
    if isinstance(kind, PopKind):
        row = pop_and_ack(side.leader, TOPIC, count=count, batch=kind.batch, ordered=kind.ordered)
        count = int(row["count"])
    else:
        send = partial(generate, side.leader, "send", TOPIC, credentials=side.credentials)
        row = trio.run(send, "--count", count, "--body-bytes", kind.body_bytes, *kind.words)
    leader, follower = (
        (after - earlier) * 1e6 / count
        for after, earlier in zip(side.cpu_seconds(), before, strict=True)
    )
    return row["per_s"], row["p50_ms"], row["p99_ms"], leader, follower


@contextmanager
def run_signed_cluster(spec: str, flush: str, directory: Path) -> Iterator[Side]:
    """Run a cluster like `run_cluster`, but with access control enforced."""
    key_file = directory.with_suffix(".key")
    keys = ClusterKeys.create(key_file)
    settings = (f"--set={setting}" for setting in enforcing_settings(key_file))
    with run_cluster(spec, flush, directory, *settings) as side:
        credentials = trio.run(add_publisher, side.leader, keys, TOPIC)
        yield evolve(side, name=f"{spec} (signed)", credentials=credentials)


def compare(
    run: Run, specs: Sequence[str], kinds: Sequence[Kind | PopKind], *, is_signed: bool = False
) -> None:
    """Run each kind of burst on the clusters of these checkouts. The first is the baseline."""
    table = run.report.table(
        "Comparison of the checkouts",
        "Load | Checkout | Rate (messages/s) | Ratio | p50 (ms) | p99 (ms) | Leader CPU (µs)"
        " | Follower CPU (µs)",
    )
    memory = run.report.table(
        "Resident memory of each member, starting with the leader",
        "Checkout | Idle (MB) | At the end (MB)",
    )
    with ExitStack() as stack:
        sides: list[Side] = []
        for spec in specs:
            start = run_signed_cluster if is_signed and sides else run_cluster
            sides.append(stack.enter_context(start(spec, run.flush, run.new_directory())))
        idle_mb = [side.memory_mb() for side in sides]
        if kinds is POP_KINDS:
            for side in sides:
                burst(run, side, BACKLOG)
        for kind in kinds:
            results = alternate(sides, run.rounds, partial(burst, run, kind=kind))
            for side, rounds in zip(sides, results, strict=True):
                rate, *others = medians(rounds)
                table.add(kind.title, side.name, rate, median_ratio(rounds, results[0]), *others)
                table.show_progress()
        for side, before_mb in zip(sides, idle_mb, strict=True):
            memory.add(side.name, before_mb, side.memory_mb())


def measure(run: Run) -> None:
    specs = [*filter(None, [run.baseline]), *run.options.sides]
    if not specs:
        raise PeerMissing("there is no checkout to compare with: use --with DIR, or WITH=DIR")
    if run.options.signed and run.options.kind == "pops":
        raise LoadFailed("--signed cannot be combined with --loads pops, as pops are not signed")
    for spec in specs:
        run.report.header[f"Checkout {spec}"] = describe_commit(Path(spec.partition(":")[0]))
    kinds: Sequence[Kind | PopKind] = POP_KINDS if run.options.kind == "pops" else KINDS
    compare(run, specs if specs[1:] else [*specs, HERE], kinds, is_signed=run.options.signed)


def _options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    help_text = (
        "the checkouts; the first is the baseline, and a single one is compared with this one"
    )
    add("sides", nargs="*", type=checkout, metavar="DIR[:KEY=VALUE,…]", help=help_text)
    add("--loads", dest="kind", choices=("sends", "pops"), default="sends")
    add("--signed", action="store_true", help="enforce access control on all but the first")


BENCHMARK = Benchmark(
    "versus", __doc__, measure, flush="async", rounds=13, can_compare=True, options=_options
)

if __name__ == "__main__":
    BENCHMARK.main()
