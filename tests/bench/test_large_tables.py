"""Tests that the loads with large tables run against a real broker."""

import pytest

from bench.cluster import open_bench
from bench.report import Report
from bench.runner import Run
from bench.scale import LOADS


@pytest.mark.e2e
async def test_small_loads_pass_their_own_checks(tmp_path):
    run = Run(report=Report(benchmark="test"), scratch=tmp_path, scale=0.0001)
    async with open_bench(run, nodes=1, flush="async") as bench:
        for load in ("idempotency-keys", "dead-letters", "consumer-groups"):
            await LOADS[load](run, bench)
    assert 3 == len(run.report.tables)
