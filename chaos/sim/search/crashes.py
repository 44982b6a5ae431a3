"""Adds crashes of the members' tasks to a story, and leaves its other steps as they are."""

from random import Random

from chaos.sim.search.actions.servers import Crash
from chaos.sim.search.cluster import GROUPS
from chaos.sim.search.story import Story

CRASH_SHARE = 0.25

CHORES = (
    *("clock watch", "settings survey", "feature level", "preferred leader"),
    *("standby chunks", "standby objects", "standby lag"),
    *("deliveries", "redelivery", "future pops", "check back"),
    *("held leases", "abandoned locks", "stranded retries", "replayed retries"),
    "subscription reports",
    *("housekeeping", "key file", "event checks"),
    *("retention", "archive repair", "archive garbage", "lite cleanup", "key index"),
    *("peer receiver", "peer reporter", "new group checks", "adoption"),
    *("client sharing", "lost pulls"),
)
"""A story is drawn before a member exists. A test compares these names with a member's tree."""

BUSY_CHORES = (
    *("deliveries", "redelivery", "check back", "held leases", "stranded retries"),
    *("retention", "peer receiver", "peer reporter", "new group checks"),
)
"""The chores that most stories keep busy. They are drawn more often."""

CORE = (
    *("ledger", "driver", "applier", "deduplication cache", "cold reads", "archive reads"),
    *("forwarder", "timers", "group watch", "server", "registrar", "probes", "handover"),
)


def add_crashes(story: Story, random: Random, *, includes_core: bool) -> Story:
    """Crash a few chores several times each, mostly just after a step has given them work."""
    chores = random.sample(BUSY_CHORES, 3) + random.sample(CHORES, 2)
    crashes = []
    for _ in range(random.choice((4, 10, 25))):
        group = random.choice(GROUPS[: story.layout.groups])
        node = random.choice(("leader", "leader", random.choice(story.layout.nodes)))
        crash = Crash(
            task=random.choice(chores),
            target=random.choice((group, f"{group}/{node}")),
            in_callbacks=random.random() < 0.5,
            for_s=random.choice((0.0, 0.0, 0.0, 1.0, 2.0)),
        )
        if includes_core and random.random() < 0.1:
            crash = Crash(task=random.choice(CORE), target=f"{group}/{node}")
        crashes.append(crash)
    return story.with_actions(crashes, random)
