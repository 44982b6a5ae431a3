"""Every reason for which the model lets a rule be broken, and what the generator avoids.

Invariant: Each entry quotes the sentence of the manual that allows it, and a test finds it there.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from itertools import combinations
from math import inf

from attrs import frozen

from chaos.sim.search.model.cases import Case, Rule
from chaos.sim.search.model.history import DEAD_LETTERS, EPOCH_S, PERIOD_S, PERIODIC_GROUP, Kind

SET_UP_S = 2.4
"""Until this time, commands only create the topics."""
ROUTE_AGE_S = 35.0
"""How long a client may use a route that has changed."""

SKIPS = (Rule.LOSS, Rule.ORDER)
"""A message that the group skips is also overtaken."""
REPEATS = (Rule.REPEAT, Rule.EARLY_RETRY, Rule.ATTEMPT)
"""A message that is delivered twice has two sequences of attempts."""

UNDONE = tuple(rule for rule in Rule if rule not in (Rule.RECOVERY, Rule.LEFTOVER, Rule.DEAD_COUNT))
"""A loss of writes can break any rule, except those about the end of a run."""

QUEUE_COMMANDS = (
    *("updateTopic", "updateTopicPerm", "deleteTopic", "resizeTopic", "spreadTopics", "import"),
    *("wipeWritePerm", "addWritePerm", "retireBrokerGroup", "removeBrokerGroup"),
)
_KEYS_MOVE = re.compile("Changing the queues of|keys (also )?move ")
MEMBER_COMMANDS = (
    *("transferLeader", "addMember", "removeMember", "replaceMember", "site switch"),
    *("machine add", "machine remove", "machine replace", "machine balance", "site promote"),
)


@frozen
class Excuse:
    rules: tuple[Rule, ...]
    applies: Callable[[Case], object]
    page: str = ""

    @property
    def name(self) -> str:
        return self.applies.__name__


_excuses: list[Excuse] = []


def excuse(*rules: Rule, page: str) -> Callable[[Callable[[Case], object]], None]:
    """Register a function whose docstring is a quotation from that page of the manual."""
    return lambda applies: _excuses.append(Excuse(rules, applies, page))


# ---- decisions of operators


@excuse(*SKIPS, page="guide/operations/jobs")
def purged(case: Case) -> object:
    """A purge drops everything that the group"""
    return case.has_command("purgeQueue", since_s=max(case.began_s, case.message.due_s)) or any(
        "--scheduled" in purge.words
        and purge.option("-t") == case.message.topic
        and (case.message.delay_s or case.message.topic == PERIODIC_GROUP)
        and case.history.effect_until_s(purge) >= case.message.began_s
        for purge in case.history.commands
    )


@excuse(*SKIPS, page="reference/guarantees")
def skipped_by_a_reset(case: Case) -> object:
    """by resetting or copying the group's offsets"""
    since_s = max(case.began_s, case.message.due_s)
    return case.has_command("skipAccumulatedMessage", "cloneGroupOffset", since_s=since_s) or any(
        int(reset.option("-s")) / 1000 - EPOCH_S >= case.message.due_s - 1
        for reset in case.commands("resetOffsetByTime", since_s=since_s)
    )


@excuse(*REPEATS, Rule.DROPPED, Rule.DEATH, Rule.OVERLAP, page="guide/operations/topics-and-groups")
def replayed(case: Case) -> object:
    """To process messages again, reset the group's offsets"""
    if case.rule is Rule.OVERLAP and case.runs[0].consumer.kind.is_ordered:
        return False
    message = case.message
    return case.has_command("cloneGroupOffset", since_s=message.began_s) or any(
        int(reset.option("-s")) / 1000 - EPOCH_S <= message.ended_s + message.delay_s + 1
        or message.is_transaction
        or message.topic == PERIODIC_GROUP
        for reset in case.commands("resetOffsetByTime", since_s=message.began_s)
    )


@excuse(*SKIPS, page="guide/operations/jobs")
def cancelled(case: Case) -> object:
    """running or cancelling it affects every consumer group"""
    return any(
        command.name == "cancelJob" and command.job == case.message.name
        for command in case.history.commands
    )


@excuse(Rule.EARLY, Rule.EARLY_RETRY, Rule.REPEAT, Rule.JOBS, page="guide/operations/jobs")
def run_by_hand(case: Case) -> object:
    """`runJob` delivers a retrying or scheduled message immediately"""
    names = (case.message.name, "a tick" if case.message.topic == PERIODIC_GROUP else None)
    return any(
        c.name == "runJob" and (c.job in names or case.rule is Rule.JOBS)
        for c in case.history.commands
    )


