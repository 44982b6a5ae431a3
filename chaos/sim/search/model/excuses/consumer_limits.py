"""How the limitations that concern consumers show in a history."""

from itertools import combinations, product
from math import inf

from chaos.sim.search.model.cases import Case, Rule
from chaos.sim.search.model.excuses.excuse import OVERTAKINGS, REPEATS, REPLAYS, SKIPS, clause
from chaos.sim.search.model.filters import may_be_unknown, may_be_unwanted
from chaos.sim.search.model.history import (
    HEARTBEAT_S,
    PERIODIC_GROUP,
    QUEUE_COMMANDS,
    RARE_PERIOD_S,
    RECOVERY_S,
    SET_UP_S,
    Consumer,
    Kind,
    Run,
)
from chaos.sim.search.model.limitations import Limitation

LOCK_S = 30
"""An ordered push consumer stops using a lock that it has not renewed for this long."""
REGISTRATION_S = 5
"""A gRPC consumer is known to its leaders within this time."""
HANDOVER_S = 15
"""A push consumer waits this long for the previous owner of a queue."""


@clause(*REPEATS, Rule.DEATH, of=Limitation.UNCONFIRMED_OUTCOME)
def consumer_killed(case: Case) -> object:
    """The consumer ended before it had reported the outcome."""
    return any(
        (consumer.was_killed or run.outcome == "interrupted")
        and case.history.leaves_s(consumer) <= case.ended_s
        and (
            consumer.kind.pulls
            or consumer.kind.is_grpc
            or case.history.leaves_s(consumer) < run.ended_s + 1
        )
        for run in case.delivery.runs
        for consumer in [run.consumer]
    ) or any(
        consumer.was_killed and consumer.kind.is_grpc and consumer.ended_s <= case.ended_s
        for consumer in case.delivery.consumers
    )


@clause(*REPEATS, Rule.DEATH, Rule.JOBS, of=Limitation.UNCONFIRMED_OUTCOME)
def response_lost(case: Case) -> object:
    """A fault interrupted a delivery, or the report of its outcome."""
    if case.rule is Rule.DEATH and case.delivery.failures() + 8 < case.delivery.attempts_allowed[0]:
        return False
    return case.faults()


@clause(Rule.OVERLAP, of=Limitation.LEASE_LOST)
def lease_lost_in_an_outage(case: Case) -> object:
    """The first run's lease or lock could not be renewed, so its message was delivered again."""
    consumer = case.runs[0].consumer
    if not case.has_repeat:
        return False
    if not consumer.kind.is_ordered:
        return case.faults(case.message.began_s)
    lease_s = LOCK_S if consumer.kind.pulls else consumer.lease_s
    return any(
        fault.began_s < case.ended_s - lease_s / 2 and fault.ended_s > case.began_s - lease_s
        for fault in case.history.faults
    )


@clause(*REPEATS, Rule.DEATH, Rule.OVERLAP, of=Limitation.LEASE_NOT_RENEWED)
def grpc_lease_exceeded(case: Case) -> object:
    """A simple consumer's run outlasted its invisible time."""
    if case.rule is Rule.OVERLAP and not case.has_repeat:
        return False
    return any(
        run.consumer.kind.is_grpc
        and min(run.ended_s, case.ended_s) - run.began_s > 0.9 * run.consumer.lease_s
        for run in (case.runs[:1] if case.rule is Rule.OVERLAP else case.delivery.runs)
    )


@clause(Rule.STALL, of=Limitation.LEASE_LEFT_BEHIND)
def lease_or_lock_left_behind(case: Case) -> object:
    """A fault or the end of a consumer left a lease or a lock that had not expired yet."""
    return case.faults(case.began_s - 60) or any(
        (consumer.was_killed or consumer.kind.is_grpc)
        and case.began_s - 60 < consumer.ended_s < case.ended_s
        for consumer in case.history.consumers
        if consumer.group == case.delivery.group
    )


