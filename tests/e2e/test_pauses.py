"""Stopped members, in small: real processes, and the checkers of the long run."""

from pathlib import Path

import pytest

from chaos import pauses

pytestmark = pytest.mark.e2e


async def test_members_that_stop_for_a_while_lose_nothing(
    tmp_path: Path, sends_between_faults: int
) -> None:
    plan = pauses.Plan(times=2, pauses_s=(1.2,), gap_max_s=10)  # the long run checks the time

    verdict = await pauses.run(tmp_path, plan, say=print)

    assert () == verdict.findings
    assert 2 * plan.times == len(verdict.gaps)
    assert verdict.acknowledged > sends_between_faults * plan.times
