"""Measure a standby site that is 40 ms away in each direction.

Each site is a network namespace with a name server, and the main site has three voters. A relay
delays the IP packets between the sites, which can have 60 kB. Clients reach both sites without a
delay, and there is no stable address. The generated messages have 1 KiB.

`sends` runs three clusters, with 0, 1 and 3 standby members. They take turns, in an order that
reverses in each round, after a round of warm-up. Values are medians, and ratios are computed within
a round. A real standby has its own cores and disks, so here it runs only when a core is idle, and
uses `flush = "async"`. CPU times include catching up after the load, so postponed work is counted.

The other loads have three standby members with the voters' priority and flush policy. `lag` reads
the leader's commit index at random times, and measures how long it takes until all standby members
have committed that entry. `switch` runs `dledger site switch` under an unordered and an ordered
stream of Apache's Java client, each with up to 50 messages per second. The pause between two
acknowledgements is an upper bound on the time for which the brokers refuse writes. `promotion`
drops all packets of the main site, and immediately starts `dledger site promote`. The command and
the clients list the silent name server first. The new client starts when the command has exited.
"""

import os
import random
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from itertools import cycle, islice
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import trio

from bench.cluster import create_topic, generate
from bench.errors import LoadFailed, PeerMissing
from bench.load import FIRST_OPAQUE, BrokerConnection, numbered_send, send_paced
from bench.measure import cpu_seconds, medians, percentile
from bench.peers.workloads import build_generator
from bench.runner import Benchmark, Run
from chaos.apache import programs
from chaos.apache.load import open_load
from chaos.checkers.streams import effects
from chaos.sites.cluster import NAMESRV_PORT, TwoSites, open_sites
from chaos.sites.network import DELAY_S, LINK, MAIN, MAIN_CUT_OFF, WEST, isolate
from dledger_py.client import Client, connect

TOPIC: Final = "Standby"
QUEUES: Final = 4
BODY_BYTES: Final = 1024
STANDBYS: Final = (0, 1, 3)
MESSAGES_BY_IN_FLIGHT: Final = {1: 1_500, 64: 20_000}
SLOWDOWN_MAX: Final = 0.1

LAG_RATE_PER_S: Final = 5_000
LAG_DURATION_S: Final = 15
LAG_POLL_INTERVAL_S: Final = 0.02
LAG_SAMPLE_PAUSE_MAX_S: Final = 0.1
LAG_MAX_S: Final = 0.5

SWITCHES: Final = 4
SWITCH_INTERVAL_S: Final = 8.0
"""The switches span more than 30 s, so the Java clients refresh their routes in between."""
PAUSE_MAX_S: Final = 2.0

PROMOTIONS: Final = 2
PROMOTION_MAX_S: Final = 10.0
TIMEOUT_S: Final = 60.0


class _Round(NamedTuple):
    per_s: float
    p99_ms: float
    leader_us: float
    standbys_us: float
    relay_us: float
    catch_up_s: float


def measure(run: Run) -> None:
    try:  # Build first, because the package registries are unreachable from the new namespace.
        if "sends" in run.loads:
            build_generator()
        if "switch" in run.loads:
            programs.build("java")
        isolate()
    except (OSError, programs.BuildFailed) as error:
        raise PeerMissing(str(error)) from error
    for name in run.loads:
        trio.run(LOADS[name], run)


async def _sends(run: Run) -> None:
    async with AsyncExitStack() as stack:
        clusters = {}
        for standbys in STANDBYS:
            clusters[standbys] = await stack.enter_async_context(
                open_sites(
                    run.new_directory(),
                    {"flush": run.flush},
                    standbys=standbys,
                    standby_settings={"flush": "async"},
                )
            )
            await _create_topic(clusters[standbys])
        await _check_round_trip(run, clusters[STANDBYS[-1]], "before sends")
        for in_flight, messages in MESSAGES_BY_IN_FLIGHT.items():
            count = run.scaled(messages, minimum=in_flight)
            results: dict[int, list[_Round]] = {standbys: [] for standbys in STANDBYS}
            for order in islice(cycle((STANDBYS, STANDBYS[::-1])), run.rounds + 1):
                for standbys in order:
                    results[standbys].append(await _burst(clusters[standbys], in_flight, count))
            for standbys, rounds in results.items():
                _report_sends(run, in_flight, standbys, rounds[1:], results[0][1:])


