"""When a consumer's filter is surely in force, so that other consumers must leave its messages."""

from collections.abc import Iterator, Sequence
from math import inf

from chaos.sim.search.model.cases import Case
from chaos.sim.search.model.deliveries import Delivery
from chaos.sim.search.model.history import (
    QUEUE_COMMANDS,
    RECOVERY_S,
    SET_UP_S,
    Consumer,
    Fault,
    Period,
    calm_periods,
)

IN_FORCE_S = 290
"""A recorded filter surely stays in force for this long."""
RECORDING_S = 2
"""The time in which a leader records a filter."""


def may_be_unwanted(case: Case, faults: Sequence[Fault]) -> bool:
    """Check whether a consumer with another filter ran while no filter in force wanted the message.

    The *faults* disconnect the consumers, and only a recorded filter outlasts that.
    """
    delivery, message = case.delivery, case.message
    since_s, until_s = max(message.began_s, delivery.unskipped_s(case.ended_s)), case.ended_s
    owners = (consumer for consumer in delivery.consumers if consumer.accepts(message))
    periods = sorted(p for owner in owners for p in _periods_in_force(delivery, owner, faults))
    for consumer in _others(delivery, until_s):
        covered_s = max(consumer.began_s, since_s)
        for began_s, ended_s in periods:
            if began_s <= covered_s:
                covered_s = max(covered_s, ended_s)
        if covered_s < min(consumer.ended_s, until_s):
            return True
    return False


def may_be_unknown(case: Case) -> bool:
    """Check whether a fault may have kept the filters that want a message from its broker group."""
    delivery, history, message = case.delivery, case.history, case.message
    owners = [consumer for consumer in delivery.consumers if consumer.accepts(message)]
    known_s = min((_reached_s(delivery, owner) for owner in owners), default=inf)
    until_s = min(case.ended_s, known_s)
    if until_s < message.due_s or not _others(delivery, until_s):
        return False
    since_s = min((owner.began_s for owner in owners), default=inf) - RECOVERY_S
    return any(fault.overlaps(since_s, until_s) for fault in history.faults)


def _others(delivery: Delivery, until_s: float) -> list[Consumer]:
    """Return the consumers that could have skipped the message."""
    message = delivery.message
    return [
        consumer
        for consumer in delivery.consumers
        if not consumer.accepts(message) and consumer.overlaps(message.began_s, until_s)
    ]


def _reached_s(delivery: Delivery, owner: Consumer) -> float:
    """Return when a consumer had surely reached the message's broker group."""
    history, message = delivery.history, delivery.message
    runs = (run for run in history.runs if run.consumer is owner and run.broker == message.broker)
    times = [run.began_s + RECORDING_S for run in runs]
    subscribed_s = history.subscribed_s(owner, message.topic)
    for began_s, ended_s in calm_periods(subscribed_s, history.leaves_s(owner), history.faults):
        changes = delivery.commands_between(max(SET_UP_S, subscribed_s), ended_s, *QUEUE_COMMANDS)
        routed_s = max(
            (history.effect_until_s(c) + history.route_age_s for c in changes), default=0
        )
        if (reached_s := max(began_s, routed_s) + RECORDING_S) < ended_s:
            times.append(reached_s)
    return min(times, default=inf)


def _periods_in_force(
    delivery: Delivery, owner: Consumer, faults: Sequence[Fault]
) -> Iterator[Period]:
    history, topic = delivery.history, delivery.message.topic
    subscribed_s, left_s = history.subscribed_s(owner, topic), history.leaves_s(owner)
    if owner.shares_tags:
        yield subscribed_s + RECORDING_S, owner.ended_s + IN_FORCE_S
        return
    yield from calm_periods(subscribed_s, left_s, faults)
    for other in (other for other in delivery.consumers if other.tags != owner.tags):
        met_s = max(subscribed_s, history.subscribed_s(other, topic))
        for began_s, ended_s in calm_periods(met_s, min(left_s, history.leaves_s(other)), faults):
            if began_s + RECORDING_S < ended_s:
                yield began_s, ended_s + IN_FORCE_S
