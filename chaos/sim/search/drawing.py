"""Draws a story from a seed: first its plot, and then the faults that do not depend on the plot."""

from random import Random

from chaos.sim.search.crashes import CRASH_SHARE, add_crashes
from chaos.sim.search.generator import draw_plot
from chaos.sim.search.story import Story


def draw_story(seed: int, crash_share: float = CRASH_SHARE) -> Story:
    """Return the story of a seed. Those of even seeds have no faults of networks or machines."""
    has_faults, random = seed % 2 == 1, Random(f"{seed}/crashes")
    story = draw_plot(seed, has_faults=has_faults)
    if random.random() >= crash_share:
        return story
    return add_crashes(story, random, includes_core=has_faults)
