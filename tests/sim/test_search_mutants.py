"""Tests that each planted bug of the generated search is caught by its saved story."""

import pytest

from chaos.sim.mutants.planted_bug import hunt
from chaos.sim.search.planted import BUGS, SAVED_BUGS
from chaos.sim.search.planted.planting import STORIES, Bug, planted
from chaos.sim.search.run import run


@pytest.mark.sampled(2)
@pytest.mark.parametrize("bug", SAVED_BUGS, ids=lambda bug: bug.key)
def test_a_story_fails_only_with_its_planted_bug(bug: Bug) -> None:
    with planted(BUGS) as reached:
        result = run(bug.story)

    assert not result.violation, "\n".join(result.lines)
    assert bug in reached or not bug.edits
    assert hunt(bug) is not None


def test_each_bug_has_a_story_with_one_known_exception() -> None:
    assert sorted(bug.key for bug in SAVED_BUGS) == sorted(path.stem for path in STORIES.iterdir())
    assert [bug.key for bug in BUGS if bug not in SAVED_BUGS] == ["59038504"]
