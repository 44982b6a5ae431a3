"""A short run of the chaos scenario that pauses members, with real processes."""

from pathlib import Path

import pytest

from chaos import pauses

pytestmark = pytest.mark.e2e


async def test_pausing_members_loses_no_messages(tmp_path: Path, sends_between_faults: int) -> None:
    plan = pauses.Plan(times=2, pauses_s=(1.2,), gap_max_s=10)  # The full run checks the timing.

    verdict = await pauses.run(tmp_path, plan, say=print)

    assert () == verdict.findings
    assert 2 * plan.times == len(verdict.gaps)
    assert verdict.acknowledged > sends_between_faults * plan.times
