"""`python -m bench.versus`: compare the speed of this checkout with that of another.

    git clone . ../before && make -C ../before setup     # then, in that clone: git checkout …
    python -m bench.versus ../before                     # asynchronous flush, unless --flush sync
    python -m bench.versus ../before . .:deduplication_messages=0
    python -m bench.versus ../before --signed            # the cost of access control
    python -m bench.versus ../before --loads pops        # pops and acknowledgements, not sends

Both clusters run the whole time and receive alternating bursts of about one second, so that other
work on the machine affects both equally. The result is the median ratio between the rates of
adjacent bursts. An idle cluster uses a few per cent of a core.

To change broker settings, append them to the directory after a colon. Each checkout must have its
virtual environment in `.venv`. The loads use unbatched sends over one connection unless their
titles say otherwise. The first round is discarded. The report shows the CPU time per message for
the leader, and the mean for the two followers.

In the pop loads, a new consumer group consumes the same backlog in each burst, and acknowledges
each pop with one request. The latencies are those of the pops.

With `--signed`, all clusters except the first enforce access control, and the generator
authenticates as a normal user. The generator signs its requests before the measurement starts, so
the results show the cost to brokers but not to clients.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import trio
from attrs import evolve, field, frozen

from bench.errors import PeerMissing
from bench.measure import cpu_seconds, rss_mb
from bench.peers.workloads import build_generator
from bench.pop_load import pop_and_ack
from bench.signing import add_publisher, enforcing_settings
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.client.credentials import Credentials

ROUNDS: Final = 13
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


@frozen(kw_only=True)
class Side:
    """The running cluster of one checkout."""

    name: str
    leader: str
    """The leader's address."""
    leader_pid: int
    follower_pids: Sequence[int]
    credentials: Credentials | None = None

    def burst(self, generator: Path, kind: Kind | PopKind) -> BurstResult:
        """Run one burst. Raise CalledProcessError or LoadFailed if it fails."""
        before = self._used_s()
        if isinstance(kind, PopKind):
            row = pop_and_ack(
                self.leader, TOPIC, count=kind.count, batch=kind.batch, ordered=kind.ordered
            )
        else:
            row = self._send(generator, kind)
        leader, follower = (
            (after - earlier) * 1e6 / row["count"]
            for after, earlier in zip(self._used_s(), before, strict=True)
        )
        return row["per_s"], row["p50_ms"], row["p99_ms"], leader, follower

    def _send(self, generator: Path, kind: Kind) -> dict[str, float]:
        command = [generator, "send", "--dialect", "remoting", "--topic", TOPIC]
        command += ["--address", self.leader, "--count", kind.count]
        command += ["--body-bytes", kind.body_bytes, *kind.words]
        environment = dict(os.environ)
        if self.credentials:
            command += ["--access-key", self.credentials.access_key]
            environment["DLEDGER_SECRET_KEY"] = self.credentials.secret_key
        completed = subprocess.run(
            [str(word) for word in command], capture_output=True, check=True, env=environment
        )
        row: dict[str, float] = json.loads(completed.stdout)
        return row | {"count": kind.count}

    def memory(self) -> str:
        """Return the resident memory of the leader and the followers as text."""
        others = " and ".join(f"{rss_mb(pid):.0f}" for pid in self.follower_pids)
        return f"{rss_mb(self.leader_pid):.0f} MB (leader), {others} MB"

    def _used_s(self) -> tuple[float, float]:
        followers = [cpu_seconds(pid) for pid in self.follower_pids]
        return cpu_seconds(self.leader_pid), statistics.fmean(followers)


@contextmanager
def run_cluster(spec: str, flush: str, directory: Path, *more_settings: str) -> Iterator[Side]:
    """Run a cluster for `spec`, which has the form `DIRECTORY[:KEY=VALUE,…]`."""
    folder, _, settings = spec.partition(":")
    program = [str(Path(folder).resolve() / ".venv" / "bin" / "dledger"), "cluster"]
    data = ["--data", str(directory)]
    options = [
        word
        for setting in (*settings.split(","), *more_settings)
        if setting
        for word in ("--set", setting)
    ]
    options += ["--flush", flush, "--ports", "free", "--detach"]
    subprocess.run(
        [*program, "up", *data, *options], cwd=folder, check=True, stdout=subprocess.DEVNULL
    )
    try:
        completed = subprocess.run(
            [*program, "status", *data, "--json"], cwd=folder, check=True, capture_output=True
        )
        yield side_of(spec, json.loads(completed.stdout))
    finally:
        subprocess.run([*program, "down", *data], cwd=folder, stdout=subprocess.DEVNULL)


