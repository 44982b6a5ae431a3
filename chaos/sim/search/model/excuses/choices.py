"""The intended effects of what applications choose: starts, filters, recalls and broadcasts."""

from math import inf

from attrs import evolve

from chaos.sim.search.model.cases import Case, Rule
from chaos.sim.search.model.excuses.excuse import REPLAYS, SKIPS, effect
from chaos.sim.search.model.filters import may_be_unwanted
from chaos.sim.search.model.history import (
    DEAD_LETTERS,
    PERIODIC_GROUP,
    QUEUE_COMMANDS,
    RARE_PERIOD_S,
    SET_UP_S,
)


@effect(*SKIPS, page="guide/features/retention")
def trimmed_when_finished(case: Case) -> object:
    """delete only finished messages"""
    delivery = case.delivery
    return case.history.is_trimmed and (
        (case.message.began_s < delivery.joined_s and delivery.has_earlier_reader)
        or delivery.is_broadcast
        or delivery.precedes_a_return
        or (any(delivery.commands("resetOffsetByTime")) and delivery.may_have_ended(inf))
    )


@effect(*SKIPS, page="guide/applications/client")
def older_than_a_start_at_the_end(case: Case) -> object:
    """it skips the messages that were stored before the group first subscribed"""
    delivery = case.delivery
    return any(consumer.starts_last for consumer in delivery.consumers) and (
        case.message.began_s < delivery.joined_s or delivery.precedes_a_return
    )


@effect(Rule.LOSS, page="reference/consuming")
def own_dead_letter_given_up(case: Case) -> object:
    """the existing dead letter stays and no copy is stored"""
    return case.message.topic == DEAD_LETTERS + case.delivery.group and case.delivery.was_given_up()


@effect(*SKIPS, page="guide/features/delays")
def recalled(case: Case) -> object:
    """Cancelling a message before it is due"""
    return case.message.recall


@effect(*SKIPS, page="reference/consuming")
def wanted_by_no_filter_in_force(case: Case) -> object:
    """A message that no filter in force accepts is skipped."""
    return may_be_unwanted(case, faults=())


@effect(Rule.FILTER, page="reference/pop")
def retry_with_another_filter(case: Case) -> object:
    """Filters do not apply to a retry that has failed, was interrupted or was resent"""
    return any(
        consumer.accepts(case.message) and consumer.began_s <= case.ended_s
        for consumer in case.delivery.consumers
    )


@effect(Rule.DEATH, page="decisions/worker-consumers")
def retry_without_its_tag(case: Case) -> object:
    """If its tag is not in force, it becomes a dead letter"""
    return any(not consumer.accepts(case.message) for consumer in case.delivery.consumers)


@effect(*SKIPS, page="guide/applications/client")
def missed_by_a_broadcast(case: Case) -> object:
    """by default misses the messages that were sent while it was stopped"""
    delivery = case.delivery
    if not delivery.is_broadcast:
        return False
    (consumer,) = delivery.consumers
    return (
        case.message.began_s < consumer.joined_s
        or delivery.was_given_up()
        or (consumer.ended_s < inf and (delivery.runs or not delivery.was_passed_by(consumer)))
    )


@effect(Rule.DROPPED, page="guide/operations/topics-and-groups")
def purged_before_a_broadcast(case: Case) -> object:
    """They store their own offsets"""
    return "purgeQueue" in case.text and case.delivery.is_broadcast


@effect(
    *REPLAYS,
    *(Rule.DEATH, Rule.FILTER, Rule.OVERLAP, Rule.LOSS, Rule.STALL),
    page="reference/consuming",
)
def dead_letter_consumed(case: Case) -> object:
    """For push consumers, the dead letter's retry count continues"""
    delivery, message = case.delivery, case.message
    if not message.is_dead_letter:
        return False
    if case.rule is Rule.LOSS:  # A broadcasting consumer drops what it has given up.
        return delivery.is_broadcast and delivery.failures()
    if case.rule is Rule.STALL:  # What has been given up waits for a resend.
        return any(letter.stored_s < case.began_s for letter in delivery.letters)
    if case.rule is Rule.REDELIVERY:
        return message.copies > 1 and case.is_of_another_copy
    if message.copies > 1 or case.rule is Rule.OVERLAP:
        return message.copies > 1
    return case.rule is Rule.REPEAT or any(c.kind.pulls for c in delivery.consumers)


@effect(*SKIPS, page="guide/applications/periodic")
def tick_superseded(case: Case) -> object:
    """Older ticks are skipped with a warning."""
    history, tick_s = case.history, case.message.began_s
    if case.message.topic != PERIODIC_GROUP or history.period_s != RARE_PERIOD_S:
        return False
    # The tick is owed if any worker could have enqueued it before the next one was due.
    for worker in case.delivery.consumers:
        began_s = max(tick_s, worker.joined_s)
        ended_s = min(tick_s + history.period_s, history.leaves_s(worker))
        period = evolve(case, began_s=began_s, ended_s=began_s + 2)
        is_hindered = period.faults(began_s - history.route_age_s) or any(
            command.began_s > SET_UP_S
            for command in period.commands(*QUEUE_COMMANDS, "updateSubGroup", since_s=0)
        )
        if period.ended_s < ended_s and not is_hindered:
            return False
    return not case.delivery.runs
