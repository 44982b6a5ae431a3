"""Adds faults of power, disks and clocks to a story, and leaves its other steps as they are."""

from collections.abc import Callable
from random import Random

from attrs import evolve, frozen

from chaos.sim.nodes.members import DISK_FLOOR_BYTES
from chaos.sim.nodes.plan import CLOCK_JUMPS_S
from chaos.sim.search.actions.action import Action
from chaos.sim.search.actions.machines import (
    DAMAGED_FILES,
    FAILING_CALLS,
    ClockJump,
    Damage,
    DiskError,
    FullDisk,
    PowerFailure,
    SlowDisk,
)
from chaos.sim.search.actions.servers import LoseDisk, Restore
from chaos.sim.search.cluster import GROUPS, Layout
from chaos.sim.search.story import Story

REPLICATED_SHARE = 0.35
"""The share of unreplicated stories that get three members, so that they have a minority."""

CHANGES_OF_VOTERS = (
    *("admin removeMember", "admin replaceMember", "machine remove", "machine replace"),
    *("site switch", "site promote"),
)


def add_machine_faults(story: Story, random: Random) -> Story:
    """Add a few faults of a few kinds, mostly just after a step has caused writes."""
    layout = story.layout
    if layout.nodes == ("n0",) and layout.groups <= 2 and random.random() < REPLICATED_SHARE:
        story = evolve(story, layout=evolve(layout, members=3))
    faults = _Faults(random, story.layout, has_minority=_keeps_three_voters(story))
    draws: list[Callable[[], Action]] = [
        *(faults.power_failure, faults.power_failure, faults.damage),
        *(faults.full_disk, faults.slow_disk, faults.disk_error),
    ]
    draws += [faults.clock_jump, faults.clock_jump, faults.damage] * faults.has_minority
    draws = random.sample(draws, random.choice((1, 2, 3)))
    actions = [random.choice(draws)() for _ in range(random.choice((1, 2, 4, 6)))]
    return story.with_actions(actions, random)


def _keeps_three_voters(story: Story) -> bool:
    """Check whether one member with a wrong clock or a damaged file remains a minority."""
    loses_data = any(isinstance(step.action, LoseDisk | Restore) for step in story.steps)
    return story.layout.members >= 3 and not (loses_data or story.runs(*CHANGES_OF_VOTERS))


@frozen
class _Faults:
    random: Random
    layout: Layout
    has_minority: bool

    def power_failure(self) -> Action:
        return PowerFailure(
            target=self._members(),
            at_write=self.random.choice((0, 1, 1, 2, 3, 5, 8)),
            for_s=self.random.choice((0.1, 0.1, 1.0, 4.0)),
        )

    def full_disk(self) -> Action:
        """Leave no space, or about as much as the thresholds for refusing and for deleting."""
        free_bytes = self.random.choice((0, 2000, DISK_FLOOR_BYTES, 2 * DISK_FLOOR_BYTES - 2000))
        for_s = self.random.choice((0.5, 3.0, 8.0))
        return FullDisk(target=self._members(), free_bytes=free_bytes, for_s=for_s)

    def slow_disk(self) -> Action:
        delay_s, for_s = self.random.choice((0.05, 0.5, 2.0)), self.random.choice((1.0, 8.0))
        return SlowDisk(target=self._members(), delay_s=delay_s, for_s=for_s)

    def disk_error(self) -> Action:
        how, after_calls = self.random.choice([*FAILING_CALLS]), self.random.choice((0, 0, 1, 3))
        return DiskError(target=self._members(), how=how, after_calls=after_calls)

    def damage(self) -> Action:
        kinds = [files for files in DAMAGED_FILES if self.layout.trims or "chunk" not in files]
        return Damage(
            group=self._group(),
            node=self.random.choice(self.layout.founders),
            files=self.random.choice(["log", *kinds]) if self.has_minority else "queues",
            is_running=self.has_minority and self.random.random() < 0.5,
        )

    def clock_jump(self) -> Action:
        node = self.random.choice(("leader", self.random.choice(self.layout.founders)))
        return ClockJump(
            target=f"{self._group()}/{node}",
            by_s=self.random.choice((-1, 1)) * self.random.choice(CLOCK_JUMPS_S),
            for_s=self.random.choice((0.5, 13.0, 60.0)),
        )

    def _group(self) -> str:
        return self.random.choice(GROUPS[: self.layout.groups])

    def _members(self) -> str:
        group, node = self._group(), self.random.choice(self.layout.nodes)
        return self.random.choice((group, f"{group}/leader", f"{group}/{node}"))
