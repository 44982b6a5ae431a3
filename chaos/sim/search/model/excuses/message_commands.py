"""The intended effects of the commands that drop, replay or restore messages."""

from math import inf

from chaos.sim.search.model.cases import Case, Rule
from chaos.sim.search.model.excuses.excuse import (
    MOVES,
    OVERTAKINGS,
    REPEATS,
    REPLAYS,
    SKIPS,
    effect,
)
from chaos.sim.search.model.history import (
    DEAD_LETTERS,
    PERIODIC_GROUP,
    QUEUE_COMMANDS,
    SET_UP_S,
    Command,
    Fault,
    Kind,
)

TIMER_REPAIR_S = 40
"""A worker replaces a periodic job's missing timer within this time."""

UNDONE = tuple(rule for rule in Rule if rule not in (Rule.RECOVERY, Rule.LEFTOVER, Rule.DEAD_COUNT))
"""A loss of writes can break any rule, except those about the end of a run."""


def _breaks_an_ordered_lease(case: Case) -> bool:
    return case.rule is Rule.OVERLAP and all(run.consumer.kind.is_ordered for run in case.runs)


def _may_drop(case: Case, command: Command) -> bool:
    """Check whether a command that counts the due messages first may have dropped this one."""
    # A scheduled message that becomes due during the command arrives after the count.
    return command.may_cost(case.message) or case.message.due_s + 1 >= command.began_s


@effect(*SKIPS, page="guide/operations/jobs")
def purged(case: Case) -> object:
    """A purge drops everything that the group"""
    purges = case.commands("purgeQueue", since_s=max(case.skippable_s, case.message.due_s))
    return any(_may_drop(case, purge) for purge in purges)


@effect(*SKIPS, page="guide/operations/jobs")
def purged_before_it_was_due(case: Case) -> object:
    """`--scheduled` also drops the topic's scheduled messages, for every group."""
    message = case.message
    delivered_s = message.ended_s + message.delay_s + 1
    for fault in sorted(case.faults(), key=lambda fault: fault.began_s):
        if fault.began_s <= delivered_s:
            delivered_s = max(delivered_s, fault.recovered_s)
    return message.delay_s and any(
        "--scheduled" in purge.words and purge.option("-t") == message.topic
        for purge in case.history.commands_between(
            message.began_s, min(case.ended_s, delivered_s), "purgeQueue"
        )
    )


@effect(*SKIPS, page="reference/guarantees")
def skipped_by_a_reset(case: Case) -> object:
    """by resetting or copying the group's offsets"""
    since_s = max(case.skippable_s, case.message.due_s)
    resets = "skipAccumulatedMessage", "cloneGroupOffset", "resetOffsetByTime"
    return any(
        reset.name != "resetOffsetByTime" or reset.time_s >= case.message.due_s - 1
        for reset in case.commands(*resets, since_s=since_s)
        if _may_drop(case, reset)
    )


@effect(
    *REPLAYS,
    *(Rule.DROPPED, Rule.DEATH, Rule.OVERLAP, Rule.JOBS),
    page="guide/operations/topics-and-groups",
)
def replayed(case: Case) -> object:
    """To process messages again, reset the group's offsets"""
    message = case.message
    # If its dead letter is resent too, there are two copies, and only order keeps them apart.
    is_unordered = not (message.key and all(run.consumer.kind.is_ordered for run in case.runs))
    has_copy = is_unordered and case.has_command("resendDeadLetters", since_s=message.began_s)
    if _breaks_an_ordered_lease(case) and not has_copy:
        return False
    has_unknown_time = message.is_transaction or message.topic == PERIODIC_GROUP
    stored_s = inf if has_unknown_time else message.ended_s + message.delay_s + 1
    return any(
        reset.name == "cloneGroupOffset" or reset.time_s <= stored_s
        for reset in case.commands("resetOffsetByTime", "cloneGroupOffset", since_s=message.began_s)
        if reset.option("-b") in ("", *case.delivery.brokers)
    )


@effect(*SKIPS, page="guide/operations/jobs")
def cancelled(case: Case) -> object:
    """running or cancelling it affects every consumer group"""
    commands = case.history.commands_between(case.message.began_s, case.ended_s, "cancelJob")
    return any(command.job == case.message.name for command in commands)


