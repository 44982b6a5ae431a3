"""Plays the seeded `stories`, which check the table's promises at every step."""

import pytest


@pytest.mark.sampled(8)
@pytest.mark.parametrize("seed", range(40))
def test_the_table_keeps_its_promises(new_story, seed):
    story = new_story(seed)
    story.play()
    assert story.successes.total() > 0