@contextmanager
def run_signed_cluster(spec: str, flush: str, directory: Path) -> Iterator[Side]:
    """Run a cluster like `run_cluster`, but with access control enforced."""
    key_file = directory.with_suffix(".key")
    keys = ClusterKeys.create(key_file)
    with run_cluster(spec, flush, directory, *enforcing_settings(key_file)) as side:
        credentials = trio.run(add_publisher, side.leader, keys, TOPIC)
        yield evolve(side, name=f"{spec} (signed)", credentials=credentials)


def side_of(name: str, status: Mapping[str, Any]) -> Side:
    """Build a `Side` from the status of a cluster that has a leader."""
    brokers = [server for server in status["servers"] if server["role"]]
    (leader,) = (server for server in brokers if server["role"] == "leader")
    return Side(
        name=name,
        leader=leader["address"],
        leader_pid=leader["pid"],
        follower_pids=[server["pid"] for server in brokers if server is not leader],
    )


@frozen
class Comparison:
    """The results of one kind of burst, by side and round. The first side is the baseline."""

    kind: Kind | PopKind
    by_side: Mapping[str, list[BurstResult]] = field(factory=dict)

    def lines(self) -> Iterator[str]:
        """Yield the lines of the report."""
        yield self.kind.title
        base = next(iter(self.by_side.values()))
        for name, rounds in self.by_side.items():
            rate, p50, p99, leader, follower = map(statistics.median, zip(*rounds, strict=True))
            ratio = statistics.median(
                result[0] / baseline_result[0]
                for result, baseline_result in zip(rounds, base, strict=True)
            )
            yield (
                f"  {rate:>8,.0f}/s  {ratio:5.2f}  p50 {p50:6.3f} ms  p99 {p99:6.2f} ms"
                f"  leader {leader:5.1f} µs  follower {follower:5.1f} µs   {name}"
            )


def run_comparisons(
    sides: Sequence[Side], kinds: Sequence[Kind | PopKind], rounds: int, generator: Path
) -> Iterator[Comparison]:
    """Run each kind of burst on all sides, reversing the order of the sides in each round."""
    for kind in kinds:
        kind_comparison = Comparison(kind, {side.name: [] for side in sides})
        for number in range(rounds + 1):
            for side in sides if number % 2 else reversed(sides):
                result = side.burst(generator, kind)
                if number:
                    kind_comparison.by_side[side.name].append(result)
        yield kind_comparison


def main() -> int:
    """Run the comparison and return the exit code."""
    options = _options()
    try:
        generator = build_generator()
    except PeerMissing as error:
        print(error, file=sys.stderr)
        return 1
    sides = options.sides if len(options.sides) > 1 else [*options.sides, "."]
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dledger-versus-")))
        clusters = []
        for number, checkout in enumerate(sides):
            start = run_signed_cluster if options.signed and number else run_cluster
            clusters.append(
                stack.enter_context(start(checkout, options.flush, scratch / str(number)))
            )
        print(f"three members, {options.flush} flush")
        for side in clusters:
            print(f"idle: {side.memory()}   {side.name}", flush=True)
        kinds: Sequence[Kind | PopKind] = KINDS
        if options.loads == "pops":
            kinds = POP_KINDS
            for side in clusters:
                side.burst(generator, BACKLOG)
        for comparison in run_comparisons(clusters, kinds, options.rounds, generator):
            print(*comparison.lines(), sep="\n", flush=True)
        for side in clusters:
            print(f"at the end: {side.memory()}   {side.name}")
    return 0


def _options() -> argparse.Namespace:
    first, _, rest = (__doc__ or "").partition("\n\n")
    parser = argparse.ArgumentParser(
        prog="bench.versus",
        description=first,
        epilog=rest,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "sides",
        nargs="+",
        metavar="FOLDER[:KEY=VALUE,…]",
        help="the checkouts; the first is the baseline",
    )
    parser.add_argument("--flush", choices=("sync", "async"), default="async")
    parser.add_argument("--loads", choices=("sends", "pops"), default="sends")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument(
        "--signed",
        action="store_true",
        help="enforce access control on all clusters except the first",
    )
    options = parser.parse_args()
    if options.signed and options.loads == "pops":
        parser.error("--signed cannot be combined with --loads pops, because pops are not signed")
    return options


if __name__ == "__main__":
    raise SystemExit(main())
