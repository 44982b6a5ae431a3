"""The ways to falsify a history. Each changes the runs of one message, as a real fault would.

Invariant: Nothing here consults the model's excuses, so a wider excuse can only lower the share
that the model notices.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from math import inf
from random import Random

from attrs import evolve, frozen

from chaos.sim.search.model.cases import Rule
from chaos.sim.search.model.deliveries import Delivery, State, by_key
from chaos.sim.search.model.history import REPLAY_COMMANDS, History, Run

REPEAT_DELAY_MAX_S = 30.0
"""A repeat follows its confirmation within this time, which covers a lease and a rebalance."""
INSTANT_S = 0.01

DROPPING_COMMANDS = (
    *("purgeQueue", "skipAccumulatedMessage", "resetOffsetByTime", "cloneGroupOffset"),
    *("deleteTopic", "deleteSubGroup", "unsubscribeGroup"),
)


@frozen(kw_only=True)
class Forgery:
    """Runs to remove from a history and runs to add, which together break a rule."""

    rule: Rule
    delivery: Delivery
    removed: Sequence[Run] = ()
    added: Sequence[Run] = ()
    is_meant: bool
    """Whether a command was meant to have such an effect on this message."""

    @property
    def history(self) -> History:
        true = self.delivery.history
        runs = [*(run for run in true.runs if run not in self.removed), *self.added]
        return evolve(true, runs=sorted(runs, key=lambda run: run.began_s))


def erased(deliveries: list[Delivery], _random: Random) -> Iterator[Forgery]:
    """An acknowledged send never reaches a consumer group."""
    for delivery in deliveries:
        is_owed = delivery.message.outcome == "stored" and not delivery.letters
        if is_owed and delivery.state() is State.DONE:
            yield Forgery(
                rule=Rule.LOSS,
                delivery=delivery,
                removed=delivery.runs,
                is_meant=_was_meant_to_be_dropped(delivery, inf),
            )


def repeated(deliveries: list[Delivery], random: Random) -> Iterator[Forgery]:
    """A message runs again, in any consumer, after its acknowledgement was confirmed."""
    for delivery in deliveries:
        if not (delivery.runs and (run := delivery.runs[-1]).is_confirmed):
            continue
        at_s = run.confirmed_s + INSTANT_S + REPEAT_DELAY_MAX_S * random.random() ** 2
        running = [
            consumer
            for consumer in delivery.consumers
            if consumer.accepts(delivery.message) and consumer.joined_s < at_s < consumer.ended_s
        ]
        if running:
            copy = evolve(run, consumer=random.choice(running), began_s=at_s, ended_s=at_s)
            if not (copy.consumer.kind.is_ordered or copy.consumer.kind.pulls):
                # The broker would deliver it as a retry.
                copy.place, copy.attempt = evolve(run.place, stored_ms=0), run.attempt + 1
            yield Forgery(
                rule=Rule.REDELIVERY,
                delivery=delivery,
                added=[evolve(copy, confirmed_s=at_s + INSTANT_S)],
                is_meant=_was_meant_to_be_replayed(delivery, at_s),
            )


def swapped(deliveries: list[Delivery], _random: Random) -> Iterator[Forgery]:
    """In an ordered group, a message runs just after the next one of its key."""
    for first, run, next_run in _consecutive_runs(deliveries):
        yield _moved(Rule.ORDER, first, run, next_run.ended_s + INSTANT_S)


def overlapped(deliveries: list[Delivery], _random: Random) -> Iterator[Forgery]:
    """In an ordered group, a message is still running when the next one of its key starts."""
    for first, run, next_run in _consecutive_runs(deliveries):
        yield _moved(Rule.OVERLAP, first, run, next_run.began_s - INSTANT_S)


KINDS: tuple[Callable[[list[Delivery], Random], Iterator[Forgery]], ...] = (
    erased,
    repeated,
    swapped,
    overlapped,
)


def _consecutive_runs(deliveries: list[Delivery]) -> Iterator[tuple[Delivery, Run, Run]]:
    """Yield each message that ran once, that run, and the first run of its key's next message."""
    for same_key in by_key(deliveries):
        for first, second in pairwise(d for d in same_key if d.runs):
            run, next_run = first.runs[0], second.runs[0]
            if (
                first.message.precedes(second.message)
                and len(first.runs) == 1
                and run.outcome == "ack"
                and run.ended_s <= next_run.began_s <= next_run.ended_s < inf
                and first.is_ordered(next_run.ended_s)
            ):
                yield first, run, next_run


def _moved(rule: Rule, delivery: Delivery, run: Run, began_s: float) -> Forgery:
    ended_s = began_s + max(run.ended_s - run.began_s, 2 * INSTANT_S)
    confirmed_s = ended_s + run.confirmed_s - run.ended_s
    return Forgery(
        rule=rule,
        delivery=delivery,
        removed=[run],
        added=[evolve(run, began_s=began_s, ended_s=ended_s, confirmed_s=confirmed_s)],
        is_meant=_was_meant_to_be_dropped(delivery, began_s),
    )


def _was_meant_to_be_dropped(delivery: Delivery, until_s: float) -> bool:
    """Check whether the operator has consented to losing the message by that time."""
    commands = delivery.commands_between(delivery.message.began_s, until_s, *DROPPING_COMMANDS)
    return (
        any("--force" in command.words for command in commands)
        or any(command.job == delivery.message.name for command in delivery.commands("cancelJob"))
        or _was_undone(delivery, delivery.message.began_s, delivery.message.ended_s)
    )


def _was_meant_to_be_replayed(delivery: Delivery, until_s: float) -> bool:
    since_s = delivery.message.began_s
    return any(delivery.commands_between(since_s, until_s, *REPLAY_COMMANDS)) or _was_undone(
        delivery, delivery.runs[-1].ended_s, delivery.runs[-1].confirmed_s
    )


def _was_undone(delivery: Delivery, began_s: float, ended_s: float) -> bool:
    """Check whether a restore or a forced promotion has discarded the writes of this period."""
    return any(
        loss.loses_since_s <= ended_s
        and began_s <= loss.ended_s
        and loss.disturbs(delivery.brokers)
        for loss in delivery.history.disturbances()
    )
