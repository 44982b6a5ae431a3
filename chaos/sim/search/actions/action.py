"""The base class of all actions."""

from abc import ABC, abstractmethod
from typing import ClassVar

from chaos.sim.search.stage import Stage


class Action(ABC):
    """Something that happens in a story.

    An action is a frozen attrs class whose fields are strings, numbers or booleans. Each default is
    the plainest value, because the shrinker tries it. An action must be possible after any other,
    if only by doing nothing, because the shrinker also removes steps.
    """

    outlives_story: ClassVar[bool] = False
    """Whether the ending starts without waiting for `perform` to return."""
    identity: ClassVar[tuple[str, ...]] = ()
    """The fields that the shrinker leaves alone, because their defaults could be invalid."""

    @abstractmethod
    async def perform(self, stage: Stage) -> None: ...