@excuse(Rule.LOSS, page="guide/operations/jobs")
def discarded(case: Case) -> object:
    """A discarded dead letter cannot be resent"""
    source = case.message.topic.removeprefix(DEAD_LETTERS)
    return any(
        command.name == "discardDeadLetters"
        and command.option("-g") in (case.delivery.group, source)
        and (case.delivery.letters or case.delivery.was_given_up(command.ended_s + 30))
        for command in case.history.commands
    )


@excuse(*REPEATS, Rule.DROPPED, Rule.FILTER, page="guide/features/retries")
def resent(case: Case) -> object:
    """Only this consumer group receives the messages again, with their retry count reset"""
    delivery, is_dead_letter = case.delivery, case.message.topic.startswith(DEAD_LETTERS)
    is_new_life = not case.runs or (
        case.runs[0].outcome != "ack"
        and (case.rule is not Rule.ATTEMPT or case.runs[1].attempt == 1)
    )
    return any(
        command.name == "resendDeadLetters"
        and command.began_s <= case.ended_s
        and (
            command.option("--to")
            or is_dead_letter
            or (
                command.option("-g") == delivery.group
                and (delivery.letters or delivery.was_given_up(case.ended_s))
                and (is_new_life or len(delivery.letters) > 1)
            )
        )
        for command in case.history.commands
    )


@excuse(*SKIPS, Rule.REPEAT, page="guide/operations/topics-and-groups")
def topic_deleted(case: Case) -> object:
    """Deleting a topic removes its messages"""
    is_forgotten = case.rule is not Rule.REPEAT or case.message.is_idempotent
    return is_forgotten and case.has_command("deleteTopic", since_s=case.message.began_s)


@excuse(
    *SKIPS,
    *REPEATS,
    Rule.DROPPED,
    Rule.DEATH,
    Rule.COUNT,
    page="guide/operations/topics-and-groups",
)
def group_forgotten(case: Case) -> object:
    """the command also removes the subscriptions, offsets, retries, dead letters and in-flight"""
    source = case.message.topic.removeprefix(DEAD_LETTERS)
    for command in case.history.commands:
        drops = command.name == "unsubscribeGroup" or command.option("-r") == "true"
        if (
            (drops or command.name == "deleteSubGroup")
            and command.may_have_effect
            and command.began_s <= case.ended_s
            and command.option("-g") in (case.delivery.group, source)
        ):
            until_s = case.history.effect_until_s(command)
            has_run = any(run.began_s <= until_s for run in case.delivery.runs)
            if case.rule not in SKIPS or (drops and (has_run or source != case.message.topic)):
                return True
    return False


@excuse(*SKIPS, page="guide/operations/topics-and-groups")
def read_queues_removed(case: Case) -> object:
    """If you reduce `readQueueNums`, the messages in the removed queues are not delivered"""
    changes = case.commands("updateTopic", "import", since_s=case.message.began_s - ROUTE_AGE_S)
    return any(
        int(command.option("-r") or 1) <= case.message.queue_id and command.began_s > SET_UP_S
        for command in changes
        if command.name == "import" or command.option("-r")
    )


@excuse(*SKIPS, page="reference/sending")
def queue_left_before_it_was_owed(case: Case) -> object:
    """A consumer group that subscribes afterwards starts at the end of these queues"""
    delivery = case.delivery
    since_s = delivery.owed_since_s()
    if any(delivery.commands("unsubscribeGroup", "deleteSubGroup", "cloneGroupOffset")):
        since_s = inf
    readers = {c.group for c in case.history.consumers if case.message.topic in c.topics}
    if case.rule is Rule.ORDER or len(readers) > 1:
        since_s = max(since_s, delivery.joined_s)
    return any(
        command.began_s < since_s and case.history.effect_until_s(command) > case.message.began_s
        for command in delivery.commands("resizeTopic", "retireBrokerGroup")
        if since_s > case.message.began_s
    )


@excuse(Rule.ORDER, Rule.OVERLAP, Rule.REPEAT, page="guide/operations/topics-and-groups")
def keys_moved_with_a_warning(case: Case) -> object:
    """The `dledger` commands and the console warn about such a change"""
    since_s = min(d.message.began_s for d in (case.delivery, case.other) if d) - ROUTE_AGE_S
    if case.rule is Rule.REPEAT:
        return case.message.is_idempotent and case.has_command(*QUEUE_COMMANDS, since_s=since_s)
    if case.message.topic == PERIODIC_GROUP:
        return False
    return any(
        command.name == "removeBrokerGroup"  # The keys move back when the group returns.
        or (
            command.name != "resizeTopic"
            and _KEYS_MOVE.search(command.warnings)
            and case.history.effect_until_s(command) >= since_s
        )
        for command in case.commands(*QUEUE_COMMANDS, since_s=0)
    )


