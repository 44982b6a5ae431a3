"""Draws a story from a seed: first its plot, and then the faults that do not depend on the plot."""

from random import Random

from chaos.sim.search.access_control import add_access_control
from chaos.sim.search.crashes import CRASH_SHARE, add_crashes
from chaos.sim.search.generator import draw_plot
from chaos.sim.search.machine_faults import add_machine_faults
from chaos.sim.search.story import Story

MACHINE_FAULT_SHARE = 0.5
ACCESS_CONTROL_SHARE = 0.3
"""These are shares of the odd seeds."""


def draw_story(seed: int, crash_share: float = CRASH_SHARE) -> Story:
    """Return the story of a seed. Those of even seeds have no faults of networks or machines."""
    has_faults = seed % 2 == 1
    story = draw_plot(seed, has_faults=has_faults)
    if has_faults and (random := Random(f"{seed}/machines")).random() < MACHINE_FAULT_SHARE:
        story = add_machine_faults(story, random)
    if has_faults and (random := Random(f"{seed}/access")).random() < ACCESS_CONTROL_SHARE:
        story = add_access_control(story, random)
    if (random := Random(f"{seed}/crashes")).random() < crash_share:
        story = add_crashes(story, random, includes_core=has_faults)
    return story
