"""Runs the Java loads against RocketMQ and our cluster in alternating bursts.

Warming up RocketMQ takes minutes, so both clusters are started once per flush policy and stay up.
Each is paused during the other's measurements, because its timers and JIT compilers would use a
noticeable share of the machine.

In each round, both systems first run at full speed. They then run at the same fixed rate, which is
half of the slower system's throughput in that round.
"""

import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import trio
from attrs import define, field, frozen

from bench.errors import LoadFailed, PeerMissing
from bench.peers.java.bursts import Target
from bench.peers.java.driver import build, java_command, open_driver
from bench.peers.java.loads import GRPC, JavaLoad, Library
from bench.peers.peer import RunningCluster, System
from bench.peers.rows import Row, describe_system, problem_row
from bench.report import print_progress
from bench.runner import describe_errors
from dledger_py.admin import Admin
from dledger_py.admin.groups import update as update_group
from dledger_py.client.errors import ClientError
from toolchain.children import ChildFailed

QUEUES: Final = 8

PACED_SHARE: Final = 0.5
"""The fixed rate as a share of the slower system's throughput, so that both can sustain it."""

WARM_UP_BURST_S: Final = 3.0
WARM_UP_PACED_S: Final = 1.0
WARM_UP_COMPILE_S: Final = 8.0
"""The longest time for which the compilers may have the machine to themselves after a burst."""

FIRST_WARM_UP_FACTOR: Final = 4
"""The first load of each library may warm up this much longer, because later loads share code."""

WARM_MESSAGES_MIN: Final = 15_000
"""The JVM may not optimise a method until it has been called this often (Tier4CompileThreshold)."""

WARM_RISE_MAX: Final = 1.05
"""A JVM is still warming up if a burst is faster than all earlier ones by more than this factor."""

WARM_JIT_SHARE_MAX: Final = 0.05
"""A JVM is still warming up if the JIT compilers use more than this share of the machine."""


@frozen(kw_only=True)
class Pair:
    """Two systems with the same flush policy."""

    ours: System
    theirs: System


@frozen(kw_only=True)
class JavaPlan:
    """The systems, loads and parameters of a run."""

    rounds: int
    pairs: Sequence[Pair]
    loads: Sequence[JavaLoad]
    seconds: float
    """The sending time of a burst."""
    warm_up_max_s: float
    """The time after which the warm-up for a load ends, even if RocketMQ is not warm yet."""
    cache: Path
    scratch: Path


@define(eq=False)
class JavaRounds:
    """One run. `write` is called with each row as soon as it is available."""

    plan: JavaPlan
    write: Callable[[Row], None]
    _class_paths: dict[Library, str] = field(factory=dict, init=False)

    async def run(self) -> None:
        """Run all loads. If a system is missing or fails, write a row with the reason."""
        for pair in self.plan.pairs:
            scratch = Path(tempfile.mkdtemp(prefix="bench-peers-", dir=self.plan.scratch))
            try:
                await self._prepare(pair)
                await self._run_pair(pair, scratch)
            except* PeerMissing as errors:
                self.write(problem_row(pair.theirs, "skipped", next(describe_errors(errors))))
            except* (ChildFailed, ClientError) as errors:
                self.write(problem_row(pair.theirs, "failed", next(describe_errors(errors))))
            finally:
                shutil.rmtree(scratch, ignore_errors=True)

    async def _prepare(self, pair: Pair) -> None:
        await pair.ours.prepare()
        await pair.theirs.prepare()
        for library in {load.library for load in self.plan.loads}:
            self._class_paths[library] = await build(library, self.plan.cache)

    async def _run_pair(self, pair: Pair, scratch: Path) -> None:
        print_progress(f"Java clients: starting {pair.theirs.name} and {pair.ours.name}")
        async with (
            pair.theirs.running(scratch / "theirs") as theirs,
            pair.ours.running(scratch / "ours") as ours,
        ):
            for cluster in (theirs, ours):
                await _create_topics_and_groups(cluster, self.plan.loads)
            has_popped = False
            for load, warm_up_max_s in schedule(self.plan.loads, self.plan.warm_up_max_s):
                print_progress(load.title)
                await trio.sleep(load.pause_before_s if has_popped else 0)
                has_popped = load.run_order > 0
                try:
                    await self._run_load(
                        load, pair, warm_up_max_s, ours=ours, theirs=theirs, home=scratch
                    )
                except LoadFailed as error:
                    row = problem_row(pair.theirs, "failed", str(error))
                    self.write(row | _describe_load(load))

    async def _run_load(
        self,
        load: JavaLoad,
        pair: Pair,
        warm_up_max_s: float,
        *,
        ours: RunningCluster,
        theirs: RunningCluster,
        home: Path,
    ) -> None:
        leader = await ours.find_client_address()
        our_address, their_address = await _address(ours, load), await _address(theirs, load)
        class_path = self._class_paths[load.library]
        command = java_command(load, class_path, [our_address, their_address], home)
        async with open_driver(command, home / "client.out") as driver:
            their_target = Target(cluster=theirs, address=their_address, driver=driver)
            our_target = Target(
                cluster=ours, address=our_address, driver=driver, pause_others=theirs.paused
            )
            seconds = self.plan.seconds * load.duration_factor
            warm_up = await warm_up_jvms(their_target, warm_up_max_s)
            await our_target.burst(seconds=self.plan.seconds / 2)
            # The warm-up takes too long to keep our cluster paused for it.
            their_target.pause_others = ours.paused
            fields = {
                pair.theirs.name: describe_system(pair.theirs, theirs) | warm_up,
                pair.ours.name: describe_system(pair.ours, ours) | {"against": pair.theirs.name},
            }
            targets = {pair.theirs.name: their_target, pair.ours.name: our_target}
            for number in range(1, self.plan.rounds + 1):
                results = await run_round(
                    targets, full_speed_s=seconds, paced_s=self.plan.seconds, number=number
                )
                if await ours.find_client_address() != leader:
                    raise LoadFailed(f"the leader of {pair.ours.name} changed in round {number}")
                for name, result in results.items():
                    self.write({"round": number} | fields[name] | _describe_load(load) | result)
                    print_progress(f"  round {number}, {name}: {_summarise(result)}")