@excuse(Rule.SEND, Rule.QUEUES, page="guide/operations/topics-and-groups")
def changed_by_a_command(case: Case) -> object:
    """A command with `-c` changes every group of the cluster"""
    if case.rule is Rule.SEND:
        return case.message.producer != "probe" and (
            case.has_command(*QUEUE_COMMANDS, since_s=max(SET_UP_S, case.began_s - ROUTE_AGE_S))
            or case.has_command("wipeWritePerm", "updateTopicPerm", "retireBrokerGroup", since_s=0)
            or any(not c.succeeded for c in case.commands("resizeTopic", "deleteTopic", since_s=0))
        )
    since_s = case.began_s - (60 if case.has_fault(before_s=10) else 3)
    return any(
        command.option("-b") in ("", case.broker)
        and (command.name == "removeBrokerGroup" or case.history.effect_until_s(command) >= since_s)
        for command in case.commands(*QUEUE_COMMANDS, since_s=0)
    )


@excuse(Rule.QUEUES, page="guide/operations/topics-and-groups")
def created_by_a_send(case: Case) -> object:
    """By default, a topic is created by its first message"""
    return case.before is None and any(
        command.name == "topicRoute"
        and command.option("-t") == case.message.topic
        and not command.succeeded
        and command.overlaps(case.began_s - 6, case.ended_s)
        for command in case.history.commands
    )


@excuse(Rule.READY, page="guide/operations/jobs")
def changed_since_the_preview(case: Case) -> object:
    """If the job has run or been cancelled since you listed it"""
    command = case.command
    assert command is not None
    return (
        command.job
        or command.late_until_s
        or command.name == "unsubscribeGroup"
        or "the resize failed" in command.warnings
        or (command.name == "retireBrokerGroup" and "was not removed" in command.warnings)
        or any(
            other not in (command, command.preview)
            and other.name not in ("topicRoute", "consumerProgress", "deadLetters", "jobs")
            and case.began_s <= case.history.effect_until_s(other) + 3
            and other.began_s <= case.ended_s
            for other in case.history.commands
        )
    )


# ---- choices of applications


@excuse(*SKIPS, page="guide/features/delays")
def recalled(case: Case) -> object:
    """Cancelling a message before it is due"""
    return case.message.recall


@excuse(*SKIPS, page="guide/operations/topics-and-groups")
def skipped_by_another_filter(case: Case) -> object:
    """that consumer skips any message that does not match its own subscription"""
    message, consumers = case.message, case.delivery.consumers
    for consumer in consumers:
        if not consumer.accepts(message) and consumer.overlaps(message.began_s, case.ended_s):
            seen_s = max(consumer.began_s, message.began_s)
            is_in_force = any(
                other.accepts(message) and other.shares_tags and other.joined_s + 2 < seen_s
                for other in consumers
            )
            if not (consumer.shares_tags and is_in_force):
                return True
    return False


@excuse(Rule.FILTER, page="reference/pop")
def retry_with_another_filter(case: Case) -> object:
    """Filters do not apply to a retry that has failed, was interrupted or was resent"""
    return any(
        consumer.accepts(case.message) and consumer.began_s <= case.ended_s
        for consumer in case.delivery.consumers
    )


@excuse(Rule.DEATH, page="decisions/worker-consumers")
def retry_without_its_tag(case: Case) -> object:
    """If its tag is not in force, it becomes a dead letter"""
    return any(not consumer.accepts(case.message) for consumer in case.delivery.consumers)


@excuse(*SKIPS, page="guide/applications/client")
def missed_by_a_broadcast(case: Case) -> object:
    """by default misses the messages that were sent while it was stopped"""
    delivery = case.delivery
    return any(
        consumer.kind is Kind.BROADCAST
        and (
            consumer.ended_s < inf
            or case.message.began_s < consumer.joined_s
            or delivery.was_given_up()
        )
        for consumer in delivery.consumers
    )


@excuse(*REPEATS, Rule.DEATH, Rule.OVERLAP, page="guide/features/pop")
def lease_exceeded(case: Case) -> object:
    """If a consumer takes longer than the invisible time, another consumer may"""
    return any(
        not (run.consumer.kind.pulls or run.consumer.kind.is_worker)
        and min(run.ended_s, case.ended_s) - run.began_s > 0.9 * run.consumer.lease_s
        for run in (case.runs[:1] if case.rule is Rule.OVERLAP else case.delivery.runs)
    )


