"""`python -m bench.peers`: benchmark our cluster and other systems in turn.

The command downloads the other systems, and runs first the loads with Apache's Java clients and
then the load generator's workloads. A system that is not available on this machine is reported as
skipped. The results are written to the --out directory as results.jsonl (one line per measurement),
results.md and results.png.
"""

import argparse
import datetime
import json
import os
import platform
import shutil
import signal
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import trio

from bench.errors import PeerMissing
from bench.peers import report
from bench.peers.java.loads import JAVA_LOADS
from bench.peers.java.rounds import JavaPlan, JavaRounds, Pair
from bench.peers.kafka import Kafka
from bench.peers.nats import Nats
from bench.peers.ours import DledgerPeer
from bench.peers.peer import Peer
from bench.peers.rabbitmq import RabbitMQ
from bench.peers.relay import Relay
from bench.peers.rocketmq import RocketMQ
from bench.peers.rocketmq_master import RocketMQMaster
from bench.peers.rounds import Plan, Rounds
from bench.peers.rows import Row
from bench.peers.workloads import BY_NAME, GENERATOR, WORKLOADS, build_generator
from dledger_py import native
from dledger_py.runtime import logs
from dledger_py.runtime.interpreter import describe_interpreter

DEFAULT_OUTPUT_DIRECTORY: Final = Path(__file__).resolve().parents[1] / "results"

PEER_ALIASES: Final = {"rocketmq": ["rocketmq-dledger"]}
WORKLOAD_GROUPS: Final = {
    "java": [load.name for load in JAVA_LOADS],
    "generator": [workload.name for workload in WORKLOADS],
}


