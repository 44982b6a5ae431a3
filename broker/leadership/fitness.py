"""Tracks which members can do a leader's duties, which are the chores that clients depend on.

A member is unfit while its core or one of its duties is failing. That lasts for some minutes after
the last crash, so a member that has handed over does not look fit merely because its duties are
idle. If a fault affects all members, each therefore leads once, and the last one stays the leader.
The others are tried again at intervals that grow (see `actors.crash_series`).

See also: `preferred_leader` hands over, and `settings_survey` asks the other members.
"""

from typing import Any

from attrs import define, field

from dledger_py.actors import Chore, CrashSeries


@define(eq=False)
class Fitness:
    """What this member knows about the fitness of all members: `BrokerContext.fitness`."""

    core: CrashSeries = field(factory=CrashSeries)
    duties: list[Chore[Any]] = field(factory=list)
    others: dict[str, bool] = field(factory=dict)
    """Whether each other member was fit when it last responded. Only a leader knows this."""

    @property
    def is_fit(self) -> bool:
        return not (self.core.is_failing or any(duty.is_failing for duty in self.duties))