@clause(*REPEATS, Rule.OVERLAP, of=Limitation.QUEUE_MOVES)
def queue_handed_over(case: Case) -> object:
    """A push consumer gave up a queue during a long run, or between the attempts of a message."""
    runs = case.delivery.runs
    if case.rule is Rule.OVERLAP and case.runs[0].consumer.kind.is_ordered:
        return False
    # A consumer also gives up a queue that has left the route, and then forgets its attempts.
    if case.runs and runs[0].consumer.kind is Kind.ORDERED_PUSH and case.runs[0].outcome == "retry":
        since_s = runs[0].began_s - case.history.route_age_s
        if case.has_command(*QUEUE_COMMANDS, since_s=max(SET_UP_S, since_s)):
            return True
    return any(
        run.consumer.kind.pulls
        and any(
            c is not run.consumer and c.overlaps(run.began_s, case.ended_s)
            for c in case.delivery.consumers
        )
        and (
            run.ended_s - run.began_s > 9
            or (run.consumer.kind.is_ordered and run.outcome == "retry")
        )
        for run in runs
    )


@clause(Rule.REDELIVERY, of=Limitation.QUEUE_MOVES)
def queue_read_by_two_consumers(case: Case) -> object:
    """Another push consumer had read the queue before the commit, or has overwritten that."""
    run, later = case.runs
    if not (run.consumer.kind.pulls and later.consumer.kind.pulls):
        return False
    others = [
        consumer
        for consumer in case.delivery.consumers
        if consumer.kind is Kind.PUSH
        and consumer is not run.consumer
        and consumer.overlaps(run.confirmed_s - RECOVERY_S, run.confirmed_s)
    ]
    return others and any(
        fault.overlaps(case.message.began_s - HANDOVER_S - RECOVERY_S, run.confirmed_s)
        for fault in case.faults(0)
    )


@clause(*REPEATS, Rule.OVERLAP, of=Limitation.MIXED_KINDS)
def kind_of_consumer_changed(case: Case) -> object:
    """Consumers that do not share their progress, or their locks, both had the message."""
    messages = [case.message, *(case.history.messages[run.message] for run in case.runs)]
    since_s = min(message.began_s for message in messages)
    consumers = [c for c in case.delivery.consumers if c.overlaps(since_s, case.ended_s)]
    if case.rule is Rule.OVERLAP and all(run.consumer.kind.is_ordered for run in case.runs):
        return not all(consumer.kind.is_ordered for consumer in consumers)
    for one, other in combinations(consumers, 2):
        are_mixed = one.kind.pulls != other.kind.pulls
        share_no_locks = {one.kind, other.kind} == {Kind.PUSH, Kind.ORDERED_PUSH}
        pops_unregistered = are_mixed and (one.kind.is_grpc or other.kind.is_grpc)
        if (pops_unregistered or share_no_locks) and one.overlaps(other.began_s, other.ended_s):
            return True
        is_ordered = one.kind.is_ordered or other.kind.is_ordered
        if is_ordered and (are_mixed or (case.rule is Rule.ATTEMPT and one.kind != other.kind)):
            return True
    return False


@clause(Rule.REDELIVERY, of=Limitation.MIXED_KINDS)
def finished_by_another_kind(case: Case) -> object:
    """A consumer of another kind did not see the acknowledgement."""
    run, later = case.runs
    kinds = {run.consumer.kind, later.consumer.kind}
    pops_unregistered = any(kind.pulls for kind in kinds) and any(
        _may_precede_registration(case, popped) for popped in case.runs
    )
    share_no_locks = kinds == {Kind.PUSH, Kind.ORDERED_PUSH}
    if (pops_unregistered or share_no_locks) and later.consumer.began_s < run.confirmed_s:
        return True
    is_fair = any(consumer.is_fair for consumer in case.delivery.consumers)
    if run.consumer.kind.pulls or not (run.consumer.kind.is_ordered or is_fair):
        return False
    # Push consumers start at the first message that ordered or fair pops have not finished.
    runs = [other for other in case.history.runs if other.consumer in case.delivery.consumers]
    finished = {other.message for other in runs if other.confirmed_s <= run.confirmed_s}
    has_pushed = any(r.consumer.kind.pulls and r.overlaps(run.began_s, later.began_s) for r in runs)
    return has_pushed and any(
        other.place.queue == run.place.queue
        and other.place.offset < run.place.offset
        and other.message not in finished
        for other in runs
    )


