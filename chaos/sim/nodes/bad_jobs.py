"""Lowers the limits that backlogs must reach, and notices when the broker copes with bad jobs."""

from collections.abc import Callable
from random import Random
from typing import Any

from chaos.sim.mutants.planted_bug import Patch
from chaos.sim.nodes.mix import Feature, Mix, Workload
from dledger_py.broker.pop import key_scan, keyed_selection
from dledger_py.broker.pop.key_scan import KeyScan
from dledger_py.broker.state import pops
from dledger_py.broker.state.commands.pops import RedeliverMessages, RenewPops
from dledger_py.broker.state.names import TIMER_TOPIC
from dledger_py.broker.state.ordered_pops import OrderedQueue

KEYED_MESSAGES_MAX = 40
"""A failing key has more messages than this, and would block its queue if it were not deferred."""


def limits_of(mix: Mix, random: Random) -> list[Patch]:
    """Return the run's lower limits."""
    patches: list[Patch] = []
    if Feature.OUTAGE in mix or Workload.ATTEMPTS in mix:
        patches.append((pops, "FAILED_KEPT_MAX", random.choice((1, 2, 4))))
    if Feature.HOT_KEY in mix or (Workload.SEQUENCES in mix and random.random() < 0.5):
        patches += [
            (keyed_selection, "KEY_SHARE", random.choice((1, 2, 4))),
            (key_scan, "SKIP_AFTER", random.choice((1, 3, 16))),
            (KeyScan.window, "__defaults__", (random.choice((3, 16, 512)),)),
            (keyed_selection, "KEYED_MESSAGES_MAX", KEYED_MESSAGES_MAX),
            (pops, "KEYED_MESSAGES_MAX", KEYED_MESSAGES_MAX),
        ]
    return patches


def observers(mix: Mix, exercised: set[Feature]) -> list[Patch]:
    """Return patches that add a feature to `exercised` when a member applies its command."""

    # Any: the arguments and the result of the observed method.
    def observer(
        feature: Feature, owner: type, name: str, counts: Callable[[Any], bool] = lambda _: True
    ) -> Patch:
        original = getattr(owner, name)

        def observed(self: Any, *args: Any) -> Any:
            if feature in mix and counts(self):
                exercised.add(feature)
            return original(self, *args)

        return owner, name, observed

    def moves_to_timers(command: RedeliverMessages) -> bool:
        return any(topic == TIMER_TOPIC for topic, _queue_id in command.messages.queues)

    return [
        observer(Feature.OUTAGE, RedeliverMessages, "apply", moves_to_timers),
        observer(Feature.HOT_KEY, OrderedQueue, "refill"),
        observer(Feature.SILENCE, RenewPops, "apply"),
    ]
