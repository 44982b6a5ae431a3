"""Compare our cluster with RocketMQ, Kafka, RabbitMQ and NATS.

The command downloads the other systems, and runs first the loads with Apache's Java clients and
then the load generator's workloads. A system that is not available on this machine is reported as
skipped. Another checkout is measured as one more system, beside each of `ours-sync` and
`ours-async` that is selected. The --out directory receives results.jsonl (one line per
measurement), results.md, results.json and results.png.
"""

import argparse
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from bench.errors import PeerMissing
from bench.peers import report
from bench.peers.java.loads import JAVA_LOADS
from bench.peers.java.rounds import JavaPlan, JavaRounds, Pair
from bench.peers.kafka import Kafka
from bench.peers.nats import Nats
from bench.peers.ours import DledgerPeer, OtherCheckout
from bench.peers.peer import CACHE, Peer
from bench.peers.rabbitmq import RabbitMQ
from bench.peers.relay import Relay
from bench.peers.rocketmq import RocketMQ
from bench.peers.rocketmq_master import RocketMQMaster
from bench.peers.rounds import Plan, Rounds
from bench.peers.rows import Row
from bench.peers.workloads import BY_NAME, GENERATOR, WORKLOADS, build_generator
from bench.report import ROOT, print_progress
from bench.runner import Benchmark, Run, positive

PEER_ALIASES: Final = {"rocketmq": ["rocketmq-dledger"]}
WORKLOAD_GROUPS: Final = {
    "java": [load.name for load in JAVA_LOADS],
    "generator": [workload.name for workload in WORKLOADS],
}


async def measure(run: Run) -> None:
    java_plan, plan = plans(run.options, run.scratch)
    if not java_plan.pairs and not plan.peers:
        raise PeerMissing(
            "none of these systems runs these workloads; the Java loads need rocketmq-sync or "
            "rocketmq-async, and the generator's workloads need any other system"
        )
    if plan.peers:
        build_generator()
    run.report.method = report.METHOD
    run.report.header["Flush policy"] = "see the table of durability"
    path, rows = run.options.out, []
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.with_suffix(".jsonl").open("w") as results:

        def write(row: Row) -> None:
            rows.append(row)
            print(json.dumps(row), file=results, flush=True)  # This survives an interruption.

        write({"machine": run.report.header})
        try:
            await JavaRounds(java_plan, write).run()
            await Rounds(plan, write).run()
        finally:
            report.add_results(run.report, rows)
    report.draw_chart(rows, path.with_suffix(".png"))
    print_progress(f"the results are in {path.parent}")


def plans(options: argparse.Namespace, scratch: Path) -> tuple[JavaPlan, Plan]:
    """Return the plans for the Java loads and for the generator's workloads.

    A plan without workloads has no systems. Selecting `rocketmq-sync` or `rocketmq-async` also runs
    our cluster with the same flush policy.
    """
    names, cache = _expand(options.workloads, WORKLOAD_GROUPS), options.cache.absolute()
    selected = _expand(options.peers, PEER_ALIASES)
    loads = [load for load in JAVA_LOADS if load.name in names]
    workloads = [BY_NAME[name] for name in names if name in BY_NAME]
    pairs = [pair for pair in _pairs(cache) if pair.theirs.name in selected]
    peers = [peer for peer in _peers(cache) if peer.name in selected]
    for ours in list(peers):
        if options.baseline and isinstance(ours, DledgerPeer):
            other = OtherCheckout(flush=ours.flush, checkout=options.baseline)
            peers.insert(peers.index(ours) + 1, other)
            pairs.append(Pair(ours=ours, theirs=other))
    java_plan = JavaPlan(
        rounds=options.rounds,
        pairs=pairs if loads else [],
        loads=loads,
        seconds=options.seconds * options.scale,
        warm_up_max_s=options.warm_up,
        cache=cache,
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


def _options(parser: argparse.ArgumentParser) -> None:
    peers = [peer.name for peer in _peers(CACHE)] + [pair.theirs.name for pair in _pairs(CACHE)]
    names = [name for group in WORKLOAD_GROUPS.values() for name in group]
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
        "--seconds", type=positive, default=2.5, help="the target duration of each measurement"
    )
    parser.add_argument(
        "--all-topics",
        action="store_true",
        help="use all topics, even on systems where each topic is a Raft group",
    )
    parser.add_argument(
        "--out",
        type=lambda text: Path(text, "results"),
        default=str(ROOT / "bench/results"),
        metavar="DIR",
        help="the directory for the results",
    )
    parser.add_argument("--cache", type=Path, default=CACHE, help="the download cache")


def _expand(names: Sequence[str], groups: Mapping[str, Sequence[str]]) -> list[str]:
    return list(dict.fromkeys(member for name in names for member in groups.get(name, [name])))


BENCHMARK = Benchmark("peers", __doc__, measure, rounds=3, can_compare=True, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
