"""A short run of the chaos scenario that cuts the leader off from its peers."""

from pathlib import Path

import pytest

from chaos import cut_off

pytestmark = pytest.mark.e2e

GAP_MAX_S = 10
"""A generous limit that allows for a busy machine. The full chaos run checks the timing."""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "plan",
    [
        cut_off.Plan(times=1, gap_max_s=GAP_MAX_S),
        cut_off.Plan(times=2, gap_max_s=GAP_MAX_S, one_way=True),
    ],
    ids=["both ways", "one way"],
)
async def test_a_leader_that_is_cut_off_is_replaced_and_nothing_is_lost(
    plan: cut_off.Plan, tmp_path: Path, sends_between_faults: int
) -> None:
    verdict = await cut_off.run(tmp_path, plan, say=print)

    assert () == verdict.findings
    assert 2 * plan.times == len(verdict.gaps)
    assert verdict.acknowledged > 2 * sends_between_faults * plan.times
