"""`python -m bench`: measure send and consume throughput on three local nodes.

Three brokers, a name server and the load generator share this machine, so results are comparable
only within one run. Both flush policies are measured once per round, and each row shows the median
across rounds.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import trio
from attrs import frozen
from rich.console import Console
from rich.table import Table

from dledger_py.cluster.local import LocalCluster
from dledger_py.runtime import logs

IN_FLIGHT: Final = (1, 64, 256)
SENDS: Final = {1: 1_500, 64: 20_000, 256: 30_000}
TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")

Row = dict[str, Any]


@frozen(kw_only=True)
class Options:
    """The options of a benchmark run."""

    rounds: int
    policies: tuple[str, ...]
    body_bytes: int
    scale: float


def main() -> int:
    """Run the benchmark and print a table, or one JSON line per row with --json."""
    parser = argparse.ArgumentParser(prog="bench", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--flush", choices=("sync", "async", "both"), default="both")
    parser.add_argument("--body-bytes", type=int, default=1024)
    parser.add_argument("--scale", type=float, default=1.0, help="scale the message counts")
    parser.add_argument("--json", action="store_true", help="print one JSON line per row")
    options = parser.parse_args()
    logs.configure(level="error")
    policies = ("sync", "async") if options.flush == "both" else (options.flush,)
    plan = Options(
        rounds=options.rounds,
        policies=policies,
        body_bytes=options.body_bytes,
        scale=options.scale,
    )
    rows = trio.run(_measure, plan)
    medians = _medians(rows)
    if options.json:
        for row in medians:
            print(json.dumps(row))
    else:
        _print(medians, plan)
    return 0


async def _measure(plan: Options) -> list[Row]:
    rows: list[Row] = []
    for number in range(plan.rounds):
        for policy in plan.policies:
            with tempfile.TemporaryDirectory(prefix="dledger-bench-") as scratch:
                cluster = LocalCluster(
                    Path(scratch), flush="async" if policy == "async" else "sync"
                )
                async with cluster.running():
                    rows += await _run_round(cluster, policy, plan)
            print(f"round {number + 1} of {plan.rounds}, flush {policy}", file=sys.stderr)
    return rows


async def _run_round(cluster: LocalCluster, policy: str, plan: Options) -> list[Row]:
    leader = await cluster.wait_leader()
    address = cluster.members[leader].address
    rows = []
    for in_flight in IN_FLIGHT:
        count = max(100, int(SENDS[in_flight] * plan.scale))
        args = ["send", "--topic", "Bench", "--in-flight", str(in_flight), "--count", str(count)]
        args += ["--body-bytes", str(plan.body_bytes)]
        rows.append(await _load(cluster, leader, address, args))
        rows[-1] |= {"flush": policy, "load": f"send, {in_flight} in flight"}
    rows.append(await _load(cluster, leader, address, ["drain", "--topic", "Bench"]))
    rows[-1] |= {"flush": policy, "load": "consume the backlog"}
    return rows


async def _load(cluster: LocalCluster, leader: str, address: str, args: list[str]) -> Row:
    before = _cpu_seconds(cluster)
    command = [sys.executable, "-m", "bench.load", *args, "--address", address]
    completed = await trio.run_process(command, capture_stdout=True)
    row: Row = json.loads(completed.stdout)
    cpu_s = {node: after - before[node] for node, after in _cpu_seconds(cluster).items()}
    us_per_message = 1e6 / row["count"]
    row["leader_us"] = cpu_s.pop(leader) * us_per_message
    row["follower_us"] = statistics.mean(cpu_s.values()) * us_per_message
    row["client_us"] = row.pop("client_cpu_s") * us_per_message
    row["rss_mb"] = max(_rss_mb(member.pid) for member in cluster.members.values())
    return row


def _cpu_seconds(cluster: LocalCluster) -> Mapping[str, float]:
    """Return the user and system CPU time of each broker."""
    cpu_by_node = {}
    for node, member in cluster.members.items():
        fields = Path(f"/proc/{member.pid}/stat").read_text().rpartition(")")[2].split()
        cpu_by_node[node] = (int(fields[11]) + int(fields[12])) / TICKS_PER_S
    return cpu_by_node


def _rss_mb(pid: int | None) -> float:
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


def _medians(rows: list[Row]) -> list[Row]:
    groups: dict[tuple[str, str], list[Row]] = {}
    for row in rows:
        groups.setdefault((row["flush"], row["load"]), []).append(row)
    return [
        {"flush": flush, "load": load, "rounds": len(group)}
        | {
            name: statistics.median(row[name] for row in group)
            for name in group[0]
            if name not in {"flush", "load"}
        }
        for (flush, load), group in groups.items()
    ]


def _print(rows: list[Row], plan: Options) -> None:
    table = Table(
        title=f"3 nodes and the load generator on one machine ({os.cpu_count()} cores),"
        f" {plan.body_bytes} B bodies, median of {plan.rounds}"
    )
    for name in ("flush", "load", "per s", "p50 ms", "p99 ms", "p99.9 ms"):
        table.add_column(name, justify="left" if name in {"flush", "load"} else "right")
    for name in ("leader µs", "follower µs", "client µs", "RSS MB"):
        table.add_column(name, justify="right")
    for row in rows:
        table.add_row(
            row["flush"],
            row["load"],
            f"{row['per_s']:,.0f}",
            *(f"{row[name]:.2f}" for name in ("p50_ms", "p99_ms", "p999_ms")),
            *(f"{row[name]:.1f}" for name in ("leader_us", "follower_us", "client_us")),
            f"{row['rss_mb']:.0f}",
        )
    console = Console(width=None if sys.stdout.isatty() else 120)
    console.print(table)
    console.print(
        "flush sync: a quorum has the message on disk (fdatasync) before the response; async: a "
        "quorum has it in memory.\nµs: user and system CPU time per message."
    )


if __name__ == "__main__":
    sys.exit(main())