def schedule(loads: Sequence[JavaLoad], warm_up_max_s: float) -> list[tuple[JavaLoad, float]]:
    """Return the loads in the order in which they run, each with its limit for the warm-up."""
    ordered = sorted(loads, key=lambda load: load.run_order)
    first_loads = {load.library: load for load in reversed(ordered)}.values()
    return [
        (load, warm_up_max_s * (FIRST_WARM_UP_FACTOR if load in first_loads else 1))
        for load in ordered
    ]


async def warm_up_jvms(target: Target, limit_s: float) -> Row:
    """Run bursts until the system is warm or the time is up, and return a record of the warm-up.

    The paced bursts exercise the code that runs when the servers have to wait for requests.
    """
    start_s = trio.current_time()
    deadline_s = start_s + limit_s
    bursts: list[Row] = []
    while True:
        bursts.append(burst := await target.burst(seconds=WARM_UP_BURST_S))
        print_progress(f"  warm-up: {_summarise(burst)}")
        if is_warm(bursts) or trio.current_time() >= deadline_s:
            break
        await target.burst(seconds=WARM_UP_PACED_S, rate_per_s=burst["per_s"] * PACED_SHARE)
        await target.wait_compiled(min(WARM_UP_COMPILE_S, deadline_s - trio.current_time()))
    return {
        "warm": is_warm(bursts),
        "warm_up_s": round(trio.current_time() - start_s, 1),
        "warm_up_per_s": [burst["per_s"] for burst in bursts],
    }


def is_warm(bursts: Sequence[Row]) -> bool:
    """Return whether throughput has stopped rising and the JIT compilers have little left to do."""
    *earlier, last = bursts
    if not earlier or last["failures"] or last["jit_share"] > WARM_JIT_SHARE_MAX:
        return False
    if sum(burst["count"] for burst in earlier) < WARM_MESSAGES_MIN:
        return False
    return bool(last["per_s"] <= WARM_RISE_MAX * max(burst["per_s"] for burst in earlier))


async def run_round(
    targets: Mapping[str, Target], *, full_speed_s: float, paced_s: float, number: int
) -> dict[str, Row]:
    """Return each system's results for one round. The systems take turns to go first."""
    names = list(targets) if number % 2 else list(reversed(list(targets)))
    results = {name: await targets[name].burst(seconds=full_speed_s) for name in names}
    rate_per_s = PACED_SHARE * min(result["per_s"] for result in results.values())
    for name in names:
        paced = await targets[name].burst(seconds=paced_s, rate_per_s=rate_per_s)
        results[name] |= {
            "failures": results[name]["failures"] + paced["failures"],
            "paced_per_s": rate_per_s,
            "paced_p50_ms": paced["p50_ms"],
            "paced_p99_ms": paced["p99_ms"],
        }
    return results


async def _create_topics_and_groups(cluster: RunningCluster, loads: Sequence[JavaLoad]) -> None:
    assert cluster.endpoints is not None, "the system supports Apache's clients"
    admin, leader = Admin(cluster.endpoints.namesrv), await cluster.find_client_address()
    for load in loads:
        await admin.update_topic(
            load.name,
            broker_address=leader,
            read_queues=QUEUES,
            write_queues=QUEUES,
            attributes=f"+message.type={load.topic_type}",
        )
        settings = {"consume_message_orderly": load.topic_type == "FIFO"}
        await update_group(admin, load.name, settings, broker_address=leader)


async def _address(cluster: RunningCluster, load: JavaLoad) -> str:
    """Return the address that the load's client connects to."""
    assert cluster.endpoints is not None, "the system supports Apache's clients"
    if load.library != GRPC:
        return cluster.endpoints.namesrv
    proxies = dict(cluster.endpoints.proxies)
    leader_proxy = proxies.pop(await cluster.find_client_address())
    return next(iter(proxies.values()), leader_proxy) if load.through_follower else leader_proxy


def _describe_load(load: JavaLoad) -> Row:
    return {"workload": load.name, "title": load.title, "load": "java"}


def _summarise(row: Row) -> str:
    text = (
        f"{row['per_s']:,.0f}/s, server CPU {row['server_us']:.0f} µs, client CPU "
        f"{row['client_us']:.0f} µs, JIT {row['jit_share']:.0%}, idle {row['idle_share']:.0%}, "
        f"{row['failures']} failed"
    )
    if "paced_per_s" in row:
        text += f", p99 {row['paced_p99_ms']:.1f} ms at {row['paced_per_s']:,.0f}/s"
    return text