@effect(
    *(Rule.PHANTOM, Rule.EARLY, Rule.EARLY_RETRY, Rule.JOBS),
    *(Rule.REPEAT, Rule.REDELIVERY, *OVERTAKINGS, Rule.COPY),
    page="guide/operations/jobs",
)
def run_by_hand(case: Case) -> object:
    """`runJob` delivers a retrying or scheduled message immediately"""
    is_tick = case.message.topic == PERIODIC_GROUP
    if case.rule in (*OVERTAKINGS, Rule.COPY, Rule.REDELIVERY) and not is_tick:
        return False  # Only a periodic job gets an additional run, which can precede a due tick.
    names = (case.message.name, "a tick" if is_tick else None)
    commands = case.history.commands_between(0, case.ended_s, "runJob")
    return any(command.job in names for command in commands)


@effect(*SKIPS, page="reference/worker")
def timer_dropped(case: Case) -> object:
    """Its tick may be skipped, as may those of the following 40 s."""
    if case.message.topic != PERIODIC_GROUP:
        return False
    # Only a running worker replaces the timer.
    tick_s, needed_s = case.message.began_s, TIMER_REPAIR_S + case.history.period_s
    ends = [(worker, min(worker.ended_s, tick_s)) for worker in case.delivery.consumers]
    since_s = max((s - needed_s for worker, s in ends if worker.joined_s < s - needed_s), default=0)
    names = ("purgeQueue", "cancelJob", "skipAccumulatedMessage", "resetOffsetByTime")
    losses = (fault.loses_since_s < inf for fault in case.faults(since_s))
    commands = case.commands(*names, since_s=since_s)
    return any(losses) or any(command.option("-s") != "0" for command in commands)


@effect(Rule.LOSS, page="guide/operations/jobs")
def discarded(case: Case) -> object:
    """A discarded dead letter cannot be resent"""
    delivery, message = case.delivery, case.message
    groups = (delivery.group, message.topic.removeprefix(DEAD_LETTERS))
    return any(
        command.option("-g") in groups
        and command.job in ("", "a tick" if message.name.startswith("tick-") else message.name)
        and (delivery.letters or delivery.was_given_up(command.ended_s + 30))
        for command in case.history.commands_between(message.began_s, inf, "discardDeadLetters")
    )


@effect(
    *REPLAYS, Rule.DROPPED, Rule.FILTER, Rule.COPY, Rule.STORED_ORDER, page="guide/features/retries"
)
def resent(case: Case) -> object:
    """Only this consumer group receives the messages again, with their retry count reset"""
    delivery, message = case.delivery, case.message
    resends = list(case.history.commands_between(0, case.ended_s, "resendDeadLetters"))
    if case.rule is Rule.REDELIVERY and not case.is_of_another_copy:
        return False
    if any(resend.option("--to") == message.topic for resend in resends):
        return not case.runs or delivery.letters or delivery.was_given_up(case.ended_s)
    if message.is_dead_letter:
        return resends
    is_new_life = not case.runs or (
        case.runs[0].outcome != "ack"
        and (case.rule is not Rule.ATTEMPT or case.runs[1].attempt == 1)
    )
    # Deleting the retry topic forgets the key with which a repeated resend is recognised.
    is_new_life = is_new_life or case.has_command("deleteTopic", "deleteSubGroup")
    return (
        any(resend.option("-g") == delivery.group for resend in resends)
        and (delivery.letters or delivery.was_given_up(case.ended_s))
        and (is_new_life or len(delivery.letters) > 1)
    )


@effect(*SKIPS, Rule.OVERLAP, page="guide/operations/topics-and-groups")
def topic_deleted(case: Case) -> object:
    """Deleting a topic removes its messages"""
    delivery = case.delivery
    return any(
        deletion.may_cost(case.message)
        or (deletion.ended_s < delivery.joined_s and delivery.has_earlier_reader)
        for deletion in case.commands("deleteTopic", since_s=case.message.began_s)
    )


