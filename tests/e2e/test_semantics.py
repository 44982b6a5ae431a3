"""A short run of the chaos scenario for delays, transactions, ordering and retries.

It kills the leader of a cluster of real processes, and uses the full run's checkers.
"""

from pathlib import Path

import pytest

from chaos import semantics

pytestmark = pytest.mark.e2e


@pytest.mark.usefixtures("sends_between_faults")
async def test_the_next_leader_delivers_delayed_retried_and_transactional_messages(
    tmp_path: Path,
) -> None:
    plan = semantics.Plan(times=1, far=False, between_s=0)

    verdict = await semantics.run(tmp_path, plan, say=print)

    assert () == verdict.findings
    assert plan.times == len(verdict.gaps)