def _may_precede_registration(case: Case, run: Run) -> bool:
    """Check whether the leader may not have known the gRPC consumer that popped a message."""
    since_s = run.began_s - HEARTBEAT_S
    return run.consumer.kind.is_grpc and (
        run.began_s < run.consumer.began_s + REGISTRATION_S
        or any(fault.overlaps(since_s, run.began_s) for fault in case.history.disturbances())
    )


@clause(*REPLAYS, Rule.OVERLAP, of=Limitation.MIXED_KINDS)
def topic_taken_back_by_pop_consumers(case: Case) -> object:
    """Pop consumers returned before the last commit of the push consumers."""
    if case.rule is Rule.OVERLAP and not case.has_repeat:
        return False
    if case.rule is Rule.REDELIVERY and all(run.consumer.kind.pulls for run in case.runs):
        return False
    pushes = [consumer for consumer in case.delivery.consumers if consumer.kind.pulls]
    pops = [consumer for consumer in case.delivery.consumers if not consumer.kind.pulls]
    # The late commit of an earlier message can also make the pops read this one again.
    runs = case.history.runs
    if case.rule is Rule.REDELIVERY:
        runs = [run for run in runs if run.place.queue == case.runs[1].place.queue]
    commits = [run.confirmed_s for run in runs if run.consumer in pushes]
    commits = [at_s for at_s in commits if at_s > case.message.began_s]
    return commits and any(
        first.overlaps(push.began_s, push.ended_s)
        and case.history.leaves_s(first) < returning.joined_s
        and returning.overlaps(case.message.began_s, min(case.ended_s, max(commits)))
        and any(other.overlaps(returning.began_s, returning.joined_s) for other in pushes)
        for first, returning, push in product(pops, pops, pushes)
    )


@clause(Rule.OVERLAP, of=Limitation.MIXED_KINDS)
def retry_of_an_unordered_consumer(case: Case) -> object:
    """The retry of an unordered consumer does not block its key."""
    return case.other is not case.delivery and any(
        not run.consumer.kind.is_ordered and run.began_s < case.began_s
        for delivery in (case.delivery, case.other)
        if delivery
        for run in delivery.runs
    )


@clause(Rule.LEFTOVER, of=Limitation.MIXED_KINDS)
def committed_during_an_ordered_lease(case: Case) -> object:
    """A push consumer's commit was ignored because of an ordered lease in its queue."""
    runs = [run for run in case.history.runs if run.consumer in case.delivery.consumers]
    pops = [c for c in case.delivery.consumers if c.kind.is_ordered and not c.kind.pulls]
    return any(
        run.consumer.kind is Kind.PUSH and run.overlaps(pop.began_s, pop.ended_s + pop.lease_s)
        for run in runs
        for pop in pops
    )


@clause(*REPLAYS, Rule.OVERLAP, of=Limitation.MIXED_KINDS)
def reset_left_to_a_broadcast(case: Case) -> object:
    """A broadcasting consumer received a reset that was meant for the clustering ones."""
    resets = ("purgeQueue", "skipAccumulatedMessage", "resetOffsetByTime", "cloneGroupOffset")
    return case.delivery.clustering_neighbours and case.has_command(*resets, since_s=0)


@clause(Rule.STALL, of=Limitation.MIXED_SUBSCRIPTIONS)
def reserved_for_another_filter(case: Case) -> object:
    """The queue waited at a message for another filter."""
    consumers = [c for c in case.delivery.consumers if c.began_s < case.ended_s]
    may_wait = any(c.kind.is_ordered or not c.shares_tags for c in consumers)
    return may_wait and len({c.tags for c in consumers}) > 1


@clause(Rule.STALL, of=Limitation.MIXED_SUBSCRIPTIONS)
def assigned_to_a_consumer_of_other_topics(case: Case) -> object:
    """The queue was assigned to a push consumer that does not read its topic."""
    consumers = [c for c in _consumers_of_group(case) if c.overlaps(case.began_s, case.ended_s)]
    return any(
        one.topics != other.topics and {*one.topics} & {*other.topics}
        for one, other in combinations(consumers, 2)
        if one.kind.pulls or other.kind.pulls
    )