@excuse(*REPEATS, Rule.OVERLAP, page="reference/consuming")
def kind_of_consumer_changed(case: Case) -> object:
    """If a group switches between push and pop consumers"""
    consumers = [
        c for c in case.delivery.consumers if c.overlaps(case.message.began_s, case.ended_s)
    ]
    if case.rule is Rule.OVERLAP and all(run.consumer.kind.is_ordered for run in case.runs):
        return not all(consumer.kind.is_ordered for consumer in consumers)
    for one, other in combinations(consumers, 2):
        are_mixed = one.kind.pulls != other.kind.pulls
        if are_mixed and one.overlaps(other.began_s, other.ended_s):
            return True
        is_ordered = one.kind.is_ordered or other.kind.is_ordered
        if is_ordered and (are_mixed or (case.rule is Rule.ATTEMPT and one.kind != other.kind)):
            return True
    return False


@excuse(*REPEATS, Rule.OVERLAP, page="reference/client")
def queue_handed_over(case: Case) -> object:
    """the old consumer waits up to 10 s for the messages in progress to finish"""
    runs = case.delivery.runs
    if case.rule is Rule.OVERLAP and case.runs[0].consumer.kind.is_ordered:
        return False
    return any(
        run.consumer.kind.pulls
        and any(other.consumer is not run.consumer for other in runs)
        and (
            run.ended_s - run.began_s > 9
            or (run.consumer.kind.is_ordered and run.outcome == "retry")
        )
        for run in runs
    )


@excuse(Rule.DROPPED, page="guide/operations/jobs")
def retry_of_a_push_consumer(case: Case) -> object:
    """Some retries of push consumers"""
    return any(c.kind.pulls and c.began_s <= case.ended_s for c in case.delivery.consumers) and any(
        c.began_s <= case.began_s for c in case.delivery.consumers
    )


@excuse(*REPEATS, Rule.DEATH, Rule.FILTER, Rule.EARLY, page="reference/consuming")
def dead_letter_consumed(case: Case) -> object:
    """For unordered push consumers, the dead letter's retry count continues"""
    return case.message.topic.startswith(DEAD_LETTERS) and (
        case.rule is Rule.REPEAT or any(c.kind.pulls for c in case.delivery.consumers)
    )


@excuse(*SKIPS, page="reference/worker")
def timer_dropped(case: Case) -> object:
    """Its tick may be skipped, as may those of the following 40 s."""
    names = (
        "purgeQueue",
        "cancelJob",
        "skipAccumulatedMessage",
        "resetOffsetByTime",
        "deleteTopic",
    )
    return case.message.topic == PERIODIC_GROUP and case.has_command(
        *names, since_s=case.message.began_s - 40 - PERIOD_S
    )


@excuse(Rule.STALL, page="guide/operations/topics-and-groups")
def route_not_refreshed(case: Case) -> object:
    """Running consumers see the new queues within 30 s"""
    sends = (m for m in case.history.messages.values() if m.topic == case.message.topic)
    created_s = min((message.began_s for message in sends), default=case.message.began_s)
    return case.ended_s < created_s + ROUTE_AGE_S or case.has_command(
        *QUEUE_COMMANDS, since_s=case.began_s - ROUTE_AGE_S
    )


@excuse(Rule.STALL, page="guide/operations/message-states")
def reading_forbidden(case: Case) -> object:
    """A disabled consumer group or an unreadable topic or queue also blocks it."""
    return any(
        command.option("-s") == "false" or command.name != "updateSubGroup"
        for command in case.commands("updateSubGroup", "updateTopicPerm", "updateTopic", since_s=0)
        if command.began_s > SET_UP_S
    )


@excuse(Rule.STALL, page="decisions/worker-consumers")
def blocked_by_another_tag(case: Case) -> object:
    """In order per queue, a message with an absent tag blocks its queue"""
    consumers = case.delivery.consumers
    return len({c.tags for c in consumers}) > 1 and any(
        c.kind.is_ordered or not c.shares_tags for c in consumers
    )


# ---- accidents


@excuse(*SKIPS, page="reference/worker")
def periodic_job_never_started(case: Case) -> object:
    """provided that this worker still runs"""
    return case.message.topic == PERIODIC_GROUP and all(
        any(fault.overlaps(worker.ended_s - 10, worker.ended_s) for fault in case.history.faults)
        and not any(run.consumer is worker for run in case.history.runs)
        for worker in case.delivery.consumers
        if worker.joined_s < case.message.began_s
    )