async def _burst(sites: TwoSites, in_flight: int, count: int) -> _Round:
    leader, pid = (await sites.leader()).node, sites.network.children.pid
    standbys = [pid(node) for node in sites.nodes(WEST)]

    def costs_us() -> list[float]:
        groups = ([pid(leader)], standbys, [pid(LINK)])
        return [sum(map(cpu_seconds, pids)) * 1e6 / count for pids in groups]

    args = ("--count", count, "--in-flight", in_flight, "--body-bytes", BODY_BYTES, "--warm", 0)
    before = costs_us()
    with _on_idle_cores(standbys):
        row = await generate(sites.address(leader), "send", TOPIC, "--queues", QUEUES, *args)
    catch_up_s = await _time_replication(sites, leader)
    leader_us, standbys_us, relay_us = (b - a for a, b in zip(before, costs_us(), strict=True))
    await trio.to_thread.run_sync(os.sync)  # The next cluster must not pay for these writes.
    return _Round(row["per_s"], row["p99_ms"], leader_us, standbys_us, relay_us, catch_up_s)


@contextmanager
def _on_idle_cores(pids: Sequence[int]) -> Iterator[None]:
    def set_policy(policy: int) -> None:
        for pid in pids:
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with suppress(ProcessLookupError):
                    os.sched_setscheduler(int(thread.name), policy, os.sched_param(0))

    set_policy(os.SCHED_IDLE)
    try:
        yield
    finally:
        set_policy(os.SCHED_OTHER)


def _report_sends(
    run: Run, in_flight: int, standbys: int, rounds: Sequence[_Round], baseline: Sequence[_Round]
) -> None:
    table = run.report.table(
        "Sends",
        "In flight | Standby members | Rate (messages/s) | Rate ratio | p99 (ms) | p99 ratio"
        " | Leader's CPU (µs/send) | Standby's CPU (µs/send) | Relay's CPU (µs/send)"
        " | Catching up (s) | Rate by round (messages/s)",
    )
    pairs = list(zip(rounds, baseline, strict=True))
    rate = median(ours.per_s / alone.per_s for ours, alone in pairs)
    p99 = median(ours.p99_ms / alone.p99_ms for ours, alone in pairs)
    per_s, p99_ms, *others = medians(rounds)
    table.add(in_flight, standbys, per_s, rate, p99_ms, p99, *others, [r.per_s for r in rounds])
    table.show_progress()
    if standbys:
        run.report.goal(
            f"Sends, {in_flight} in flight, standby of {standbys}",
            f"rate {rate - 1:+.1%}, p99 {p99 - 1:+.1%}",
            goal=f"within {SLOWDOWN_MAX:.0%}",
            is_met=rate >= 1 - SLOWDOWN_MAX and p99 <= 1 + SLOWDOWN_MAX,
        )


async def _lag(run: Run) -> None:
    count = run.scaled(LAG_RATE_PER_S * LAG_DURATION_S, minimum=LAG_RATE_PER_S)
    sends = [numbered_send(TOPIC, body=bytes(BODY_BYTES), queue_id=n) for n in range(QUEUES)]
    lags_s: list[float] = []
    reported_s: list[float] = []
    sent = trio.Event()

    async def sample() -> None:
        while not sent.is_set():
            await trio.sleep(random.uniform(0, LAG_SAMPLE_PAUSE_MAX_S))
            lags_s.append(await _time_replication(sites, leader))
            if lag := (await sites.status(random.choice(sites.nodes(WEST)))).lag:
                reported_s.append(lag.behind_ms / 1000)

    async with (
        open_sites(run.new_directory(), {"flush": run.flush}) as sites,
        trio.open_nursery() as nursery,
    ):
        leader = await _create_topic(sites)
        nursery.start_soon(sample)
        nursery.start_soon(_check_round_trip, run, sites, "during lag")
        with BrokerConnection(sites.address(leader)) as connection:
            ids, start_s = range(FIRST_OPAQUE, FIRST_OPAQUE + count), trio.current_time()
            await trio.to_thread.run_sync(send_paced, connection, sends, ids, LAG_RATE_PER_S)
            per_s = count / (trio.current_time() - start_s)
        sent.set()
    table = run.report.table(
        "Lag", "Source | Rate (messages/s) | Samples | Median (s) | p90 (s) | Longest (s)"
    )
    for source, values in (("measured", lags_s), ("`dledger site status`", reported_s)):
        if values:
            table.add(source, per_s, len(values), *(percentile(values, f) for f in (0.5, 0.9, 1)))
            table.show_progress()
    run.report.goal(
        "Longest lag",
        f"{max(lags_s):.2f} s at {per_s:,.0f} messages/s",
        goal=f"under {LAG_MAX_S:g} s at {LAG_RATE_PER_S:,} messages/s",
        is_met=max(lags_s) < LAG_MAX_S and per_s >= 0.98 * LAG_RATE_PER_S,
    )


