"""Tests the checks and measurements of the benchmark `pop-modes`."""

from pathlib import Path

import pytest

from bench.cluster import open_bench
from bench.errors import LoadFailed
from bench.load import numbered_send
from bench.pop_load import pop_and_ack
from bench.pop_modes import priority
from bench.pop_modes.keys import KEYS, OrderCheck
from bench.pop_modes.metrics import Delays
from bench.report import Report
from bench.runner import Run


@pytest.mark.parametrize(
    ("deliveries", "violations"),
    [
        pytest.param([(1, True), (0, True), (KEYS, True)], 0, id="keys overtake each other"),
        pytest.param([(0, False), (0, True), (KEYS, True)], 0, id="a failure is repeated"),
        pytest.param([(KEYS, True)], 1, id="a gap"),
        pytest.param([(0, True), (0, True)], 1, id="a duplicate"),
        pytest.param([(0, False), (KEYS, True)], 1, id="a failure is overtaken"),
        pytest.param([(0, None), (0, True)], 1, id="two handlers have one key"),
    ],
)
def test_the_order_check_counts_violations(
    deliveries: list[tuple[int, bool | None]], violations: int
) -> None:
    check = OrderCheck()
    for number, succeeded in deliveries:
        check.start(number)
        if succeeded is not None:
            check.finish(number, succeeded=succeeded)
    assert violations == check.violations


def page(*counts: int) -> str:
    return "\n".join(
        f'dledger_loop_delay_seconds_bucket{{node="n0",le="{bound}"}} {count}'
        for bound, count in zip(("0.025", "0.05", "0.1", "+Inf"), counts, strict=True)
    )


@pytest.mark.parametrize(
    ("counts", "longest", "above_goal"),
    [
        ((9, 9, 9, 10), "0 to 25 ms", 0),
        ((9, 10, 10, 11), "25 to 50 ms", 0),
        ((9, 9, 11, 12), "50 to 100 ms", 2),
        ((9, 9, 9, 11), "over 100 ms", 1),
    ],
)
def test_only_the_stalls_of_the_period_count_on_any_member(
    counts: tuple[int, ...], longest: str, above_goal: int
) -> None:
    before = Delays.from_pages([page(5, 5, 5, 6), page(5, 5, 5, 5)])
    delays = Delays.from_pages([page(*counts), page(8, 8, 8, 8)]).since(before)
    assert (longest, above_goal) == (delays.longest(), delays.count_above(0.05))


@pytest.mark.e2e
async def test_small_loads_run_against_a_real_broker(tmp_path: Path) -> None:
    run = Run(report=Report(benchmark="test"), scratch=tmp_path, scale=0.001)
    async with open_bench(run, nodes=1, flush="async") as bench:
        await priority.measure(run, bench)
        assert [True] == [goal.is_met for goal in run.report.goals]
        leader = await bench.leader()
        assert pop_and_ack(leader, priority.TOPIC, count=64, batch=32, ordered=False)["count"] >= 64
        with pytest.raises(LoadFailed, match="invalid priority 'high'"):
            await bench.fill([numbered_send(priority.TOPIC, {"_SYS_MSG_PRIORITY_": "high"})], 1)