@excuse(Rule.STALL, page="reference/consuming")
def lease_or_lock_left_behind(case: Case) -> object:
    """After 60 s, another consumer can acquire the lock."""
    return case.has_fault(before_s=60) or any(
        (consumer.was_killed or consumer.kind.is_grpc)
        and case.began_s - 60 < consumer.ended_s < case.ended_s
        for consumer in case.history.consumers
        if consumer.group == case.delivery.group
    )


@excuse(*REPEATS, Rule.DEATH, page="reference/guarantees")
def consumer_killed(case: Case) -> object:
    """A consumer receives a message again if its offset was not committed."""
    return any(
        (consumer.was_killed or run.outcome == "interrupted")
        and consumer.ended_s <= case.ended_s
        and (consumer.kind.pulls or consumer.kind.is_grpc or consumer.ended_s < run.ended_s + 1)
        for run in case.delivery.runs
        for consumer in [run.consumer]
    ) or any(
        consumer.was_killed and consumer.kind.is_grpc and consumer.ended_s <= case.ended_s
        for consumer in case.delivery.consumers
    )


@excuse(*REPEATS, Rule.DEATH, Rule.SEND, Rule.READY, Rule.JOBS, page="reference/guarantees")
def response_lost(case: Case) -> object:
    """Messages are delivered **at least once**."""
    if case.rule is Rule.SEND and case.message.producer == "probe":
        return False
    if case.rule is Rule.DEATH and case.delivery.failures() + 8 < case.delivery.attempts_allowed[0]:
        return False
    before_s = case.began_s - case.message.began_s + ROUTE_AGE_S
    return case.has_fault(before_s=before_s) or (
        case.rule is not Rule.READY
        and any(
            c.name in MEMBER_COMMANDS and c.began_s <= case.ended_s for c in case.history.commands
        )
    )


@excuse(Rule.OVERLAP, page="guide/applications/worker")
def lease_lost_in_an_outage(case: Case) -> object:
    """An outage of the brokers that outlasts the invisible time also causes a redelivery"""
    consumer = case.runs[0].consumer
    if not consumer.kind.is_ordered:
        return case.has_fault(before_s=case.began_s - case.message.began_s)
    lease_s = 30 if consumer.kind.pulls else consumer.lease_s
    return any(
        fault.began_s < case.ended_s - lease_s / 2 and fault.ended_s > case.began_s - lease_s
        for fault in case.history.faults
    )


@excuse(*UNDONE, page="reference/guarantees")
def writes_lost(case: Case) -> object:
    """can lose acknowledged writes. So can the"""
    message = case.message
    if case.rule is Rule.SEND:
        return False
    return any(
        fault.began_s <= case.ended_s
        and case.broker in ("", *fault.brokers)
        and (
            case.rule not in SKIPS
            or (
                (message.broker in ("", *fault.brokers) or case.delivery.letters)
                and message.began_s <= fault.ended_s
                and (message.ended_s >= fault.loses_since_s - 1 or case.delivery.letters)
            )
        )
        for fault in case.history.faults
        if fault.brokers
    )


@excuse(*UNDONE, page="guide/operations/standby")
def site_promoted(case: Case) -> object:
    """Everything that `west` had not received is undone."""
    history, message = case.history, case.message
    since_s = min((fault.began_s for fault in history.faults), default=inf)
    return any(
        command.name == "site promote"
        and command.may_have_effect
        and command.began_s <= case.ended_s
        and case.rule is not Rule.SEND
        and (case.rule not in SKIPS or message.ended_s >= min(since_s, command.began_s) - 2)
        for command in history.commands
    )


EXCUSES = tuple(_excuses)

AVOIDED = (
    (
        "Half or more of the voters of a broker group lose their disks.",
        "reference/guarantees",
        "It can be lost only if a majority of the voters lose their disks.",
    ),
    (
        "Consumers that run in one group at the same time subscribe to different topics.",
        "guide/operations/topics-and-groups",
        "All consumers in a group must subscribe to the same topics",
    ),
    (
        "Broadcasting and clustering consumers share a group.",
        "guide/operations/topics-and-groups",
        "Give broadcasting consumers a group of their own.",
    ),
    (
        "A group consumes its own dead letters.",
        "reference/consuming",
        "Other consumers store a copy and receive it again, so give them a separate group.",
    ),
    (
        "A member of a restored broker group returns with its old data.",
        "guide/operations/standby",
        "do not let the lost servers return with their data.",
    ),
)
"""The situations that the generator does not draw, each with its page and its sentence."""
