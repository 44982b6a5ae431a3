"""Shortens a story for as long as it breaks the same rule."""

from collections.abc import Callable, Iterator
from typing import Any

from attrs import evolve

from chaos.sim.nodes.plan import shrink as remove_items
from chaos.sim.search.story import Step, Story, changed_fields

PAUSE_S = 1.0
"""The pause between two steps that the shrinker tries in place of a longer one."""


def shrink(story: Story, fails: Callable[[Story], bool], runs_max: int = 150) -> Story:
    """Remove steps, and then try the default of each field and a short pause before each step."""

    def still_fails(candidate: Story) -> bool:
        nonlocal runs_max
        runs_max -= 1
        return runs_max >= 0 and fails(candidate)

    def without_steps(story: Story) -> Story:
        steps = remove_items(story.steps, lambda s: still_fails(evolve(story, steps=s)), runs_max)
        return evolve(story, steps=steps)

    story = without_steps(story)
    for change in list(_simplifications(story)):
        if (simpler := change(story)) != story and still_fails(simpler):
            story = simpler
    return without_steps(story)


def _simplifications(story: Story) -> Iterator[Callable[[Story], Story]]:
    for name, value in changed_fields(story.layout).items():
        yield lambda s, n=name, v=value: evolve(s, layout=evolve(s.layout, **{n: v}))  # type: ignore[misc]
    for index in range(len(story.steps)):
        yield lambda s, i=index: _with_short_pause(s, i)  # type: ignore[misc]
    for index, step in enumerate(story.steps):
        for name, value in changed_fields(step.action).items():
            if name not in step.action.identity:
                yield lambda s, i=index, n=name, v=value: _with_field(s, i, n, v)  # type: ignore[misc]


def _with_short_pause(story: Story, index: int) -> Story:
    steps = story.steps
    saved_s = max(0, steps[index].at_s - (steps[index - 1].at_s + PAUSE_S if index else 0))
    later = (Step(round(step.at_s - saved_s, 3), step.action) for step in steps[index:])
    return evolve(story, steps=(*steps[:index], *later))


def _with_field(story: Story, index: int, name: str, value: object) -> Story:
    steps = list(story.steps)
    action: Any = steps[index].action
    steps[index] = Step(steps[index].at_s, evolve(action, **{name: value}))
    return evolve(story, steps=tuple(steps))
