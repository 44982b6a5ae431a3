"""Varies how the steps of a plot end transactions and choose jobs. It adds and removes no step."""

from collections.abc import Callable
from random import Random

from attrs import evolve

from chaos.sim.search.actions.action import Action
from chaos.sim.search.actions.commands import Dledger
from chaos.sim.search.actions.producers import Send
from chaos.sim.search.story import Story

STEADY_PREFIX = "steady-"
"""The start of the names of the sends that last for the whole story."""

SHARED_SLOT_DELAY_S = 25.0
"""With this delay, the messages of several seconds share a slot of the timer wheel."""


def vary_plot(story: Story, random: Random) -> Story:
    """Return the story with other verdicts and other jobs, if it has any."""
    if any(send.transaction_s for send in story.actions(Send)):
        story = _vary_transactions(story, random)
    if story.runs("admin runJob", "admin cancelJob", "admin purgeQueue"):
        story = _vary_jobs(story, random)
    return story


def _vary_transactions(story: Story, random: Random) -> Story:
    waits_for_command = random.random() < 0.5
    second_verdicts = random.choice((("",), ("", "same", "opposite")))

    def vary(action: Action) -> Action:
        if not isinstance(action, Send):
            return action
        if waits_for_command and action.name.startswith(STEADY_PREFIX):
            action = evolve(action, transaction_s=0.1, concurrently=True)
        if not action.transaction_s:
            return action
        second_verdict = random.choice(second_verdicts)
        return evolve(
            action,
            waits_for_command=waits_for_command,
            second_verdict=second_verdict,
            second_verdict_after_s=random.choice((0.0, 0.0, 1.0)) * bool(second_verdict),
        )

    return _with_each_action(story, vary)


def _vary_jobs(story: Story, random: Random) -> Story:
    is_delayed = story.runs("admin runJob", "admin cancelJob") and random.random() < 0.5

    def vary(action: Action) -> Action:
        if is_delayed and isinstance(action, Send) and action.name.startswith(STEADY_PREFIX):
            return evolve(action, delay_s=SHARED_SLOT_DELAY_S)
        if isinstance(action, Dledger) and action.line.endswith(("RETRYING", "SCHEDULED")):
            return evolve(action, job_index=random.choice((0, 1, 2, -1)))
        return action

    layout = evolve(story.layout, moves_retries=random.random() < 0.5)
    return _with_each_action(evolve(story, layout=layout), vary)


def _with_each_action(story: Story, vary: Callable[[Action], Action]) -> Story:
    return evolve(story, steps=tuple(evolve(s, action=vary(s.action)) for s in story.steps))
