"""Enforces access control in a story, and leaves its other steps as they are."""

from random import Random

from attrs import evolve

from chaos.sim.search.actions.access import DISGUISES, RotateSecret, Stranger
from chaos.sim.search.actions.action import Action
from chaos.sim.search.actions.servers import Restore
from chaos.sim.search.story import Story
from chaos.sim.search.users import CONSUMER, PRODUCER


def add_access_control(story: Story, random: Random) -> Story:
    """Add strangers and rotations of secrets."""
    actions: list[Action] = [Stranger(disguise=random.choice(DISGUISES)) for _ in range(4)]
    # A loss of writes can undo a rotation, which the operator of a story would not repeat.
    if not (story.actions(Restore) or story.runs("site promote")):
        users = random.choices((CONSUMER, CONSUMER, PRODUCER), k=random.choice((0, 1, 2, 3)))
        actions += [RotateSecret(user=user) for user in users]
    story = evolve(story, layout=evolve(story.layout, enforces_access=True))
    return story.with_actions(actions, random)