async def _time_replication(sites: TwoSites, leader: str) -> float:
    """Return how long it takes until the standby has committed what the leader has now."""
    start_s, index = trio.current_time(), (await sites.status(leader)).commit_index
    with trio.move_on_after(TIMEOUT_S):
        for node in sites.nodes(WEST):
            while (await sites.status(node)).commit_index < index:  # noqa: ASYNC110 - another process
                await trio.sleep(LAG_POLL_INTERVAL_S)
        return trio.current_time() - start_s
    raise LoadFailed(f"the standby did not catch up within {TIMEOUT_S:g} s")


async def _switch(run: Run) -> None:
    async with (
        open_sites(run.new_directory(), {"flush": run.flush}) as sites,
        open_load(sites.namesrv_address, ["java"], sites.directory / "clients") as load,
    ):
        await _check_round_trip(run, sites, "during switch")
        for site in islice(cycle((WEST, MAIN)), run.scaled(SWITCHES, minimum=2)):
            load.fault(f"switch to {site}")
            await sites.shell(f"dledger site switch {site}")
            await trio.sleep(SWITCH_INTERVAL_S * min(1, run.scale))
            if not await load.wait_recovered():
                break
    table = run.report.table(
        "Planned switches",
        "Stream | Acknowledged | Lost | Reordered | Delivered twice | Failed sends"
        " | Longest send pause by switch (s) | Longest consumer pause by switch (s)",
    )
    for stream in load.streams:
        results = effects(stream, [at_s for at_s, _description in load.faults])
        lost, reordered = len(stream.undelivered), len(stream.out_of_order)
        pauses_s = [effect.send_pause_s for effect in results]
        table.add(
            stream.name,
            len(stream.acknowledged),
            lost,
            reordered if stream.ordered else None,
            stream.duplicate_count,
            sum(effect.failed_sends for effect in results),
            pauses_s,
            [effect.consumer_pause_s for effect in results],
        )
        table.show_progress()
        run.report.failures += stream.errors
        run.report.goal(
            f"Planned switch, {stream.name}",
            f"{lost} lost, {reordered} reordered, {max(pauses_s):.2f} s",
            goal=f"none lost or reordered, under {PAUSE_MAX_S:g} s",
            is_met=not (lost or reordered or stream.errors) and max(pauses_s) < PAUSE_MAX_S,
        )


async def _promotion(run: Run) -> None:
    table = run.report.table(
        "Forced promotions, from the start of the command",
        "The command exits (s) | A running client sends (s) | A new client sends (s)",
    )
    longest_s = 0.0
    for _ in range(run.scaled(PROMOTIONS)):
        async with open_sites(run.new_directory(), {"flush": run.flush}) as sites:
            await _create_topic(sites)
            await _check_round_trip(run, sites, "before promotion")
            exit_s, running_s, new_s = await _time_promotion(sites)
        longest_s = max(longest_s, running_s, new_s)
        table.add(exit_s, running_s, new_s)
        table.show_progress()
    run.report.goal(
        "Forced promotion, until both clients have sent",
        f"{longest_s:.2f} s",
        goal=f"under {PROMOTION_MAX_S:g} s",
        is_met=longest_s < PROMOTION_MAX_S,
    )


async def _time_promotion(sites: TwoSites) -> tuple[float, float, float]:
    sent_s: dict[str, float] = {}

    async def send(name: str, client: Client) -> None:
        await client.send(TOPIC, bytes(BODY_BYTES), timeout_s=TIMEOUT_S)
        sent_s[name] = trio.current_time() - start_s

    async with connect(sites.namesrv_address) as running, trio.open_nursery() as nursery:
        await running.send(TOPIC, bytes(BODY_BYTES))
        await sites.wait_replicated()
        await sites.network.block(MAIN_CUT_OFF)
        start_s = trio.current_time()
        nursery.start_soon(send, "running", running)
        await sites.shell(f"dledger site promote {WEST} --accept-data-loss")
        exit_s = trio.current_time() - start_s
        async with connect(sites.namesrv_address) as new:
            await send("new", new)
    return exit_s, sent_s["running"], sent_s["new"]


async def _create_topic(sites: TwoSites) -> str:
    """Create the topic, and return the leader's name."""
    leader = (await sites.leader()).node
    await create_topic(sites.admin(), sites.address(leader), TOPIC, QUEUES)
    return leader


async def _check_round_trip(run: Run, sites: TwoSites, when: str) -> None:
    seconds = await sites.network.round_trip_s(NAMESRV_PORT)
    run.report.table("The link", "Measured | Median round trip (ms)").add(when, seconds * 1000)
    if seconds < 2 * DELAY_S:
        raise LoadFailed(f"the round trip takes {seconds:.3f} s (expected {2 * DELAY_S:g} s)")


LOADS: Final = {"sends": _sends, "lag": _lag, "switch": _switch, "promotion": _promotion}

BENCHMARK = Benchmark("standby", __doc__, measure, flush="sync", rounds=5, loads=LOADS)

if __name__ == "__main__":
    BENCHMARK.main()