@clause(Rule.STALL, of=Limitation.MIXED_SUBSCRIPTIONS)
def behind_the_retry_of_another_topic(case: Case) -> object:
    """The retry waited behind one for another consumer's topic."""
    consumers = [c for c in _consumers_of_group(case) if c.began_s < case.ended_s]
    is_retry = case.delivery.runs[0].began_s < case.ended_s
    pulls = any(consumer.kind.pulls for consumer in consumers)
    return is_retry and pulls and len({consumer.topics for consumer in consumers}) > 1


def _consumers_of_group(case: Case) -> list[Consumer]:
    consumers = (c for c in case.history.consumers if c.group == case.delivery.group)
    return [consumer for consumer in consumers if consumer.kind is not Kind.BROADCAST]


@clause(*SKIPS, of=Limitation.FILTER_UNKNOWN)
def filter_unknown_in_an_outage(case: Case) -> object:
    """A fault kept the only filter that accepts the message from its broker group."""
    faults = case.history.faults
    return faults and (may_be_unwanted(case, faults) or may_be_unknown(case))


@clause(Rule.OVERLAP, of=Limitation.RESEND_BESIDE_A_LOCK)
def resent_beside_a_push_consumer(case: Case) -> object:
    """One of the two runs was of a resent dead letter, and one was in a push consumer."""
    return any(run.consumer.kind.pulls for run in case.runs) and any(
        delivery and delivery.was_given_up(run.began_s)
        for delivery, run in zip((case.delivery, case.other), case.runs, strict=True)
    )


@clause(Rule.DROPPED, of=Limitation.RETRY_SURVIVES_A_PURGE)
def retry_of_a_push_consumer(case: Case) -> object:
    """A push consumer may have sent the message back."""
    return any(c.kind.pulls and c.began_s <= case.ended_s for c in case.delivery.consumers) and any(
        c.began_s <= case.began_s for c in case.delivery.consumers
    )


@clause(Rule.LEFTOVER, of=Limitation.CONSUMER_UNKNOWN)
def offsets_deleted_by_a_new_leader(case: Case) -> object:
    """The offsets were deleted just after a fault, while a push consumer was running."""
    return any(consumer.kind.pulls for consumer in case.delivery.consumers) and any(
        fault.overlaps(deletion.began_s - 30, case.history.effect_until_s(deletion))
        for deletion in case.commands("deleteSubGroup", "unsubscribeGroup", since_s=0)
        for fault in case.history.disturbances()
        if case.states == {"inFlight"}
    )


@clause(*SKIPS, of=Limitation.FIRST_TICKS)
def periodic_job_never_started(case: Case) -> object:
    """Every earlier worker stopped before it could reach the job."""
    return case.message.topic == PERIODIC_GROUP and all(
        (
            any(
                fault.overlaps(worker.ended_s - 10, worker.ended_s) for fault in case.history.faults
            )
            or case.has_command("wipeWritePerm", since_s=0)
        )
        and not any(run.consumer is worker for run in case.history.runs)
        for worker in case.delivery.consumers
        if worker.joined_s < case.message.began_s
    )


@clause(*OVERTAKINGS, of=Limitation.FIRST_TICKS)
def first_ticks_caught_up_by_several_workers(case: Case) -> object:
    """A worker that had started after the tick was the first to catch up."""
    workers = case.delivery.consumers
    first_run_s = min((r.began_s for r in case.history.runs if r.consumer in workers), default=inf)
    is_hindered = any(fault.began_s < first_run_s for fault in case.faults(0)) or any(
        case.delivery.commands_between(0, first_run_s, "wipeWritePerm", "retireBrokerGroup")
    )
    return (
        is_hindered
        and case.message.topic == PERIODIC_GROUP
        and any(
            case.message.began_s < min(worker.joined_s, first_run_s)
            and worker.began_s < first_run_s
            for worker in workers
        )
    )


@clause(Rule.COPY, *REPLAYS, of=Limitation.TICK_FORGOTTEN)
def tick_deleted(case: Case) -> object:
    """A late timer did not find its tick in the topic."""
    is_trimmed = case.history.is_trimmed and case.history.period_s == RARE_PERIOD_S
    if case.rule is Rule.REDELIVERY and not case.is_of_another_copy:
        return False
    return case.message.topic == PERIODIC_GROUP and (is_trimmed or case.has_command("deleteTopic"))