def main() -> int:
    """Run the benchmarks, write the report, and return the exit status.

    The status is 0 on success, 1 if a measurement failed, 2 if nothing could be run, and 130 if the
    run was interrupted.
    """
    options = parse_options(sys.argv[1:])
    logs.configure(level="error")
    scratch = Path(tempfile.mkdtemp(prefix="bench-peers-", dir=options.scratch))
    try:
        java_plan, plan = plans(options, scratch)
        if not java_plan.pairs and not plan.peers:
            raise PeerMissing(
                "none of these systems runs these workloads; the Java loads need rocketmq-sync or "
                "rocketmq-async, and the generator's workloads need any other system"
            )
        if plan.peers:
            build_generator()
        options.out.mkdir(parents=True, exist_ok=True)
        rows = _run(java_plan, plan, options.out / "results.jsonl")
    except PeerMissing as error:
        print(f"bench-peers: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print(f"interrupted; partial results are in {options.out}/results.jsonl", file=sys.stderr)
        return 130
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    report.write_all(rows, options.out)
    return 1 if any("failed" in row for row in rows) else 0


def plans(options: argparse.Namespace, scratch: Path) -> tuple[JavaPlan, Plan]:
    """Return the plans for the Java loads and for the generator's workloads.

    A plan without workloads has no systems. Selecting `rocketmq-sync` or `rocketmq-async` also runs
    our cluster with the same flush policy.
    """
    loads = [load for load in JAVA_LOADS if load.name in options.workloads]
    workloads = [BY_NAME[name] for name in options.workloads if name in BY_NAME]
    pairs = [pair for pair in _pairs(options.cache) if pair.theirs.name in options.peers]
    peers = [peer for peer in _peers(options.cache) if peer.name in options.peers]
    java_plan = JavaPlan(
        rounds=options.rounds,
        pairs=pairs if loads else [],
        loads=loads,
        seconds=options.seconds * options.scale,
        warm_up_max_s=options.warm_up,
        cache=options.cache,
        scratch=scratch,
    )
    return java_plan, Plan(
        rounds=options.rounds,
        peers=peers if workloads else [],
        workloads=workloads,
        scale=options.scale,
        seconds=options.seconds,
        all_topics=options.all_topics,
        generator=GENERATOR / "load",
        scratch=scratch,
    )


def _run(java_plan: JavaPlan, plan: Plan, path: Path) -> list[Row]:
    rows: list[Row] = []
    with path.open("w") as results:

        def write(row: Row) -> None:
            rows.append(row)
            results.write(json.dumps(row) + "\n")
            results.flush()  # An interrupted run keeps its partial results.

        write({"machine": _machine(), "rounds": plan.rounds, "scale": plan.scale})
        trio.run(_run_until_signal, JavaRounds(java_plan, write), Rounds(plan, write))
    return rows


async def _run_until_signal(*parts: JavaRounds | Rounds) -> None:
    """Run the rounds. On Ctrl-C or SIGTERM, stop all processes and remove their data."""
    done = False
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                async for _ in signals:
                    nursery.cancel_scope.cancel()

            nursery.start_soon(watch)
            for rounds in parts:
                await rounds.run()
            done = True
            nursery.cancel_scope.cancel()
    if not done:
        raise KeyboardInterrupt


def _pairs(cache: Path) -> Sequence[Pair]:
    """Return the systems that run the Java loads."""
    return (
        Pair(ours=DledgerPeer(flush="sync"), theirs=RocketMQMaster(flush="sync", cache=cache)),
        Pair(ours=DledgerPeer(flush="async"), theirs=RocketMQMaster(flush="async", cache=cache)),
    )


def _peers(cache: Path) -> Sequence[Peer]:
    """Return the systems that the generator drives, in the order in which each round runs them.

    Systems that are compared with each other run consecutively, because the machine's speed drifts.
    """
    return (
        Kafka(sync="always", cache=cache),
        RabbitMQ(),
        DledgerPeer(flush="sync"),
        Relay(flush="sync"),
        Nats(sync="always", cache=cache),
        Relay(flush="async"),
        Nats(sync="default", cache=cache),
        DledgerPeer(flush="async"),
        Kafka(sync="default", cache=cache),
        RocketMQ(cache=cache),
    )


def parse_options(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the command line, and expand aliases and groups into names."""
    home = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"))
    peers = [peer.name for peer in _peers(home)] + [pair.theirs.name for pair in _pairs(home)]
    names = [name for group in WORKLOAD_GROUPS.values() for name in group]
    parser = argparse.ArgumentParser(prog="bench.peers", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--peers", nargs="+", choices=[*peers, *PEER_ALIASES], default=peers)
    parser.add_argument(
        "--workloads",
        nargs="+",
        choices=[*WORKLOAD_GROUPS, *names],
        default=names,
        help="`java` and `generator` select all workloads of that kind",
    )
    parser.add_argument(
        "--warm-up",
        type=float,
        default=60.0,
        metavar="SECONDS",
        help="the time limit for warming up RocketMQ for each Java load; the first load of each "
        "client library gets four times as long",
    )
    parser.add_argument(
        "--scale", type=float, default=1.0, help="a factor for all message counts and durations"
    )
    parser.add_argument(
        "--seconds", type=float, default=2.5, help="the target duration of each measurement"
    )
    parser.add_argument(
        "--all-topics",
        action="store_true",
        help="use all topics, even on systems where each topic is a Raft group",
    )
    parser.add_argument("--out", type=Path, default=DEFAULT_OUTPUT_DIRECTORY)
    parser.add_argument(
        "--scratch", type=Path, help="the directory for the servers' temporary data"
    )
    parser.add_argument(
        "--cache", type=Path, default=home / "dledger-bench", help="the download cache"
    )
    options = parser.parse_args(arguments)
    options.peers = _expand(options.peers, PEER_ALIASES)
    options.workloads = _expand(options.workloads, WORKLOAD_GROUPS)
    options.cache = options.cache.absolute()
    return options


def _expand(names: Sequence[str], groups: Mapping[str, Sequence[str]]) -> list[str]:
    return list(dict.fromkeys(member for name in names for member in groups.get(name, [name])))


def _machine() -> dict[str, object]:
    model = next(
        (
            line.partition(":")[2].strip()
            for line in Path("/proc/cpuinfo").read_text().splitlines()
            if line.startswith("model name")
        ),
        platform.machine(),
    )
    memory = int(Path("/proc/meminfo").read_text().split()[1])
    extension = "with the C extension" if native.compiled else "without the C extension"
    return {
        "at": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "cpu": model,
        "cores": os.cpu_count(),
        "memory_gb": round(memory / 1e6),
        "kernel": platform.release(),
        "python": f"{describe_interpreter()}, {extension}",
    }


if __name__ == "__main__":
    sys.exit(main())
