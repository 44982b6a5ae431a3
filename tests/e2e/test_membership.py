"""A short run of the chaos scenario that adds, removes, replaces and moves members under load."""

from pathlib import Path

import pytest

from chaos import membership

pytestmark = pytest.mark.e2e


@pytest.mark.usefixtures("sends_between_faults")
async def test_membership_changes_under_load_lose_no_messages(tmp_path: Path) -> None:
    plan = membership.Plan(gap_max_s=10, moves_leader=False)  # The full run checks the timing.
    log_lines: list[str] = []

    verdict = await membership.run(tmp_path, plan, say=log_lines.append)

    assert () == verdict.findings
    assert ["added", "removed as leader", "killed and wiped", "replaced", "moved"] == [
        gap.what for gap in verdict.gaps
    ]
    assert 4 == len(log_lines)