@effect(
    *SKIPS,
    *REPLAYS,
    *(Rule.DROPPED, Rule.DEATH, Rule.OVERLAP),
    page="guide/operations/topics-and-groups",
)
def group_forgotten(case: Case) -> object:
    """the command also removes the subscriptions, offsets, retries, dead letters and in-flight"""
    delivery, message = case.delivery, case.message
    has_copy = message.is_dead_letter or case.has_command("resendDeadLetters", since_s=0)
    if _breaks_an_ordered_lease(case) and not has_copy:  # Leases in a retry topic are deleted.
        return False
    departures = delivery.departures(since_s=message.began_s, until_s=case.ended_s)
    if case.rule not in SKIPS:
        return departures
    # The group reads the topic again, so it loses only what had moved to its own topics.
    return any(
        departure.may_cost(message)
        and (message.is_dead_letter or delivery.has_run(case.history.effect_until_s(departure)))
        for departure in departures
        if departure.name == "unsubscribeGroup" or departure.option("-r") == "true"
    )


@effect(Rule.COUNT, Rule.JOBS, page="reference/consuming")
def counted_while_unsubscribed(case: Case) -> object:
    """The group subscribes again as a new group if such a consumer starts"""
    delivery = case.delivery
    return any(
        case.message.began_s < delivery.returned_s(departure)
        for departure in delivery.departures(since_s=0, until_s=case.ended_s)
    )


@effect(*OVERTAKINGS, Rule.OVERLAP, Rule.ATTEMPT, page="guide/features/pop")
def order_deleted_with_the_settings(case: Case) -> object:
    """A gRPC consumer pops in order if its group has `consumeMessageOrderly`."""
    return any(
        consumer.kind is Kind.ORDERED_GRPC
        and consumer.overlaps(case.message.began_s, case.ended_s)
        and any(case.delivery.commands_between(consumer.began_s, case.ended_s, "deleteSubGroup"))
        for consumer in case.delivery.consumers
    )


@effect(*UNDONE, page="reference/guarantees")
def writes_lost(case: Case) -> object:
    """can lose acknowledged writes. So can the"""
    losses = (fault for fault in case.faults(0) if fault.loses_since_s < inf)
    return any(_lost_its_writes(case, loss) or _lost_a_definition(case, loss) for loss in losses)


def _lost_its_writes(case: Case, loss: Fault) -> bool:
    message, delivery = case.message, case.delivery
    is_lost = loss.loses(message, delivery.brokers)
    if case.rule in (*SKIPS, Rule.ORDER):
        return is_lost or (bool(delivery.letters) and message.began_s <= loss.ended_s)
    if case.rule is Rule.SEND:  # The commit is refused, because the half message is lost.
        return message.is_transaction and is_lost
    if case.rule is Rule.MOVE and case.history.has_kept(message.topic):
        return False  # A broker group still has the topic's list of queues.
    if case.rule is Rule.REDELIVERY:
        return (is_lost and case.is_of_another_copy) or _lost_the_progress(case, loss)
    if case.rule is Rule.OVERLAP and not case.has_moved_key:
        return case.has_repeat or (is_lost and case.ended_s > loss.began_s)
    return message.began_s <= loss.ended_s + case.history.route_age_s


def _lost_the_progress(case: Case, loss: Fault) -> bool:
    """Check whether a loss may have undone the delivery of a confirmed run, or its confirmation."""
    run, consumer = case.runs[0], case.runs[0].consumer
    if run.confirmed_s < loss.loses_since_s - 1 or case.message.began_s > loss.ended_s:
        return False
    # A consumer that has kept running can still have messages from before the loss.
    return consumer.began_s < loss.ended_s and (
        consumer.kind.pulls or run.began_s < loss.ended_s + consumer.lease_s
    )


def _lost_a_definition(case: Case, loss: Fault) -> bool:
    """Check whether the case follows from a change of queues or settings that has been undone."""
    since_s = loss.loses_since_s - 1
    if case.rule in (Rule.LOSS, Rule.REDELIVERY):
        return False
    if case.rule in MOVES and not case.has_moved_key:
        return any(case.delivery.commands_between(since_s, loss.ended_s, "updateSubGroup")) and any(
            consumer.kind is Kind.ORDERED_GRPC for consumer in case.delivery.consumers
        )
    if case.rule in MOVES and case.history.has_kept(case.message.topic):
        since_s = max(since_s, SET_UP_S)
    names = ("updateSubGroup", *QUEUE_COMMANDS)
    return case.rule not in REPEATS and any(
        case.delivery.commands_between(since_s, loss.ended_s, *names)
    )
