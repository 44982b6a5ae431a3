"""Every reason for which the model lets a rule be broken, and what the generator avoids.

Invariant: Each entry quotes the sentence of the manual that allows it, and a test finds it there.
"""

import re
from collections.abc import Callable, Iterator
from itertools import combinations, product
from math import inf

from attrs import evolve, frozen

from chaos.sim.search.model.cases import RECOVERY_S, Case, Rule
from chaos.sim.search.model.history import (
    DEAD_LETTERS,
    LITE_TOPIC,
    MEMBER_COMMANDS,
    MOVE_S,
    PERIODIC_GROUP,
    RARE_PERIOD_S,
    SETTLING_S,
    Consumer,
    Kind,
)

SET_UP_S = 2.4
"""Until this time, commands only create the topics."""

IN_FORCE_S = 290
"""A recorded filter surely stays in force for this long."""

SKIPS = (Rule.LOSS, Rule.ORDER)
"""A message that the group skips is also overtaken."""
REPEATS = (Rule.REPEAT, Rule.EARLY_RETRY, Rule.ATTEMPT)
"""A message that is delivered twice has two sequences of attempts."""
COPIES = (*REPEATS, Rule.COPY, Rule.OVERLAP, Rule.DROPPED, Rule.PHANTOM)
"""The second copy of a message also outlives a purge or a recall of the first."""

UNDONE = tuple(rule for rule in Rule if rule not in (Rule.RECOVERY, Rule.LEFTOVER, Rule.DEAD_COUNT))
"""A loss of writes can break any rule, except those about the end of a run."""

QUEUE_COMMANDS = (
    *("updateTopic", "updateTopicPerm", "deleteTopic", "resizeTopic", "spreadTopics", "import"),
    *("wipeWritePerm", "addWritePerm", "retireBrokerGroup", "removeBrokerGroup"),
)
REPLAYS = ("resetOffsetByTime", "cloneGroupOffset", "deleteSubGroup", "unsubscribeGroup")
_KEYS_MOVE = re.compile("Changing the queues of|keys (also )?move ")


@frozen
class Excuse:
    rules: tuple[Rule, ...]
    applies: Callable[[Case], object]
    page: str

    @property
    def name(self) -> str:
        return self.applies.__name__


_excuses: list[Excuse] = []


def excuse(*rules: Rule, page: str) -> Callable[[Callable[[Case], object]], None]:
    """Register a function whose docstring is a quotation from that page of the manual."""
    return lambda applies: _excuses.append(Excuse(rules, applies, page))


def _breaks_an_ordered_lease(case: Case) -> bool:
    return case.rule is Rule.OVERLAP and all(run.consumer.kind.is_ordered for run in case.runs)


def _has_earlier_reader(case: Case) -> bool:
    """Check whether a message may have been finished before this group subscribed."""
    return any(
        case.message.topic in consumer.topics and consumer.began_s < case.delivery.joined_s
        for consumer in case.history.consumers
        if consumer not in case.delivery.consumers
    )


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
    resets = "skipAccumulatedMessage", "cloneGroupOffset", "resetOffsetByTime"
    return any(
        reset.name != "resetOffsetByTime" or reset.time_s >= case.message.due_s - 1
        for reset in case.commands(*resets, since_s=since_s)
        # A scheduled message that becomes due during the command arrives after the count.
        if reset.may_cost(case.message) or case.message.due_s + 1 >= reset.began_s
    )


@excuse(
    *REPEATS,
    Rule.DROPPED,
    Rule.DEATH,
    Rule.OVERLAP,
    Rule.JOBS,
    page="guide/operations/topics-and-groups",
)
def replayed(case: Case) -> object:
    """To process messages again, reset the group's offsets"""
    # If its dead letter is resent too, there are two copies, and only order keeps them apart.
    is_unordered = not (case.message.key and all(r.consumer.kind.is_ordered for r in case.runs))
    has_copy = is_unordered and case.has_command("resendDeadLetters", since_s=case.message.began_s)
    if _breaks_an_ordered_lease(case) and not has_copy:
        return False
    message = case.message
    return case.has_command("cloneGroupOffset", since_s=message.began_s) or any(
        reset.time_s <= message.ended_s + message.delay_s + 1
        or message.is_transaction
        or message.topic == PERIODIC_GROUP
        for reset in case.commands("resetOffsetByTime", since_s=message.began_s)
    )


@excuse(Rule.ORDER, Rule.OVERLAP, page="guide/features/ordering")
def replayed_across_a_resize(case: Case) -> object:
    """a later replay across the change, for example after an offset reset or by a new consumer"""
    sent_s = min(delivery.message.began_s for delivery in (case.delivery, case.other) if delivery)
    return (
        case.has_moved_key
        and case.has_command(*QUEUE_COMMANDS, since_s=max(SET_UP_S, sent_s))
        and case.has_command(*REPLAYS, since_s=sent_s)
    )


@excuse(*SKIPS, page="guide/operations/jobs")
def cancelled(case: Case) -> object:
    """running or cancelling it affects every consumer group"""
    return any(
        command.name == "cancelJob" and command.job == case.message.name
        for command in case.history.commands
    )


@excuse(
    *(Rule.PHANTOM, Rule.EARLY, Rule.EARLY_RETRY, Rule.REPEAT, Rule.JOBS, Rule.ORDER, Rule.COPY),
    page="guide/operations/jobs",
)
def run_by_hand(case: Case) -> object:
    """`runJob` delivers a retrying or scheduled message immediately"""
    if case.rule in (Rule.ORDER, Rule.COPY) and case.message.topic != PERIODIC_GROUP:
        return False  # Only a periodic job gets an additional run, which can precede a due tick.
    names = (case.message.name, "a tick" if case.message.topic == PERIODIC_GROUP else None)
    return any(c.name == "runJob" and c.job in names for c in case.history.commands)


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


@excuse(
    *REPEATS, Rule.DROPPED, Rule.FILTER, Rule.COPY, Rule.STORED_ORDER, page="guide/features/retries"
)
def resent(case: Case) -> object:
    """Only this consumer group receives the messages again, with their retry count reset"""
    delivery, is_dead_letter = case.delivery, case.message.topic.startswith(DEAD_LETTERS)
    is_new_life = not case.runs or (
        case.runs[0].outcome != "ack"
        and (case.rule is not Rule.ATTEMPT or case.runs[1].attempt == 1)
    )
    # Deleting the retry topic forgets the key with which a repeated resend is recognised.
    is_new_life = is_new_life or case.has_command("deleteTopic", "deleteSubGroup")
    return any(
        command.name == "resendDeadLetters"
        and command.began_s <= case.ended_s
        and (
            command.option("--to") == case.message.topic
            or is_dead_letter
            or (
                command.option("-g") == delivery.group
                and (delivery.letters or delivery.was_given_up(case.ended_s))
                and (is_new_life or len(delivery.letters) > 1)
            )
        )
        for command in case.history.commands
    )


@excuse(*SKIPS, Rule.OVERLAP, page="guide/operations/topics-and-groups")
def topic_deleted(case: Case) -> object:
    """Deleting a topic removes its messages"""
    deletions = case.commands("deleteTopic", since_s=case.message.began_s)
    return any(
        deletion.may_cost(case.message)
        or (deletion.ended_s < case.delivery.joined_s and _has_earlier_reader(case))
        for deletion in deletions
    )


@excuse(
    *SKIPS,
    *REPEATS,
    Rule.DROPPED,
    Rule.DEATH,
    Rule.COUNT,
    Rule.JOBS,
    Rule.OVERLAP,
    page="guide/operations/topics-and-groups",
)
def group_forgotten(case: Case) -> object:
    """the command also removes the subscriptions, offsets, retries, dead letters and in-flight"""
    source = case.message.topic.removeprefix(DEAD_LETTERS)
    has_copy = source != case.message.topic or case.has_command("resendDeadLetters", since_s=0)
    if _breaks_an_ordered_lease(case) and not has_copy:  # Leases in a retry topic are deleted.
        return False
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
            drops &= command.may_cost(case.message)
            if case.rule not in SKIPS or (drops and (has_run or source != case.message.topic)):
                return True
    return False


@excuse(Rule.ORDER, Rule.OVERLAP, page="guide/features/pop")
def order_deleted_with_the_settings(case: Case) -> object:
    """A gRPC consumer pops in order if its group has `consumeMessageOrderly`."""
    return any(
        consumer.kind is Kind.ORDERED_GRPC
        and case.has_command("deleteSubGroup", since_s=consumer.began_s)
        for consumer in case.delivery.consumers
    )


@excuse(Rule.LEFTOVER, page="reference/consuming")
def offsets_deleted_by_a_new_leader(case: Case) -> object:
    """The messages that it has handled then count as unconsumed"""
    return any(consumer.kind.pulls for consumer in case.delivery.consumers) and any(
        fault.overlaps(deletion.began_s - 30, case.history.effect_until_s(deletion))
        for deletion in case.commands("deleteSubGroup", "unsubscribeGroup", since_s=0)
        for fault in case.history.disturbances()
        if case.states == {"inFlight"}
    )


@excuse(*SKIPS, Rule.LEFTOVER, page="guide/operations/topics-and-groups")
def read_queues_removed(case: Case) -> object:
    """If you reduce `readQueueNums`, the messages in the removed queues are not delivered"""
    if case.rule is Rule.LEFTOVER:
        commands = (c for c in case.history.commands if c.name in ("updateTopic", "import"))
        # A push consumer cannot commit what it has already received from such a queue.
        is_reported = case.command and "which no consumer reads" in case.command.warnings
        is_blocked = case.states <= ({"blocked", "inFlight"} if is_reported else {"blocked"})
        return is_blocked and any(command.began_s > SET_UP_S for command in commands)
    changes = case.commands("updateTopic", "import", since_s=case.routed_s)
    return any(
        int(command.option("-r") or 1) <= case.message.queue_id and command.began_s > SET_UP_S
        for command in changes
        if (command.name == "import" or command.option("-r")) and command.may_cost(case.message)
    )


@excuse(*SKIPS, page="reference/sending")
def queue_left_before_it_was_owed(case: Case) -> object:
    """A consumer group that subscribes afterwards starts at the end of these queues"""
    delivery = case.delivery
    since_s = max((reset.began_s for reset in delivery.commands("resetOffsetByTime")), default=0)
    if any(delivery.commands("unsubscribeGroup", "deleteSubGroup", "cloneGroupOffset")):
        since_s = inf
    readers = [c for c in case.history.consumers if case.message.topic in c.topics]
    read_since_s = min((reader.began_s for reader in readers), default=inf)
    return any(
        case.history.effect_until_s(command) > case.message.began_s
        # The resize of a topic that has no reader must be refused.
        and read_since_s < (command.began_s + 1 if is_resize else command.ended_s)
        and (command.began_s < since_s or command.began_s < delivery.joined_s)
        for command in delivery.commands("resizeTopic", "retireBrokerGroup")
        for is_resize in [command.name == "resizeTopic" and case.rule is Rule.ORDER]
    )


@excuse(Rule.LEFTOVER, page="reference/membership")
def owed_after_a_topic_was_drained(case: Case) -> object:
    """After resetting an offset, run the command again to make the queues readable."""
    return case.states == {"ready"} and any(
        case.has_command(*REPLAYS, since_s=retirement.ended_s)
        or case.delivery.joined_s > retirement.ended_s
        for retirement in case.commands("retireBrokerGroup", since_s=0)
    )


@excuse(Rule.ORDER, Rule.OVERLAP, Rule.MOVE, page="guide/operations/topics-and-groups")
def keys_moved_with_consent(case: Case) -> object:
    """The `dledger` commands and the console warn about such a change"""
    changes = case.commands(*QUEUE_COMMANDS, since_s=case.routed_s)
    return case.has_moved_key and (
        case.has_command("removeBrokerGroup", since_s=0)  # The keys move back if the group returns.
        or any(
            case.rule is Rule.MOVE  # These two move keys, but must keep their order.
            if command.name in ("resizeTopic", "deleteTopic")
            # Without --force, a command moves keys only if it has found no sign of them.
            else _KEYS_MOVE.search(command.warnings)
            and ("--force" in command.words or "No ordered consumer was found" in command.warnings)
            for command in changes
        )
    )


@excuse(Rule.MOVE, Rule.ORDER, Rule.OVERLAP, page="reference/sending")
def keys_sent_with_the_list_of_a_deleted_topic(case: Case) -> object:
    """A running producer keeps the list of a deleted topic"""
    deleted_since_s = 0 if _was_topic_absent(case) else case.routed_s
    return case.has_moved_key and case.has_command("deleteTopic", since_s=deleted_since_s)


@excuse(Rule.MOVE, Rule.ORDER, Rule.OVERLAP, page="reference/sending")
def keys_sent_with_the_list_of_the_template(case: Case) -> object:
    """If a server is down or unreachable at that time, the topic can get another list"""
    return case.has_moved_key and _was_created_during_a_fault(case)


def _was_created_during_a_fault(case: Case) -> bool:
    has_fault = any(fault.overlaps(case.routed_s, case.ended_s) for fault in case.history.faults)
    return has_fault and _was_topic_absent(case)


def _was_topic_absent(case: Case) -> bool:
    """Check whether the topic had no route when the producers may have looked it up."""
    sends = (m for m in case.history.messages.values() if m.topic == case.message.topic)
    creations = (*(m for m in sends if m.broker), *case.delivery.commands("updateTopic"))
    existed = any(span.ended_s < max(SET_UP_S, case.routed_s) for span in creations)
    return not existed or any(
        route.name == "topicRoute"
        and route.option("-t") == case.message.topic
        and not route.succeeded
        and route.overlaps(case.routed_s, case.ended_s)
        for route in case.history.commands
    )


@excuse(*COPIES, Rule.STORED_ORDER, page="guide/features/deduplication")
def repeated_across_a_change(case: Case) -> object:
    """a send that is repeated across that change can be stored twice"""
    is_repeated = case.message.is_idempotent or case.is_in_two_broker_groups
    if case.rule is Rule.PHANTOM:  # The first copy may run before the second is sent and recalled.
        case = evolve(case, ended_s=inf)
    return (
        is_repeated
        and (case.rule is not Rule.OVERLAP or case.other is case.delivery)
        and (
            case.has_command(*QUEUE_COMMANDS, since_s=case.routed_s)
            or _was_created_during_a_fault(case)
        )
    )


@excuse(Rule.SEND, Rule.QUEUES, page="guide/operations/topics-and-groups")
def changed_by_a_command(case: Case) -> object:
    """A command with `-c` changes every group of the cluster"""
    if case.rule is Rule.SEND:
        return case.message.producer != "probe" and (
            case.has_command(*QUEUE_COMMANDS, since_s=max(SET_UP_S, case.routed_s))
            or case.has_command("wipeWritePerm", "updateTopicPerm", "retireBrokerGroup", since_s=0)
            or any(not c.succeeded for c in case.commands("resizeTopic", "deleteTopic", since_s=0))
            or (case.message.topic == LITE_TOPIC and case.has_command("deleteTopic", since_s=0))
        )
    since_s = case.began_s - (60 if case.faults() else SETTLING_S)
    return any(
        command.option("-b") in ("", case.broker)
        and (command.name == "removeBrokerGroup" or case.history.effect_until_s(command) >= since_s)
        for command in case.commands(*QUEUE_COMMANDS, since_s=0)
    )


@excuse(Rule.QUEUES, page="guide/operations/topics-and-groups")
def created_by_a_send(case: Case) -> object:
    """By default, a topic is created by its first message"""
    if case.before:
        return False
    # The earlier route may have shown only the first broker group of a re-created topic.
    return case.has_command("deleteTopic", since_s=case.began_s - 6) or any(
        command.name == "topicRoute"
        and command.option("-t") == case.message.topic
        and not command.succeeded
        and command.overlaps(case.began_s - 6, case.ended_s)
        for command in case.history.commands
    )


@excuse(Rule.QUEUES, page="reference/sending")
def read_queue_returned(case: Case) -> object:
    """A broker group that has left the list gets one read queue back when a resent dead letter"""
    has_transaction = any(message.is_transaction for message in case.history.messages.values())
    has_cause = has_transaction or any(
        command.name == "resendDeadLetters" and command.overlaps(case.began_s - 3, case.ended_s)
        for command in case.history.commands
    )
    return has_cause and (case.before, case.after) == ((0, 0, 6), (1, 0, 6))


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
            and not other.is_query
            and case.began_s <= case.history.effect_until_s(other) + 3
            and other.began_s <= case.ended_s
            for other in case.history.commands
        )
    )


@excuse(Rule.READY, page="reference/definitions")
def changed_simultaneously(case: Case) -> object:
    """A definition is *undecided* if its versions were changed within two seconds of each other"""
    # The ages are measured for each command, so a close decision can differ from its preview.
    changes = (command for command in case.history.commands if not command.is_query)
    return "no change is known to be the newest" in case.text and any(
        one.overlaps(other.began_s - 2, other.ended_s + 2)
        for one, other in combinations(changes, 2)
    )


@excuse(Rule.READY, page="reference/definitions")
def route_left_by_a_deletion(case: Case) -> object:
    """An interrupted `deleteTopic` can leave the routes to broker groups that have deleted the"""
    deletions = case.commands("deleteTopic", since_s=0)
    return "TOPIC_NOT_EXIST" in case.text and any(not d.succeeded for d in deletions)


@excuse(Rule.SETTINGS, page="guide/operations/topics-and-groups")
def settings_changed(case: Case) -> object:
    """An existing topic or group is updated."""
    return any(case.causes("updateSubGroup", "deleteSubGroup", "repairDefinitions", "import"))


@excuse(Rule.CLOSURE, Rule.RETIREMENT, page="guide/operations/several-groups")
def closed_or_reopened(case: Case) -> object:
    """To stop producers from using a group for a while, close it, and reopen it later"""
    closures = ("wipeWritePerm", "addWritePerm") if case.rule is Rule.CLOSURE else ()
    is_open = case.after in ("closed=False", "retiring=False")
    return any(
        (command.name == "addWritePerm" or "--reopen" in command.words) == is_open
        for command in case.causes("retireBrokerGroup", *closures)
    )


@excuse(Rule.MEMBERS, page="guide/operations/members")
def members_changed(case: Case) -> object:
    """the membership is stored in the group's log, and you change it while the group is running"""
    if case.before is None:
        return True  # A new broker group needs no command.
    names = {*MEMBER_COMMANDS, "retireBrokerGroup", "removeBrokerGroup"}
    names -= {"replaceMember", "transferLeader"}
    # A new member changes its role whenever it has caught up, unless it is to stay a learner.
    within_s = MOVE_S if case.before in ("voter", "standby") else inf
    causes = list(case.causes(*names, within_s=within_s))
    if case.before != "learner":
        return causes
    permanent_s = max(
        (c.began_s for c in causes if "--learner" in c.words and c.succeeded), default=0
    )
    return any(
        "--learner" not in command.words and case.history.effect_until_s(command) > permanent_s
        for command in causes
    )


@excuse(Rule.MOVE, Rule.ORDER, Rule.OVERLAP, page="reference/definitions")
def keys_of_an_empty_topic_moved(case: Case) -> object:
    """unless the topic stores no messages"""
    if not case.has_moved_key:
        return False
    messages = [m for m in case.history.messages.values() if m.topic == case.message.topic]
    stored = [m.ended_s + m.delay_s for m in messages if m.outcome == "stored"]
    deletions = [d for d in case.delivery.commands("deleteTopic") if d.succeeded]
    for change in case.commands(*QUEUE_COMMANDS, since_s=max(SET_UP_S, case.routed_s)):
        emptied_s = max((d.began_s for d in deletions if d.ended_s <= change.began_s), default=0)
        if case.history.is_trimmed or not any(emptied_s < s <= change.began_s for s in stored):
            return True
    return False


@excuse(
    Rule.COUNT,
    Rule.JOBS,
    Rule.EMPTY,
    Rule.DROPPED,
    Rule.RETIREMENT,
    page="guide/operations/several-groups",
)
def broker_group_given_up(case: Case) -> object:
    """For a group that is lost for good, run"""
    removals = case.commands("removeBrokerGroup", since_s=0)
    return any(
        removal.option("-b") in (*case.delivery.brokers, case.broker) for removal in removals
    )


@excuse(Rule.REFUSAL, page="reference/consuming")
def resent_without_a_topic(case: Case) -> object:
    """Resending it is refused while its broker group lacks the original topic"""
    topics = {topic for consumer in case.delivery.consumers for topic in consumer.topics}
    # Deleting the group's own retry topic can leave one only in a broker group without the topic.
    topics.add(DEAD_LETTERS + case.delivery.group)
    return any(
        (command.option("-t") or DEAD_LETTERS + command.option("-g")) in topics
        for command in case.history.commands
        if command.may_have_effect
        and (command.name == "deleteTopic" or command.option("-r") == "true")
    )


@excuse(Rule.REFUSAL, page="reference/consuming")
def resent_without_an_open_retry_topic(case: Case) -> object:
    """If all these broker groups are closed or retiring, its own dead letters can be resent only"""
    topics = {topic for consumer in case.delivery.consumers for topic in consumer.topics}
    return (
        "no writable queues" in case.text
        and all(topic.startswith(DEAD_LETTERS) for topic in topics)
        and case.has_command("retireBrokerGroup", since_s=0)
    )


@excuse(Rule.RESEND, page="reference/consuming")
def resent_after_the_retry_topic_was_deleted(case: Case) -> object:
    """unless the group's retry topic is missing or closed there"""
    deletions = case.commands("deleteSubGroup", since_s=0)
    return not case.command and any(deletion.option("-r") == "true" for deletion in deletions)


@excuse(Rule.OVERLAP, page="reference/consuming")
def resent_beside_a_push_consumer(case: Case) -> object:
    """a resent dead letter can run beside a message with the same key that a push consumer is"""
    return any(run.consumer.kind.pulls for run in case.runs) and any(
        delivery and delivery.was_given_up(run.began_s)
        for delivery, run in zip((case.delivery, case.other), case.runs, strict=True)
    )


# ---- choices of applications


@excuse(*SKIPS, page="guide/features/retention")
def trimmed_when_finished(case: Case) -> object:
    """delete only finished messages"""
    delivery = case.delivery
    return case.history.is_trimmed and (
        (case.message.began_s < delivery.joined_s and _has_earlier_reader(case))
        or any(c.kind is Kind.BROADCAST for c in delivery.consumers)
        or any(delivery.commands("unsubscribeGroup", "deleteSubGroup"))
        or (any(delivery.commands("resetOffsetByTime")) and delivery.may_have_ended(inf))
    )


@excuse(*SKIPS, page="guide/applications/client")
def older_than_a_start_at_the_end(case: Case) -> object:
    """it skips the messages that were stored before the group first subscribed"""
    delivery = case.delivery
    return any(consumer.starts_last for consumer in delivery.consumers) and (
        case.message.began_s < delivery.joined_s
        or any(delivery.commands("unsubscribeGroup", "deleteSubGroup"))
    )


@excuse(Rule.LOSS, page="reference/consuming")
def own_dead_letter_given_up(case: Case) -> object:
    """the existing dead letter stays and no copy is stored"""
    return case.message.topic == DEAD_LETTERS + case.delivery.group and case.delivery.was_given_up()


@excuse(*SKIPS, page="guide/features/delays")
def recalled(case: Case) -> object:
    """Cancelling a message before it is due"""
    return case.message.recall


@excuse(*SKIPS, page="reference/consuming")
def wanted_by_no_filter_in_force(case: Case) -> object:
    """A message that no filter in force accepts is skipped."""
    message, consumers = case.message, case.delivery.consumers
    periods = sorted(
        period for c in consumers if c.accepts(message) for period in _periods_in_force(case, c)
    )
    for consumer in consumers:
        if not consumer.accepts(message) and consumer.overlaps(message.began_s, case.ended_s):
            covered_s = max(consumer.began_s, message.began_s)
            for began_s, ended_s in periods:
                covered_s = max(covered_s, ended_s) if began_s <= covered_s else covered_s
            if covered_s < min(consumer.ended_s, case.ended_s):
                return True
    return False


def _periods_in_force(case: Case, owner: Consumer) -> Iterator[tuple[float, float]]:
    """Yield the periods in which a consumer's filter is surely in force for the message's topic."""
    history, topic = case.history, case.message.topic
    subscribed_s = history.subscribed_s(owner, topic)
    if owner.shares_tags:
        yield subscribed_s + 2, owner.ended_s + IN_FORCE_S
        return
    # A fault can disconnect the consumer, and only a recorded filter outlasts that.
    left_s = history.leaves_s(owner)
    faults = [f.began_s for f in history.faults if f.ended_s + RECOVERY_S > owner.began_s]
    yield subscribed_s, min([left_s, *faults])
    for other in case.delivery.consumers:
        met_s = max(subscribed_s, history.subscribed_s(other, topic))
        parted_s = min([left_s, history.leaves_s(other), *faults])
        if other.tags != owner.tags and met_s + 2 < parted_s:
            yield met_s, parted_s + IN_FORCE_S


@excuse(*SKIPS, page="reference/consuming")
def tag_known_only_to_an_unreachable_broker_group(case: Case) -> object:
    """It cannot apply a filter that only unreachable broker groups know"""
    message, consumers = case.message, case.delivery.consumers
    owners = [c for c in consumers if c.accepts(message) and c.began_s < message.due_s]
    if not owners or all(consumer.accepts(message) for consumer in consumers):
        return False
    # An owner that is still running needs time to find a broker group that has returned.
    joined_s, left_s = owners[0].joined_s, min(max(c.ended_s for c in owners), message.due_s)
    has_missed_owners = case.has_command(*QUEUE_COMMANDS, since_s=max(SET_UP_S, joined_s)) or any(
        fault.began_s < joined_s + 1 and left_s < fault.ended_s + RECOVERY_S
        for fault in case.faults(0)
    )
    return has_missed_owners and any(
        fault.brokers != {message.broker} and fault.overlaps(left_s - RECOVERY_S, case.ended_s)
        for fault in case.history.faults
    )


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


@excuse(Rule.DROPPED, page="guide/operations/topics-and-groups")
def purged_before_a_broadcast(case: Case) -> object:
    """They store their own offsets"""
    return "purgeQueue" in case.text and case.delivery.consumers[0].kind is Kind.BROADCAST


@excuse(*REPEATS, Rule.OVERLAP, page="reference/consuming")
def reset_left_to_a_broadcast(case: Case) -> object:
    """a reset or a purge that the clustering consumers have not applied moves the broadcasting"""
    resets = ("purgeQueue", "skipAccumulatedMessage", "resetOffsetByTime", "cloneGroupOffset")
    return case.delivery.clustering_neighbours and case.has_command(*resets, since_s=0)


@excuse(*REPEATS, Rule.DEATH, Rule.OVERLAP, page="guide/features/pop")
def grpc_lease_exceeded(case: Case) -> object:
    """Apache's simple consumers and Java's remoting client do not renew leases"""
    return any(
        run.consumer.kind.is_grpc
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
        share_no_locks = {one.kind, other.kind} == {Kind.PUSH, Kind.ORDERED_PUSH}
        pops_unregistered = are_mixed and (one.kind.is_grpc or other.kind.is_grpc)
        if (pops_unregistered or share_no_locks) and one.overlaps(other.began_s, other.ended_s):
            return True
        is_ordered = one.kind.is_ordered or other.kind.is_ordered
        if is_ordered and (are_mixed or (case.rule is Rule.ATTEMPT and one.kind != other.kind)):
            return True
    return False


@excuse(*REPEATS, Rule.OVERLAP, page="reference/consuming")
def topic_taken_back_by_pop_consumers(case: Case) -> object:
    """So do pop consumers that take a topic back."""
    pushes = [consumer for consumer in case.delivery.consumers if consumer.kind.pulls]
    pops = [consumer for consumer in case.delivery.consumers if not consumer.kind.pulls]
    has_pushed = any(run.consumer in pushes for run in case.delivery.runs)
    return has_pushed and any(
        first.overlaps(push.began_s, push.ended_s)
        and case.history.leaves_s(first) < returning.joined_s
        and returning.began_s < case.ended_s
        and any(other.overlaps(returning.began_s, returning.joined_s) for other in pushes)
        for first, returning, push in product(pops, pops, pushes)
    )


@excuse(Rule.OVERLAP, page="reference/pop")
def retry_of_an_unordered_consumer(case: Case) -> object:
    """It blocks nothing, and returns through the retry topic."""
    return case.other is not case.delivery and any(
        not run.consumer.kind.is_ordered and run.began_s < case.began_s
        for delivery in (case.delivery, case.other)
        if delivery
        for run in delivery.runs
    )


@excuse(Rule.LEFTOVER, page="reference/consuming")
def committed_during_an_ordered_lease(case: Case) -> object:
    """While an ordered lease lasts, their commits in its queue are ignored"""
    runs = [run for run in case.history.runs if run.consumer in case.delivery.consumers]
    pops = [c for c in case.delivery.consumers if c.kind.is_ordered and not c.kind.pulls]
    return any(
        run.consumer.kind is Kind.PUSH and run.overlaps(pop.began_s, pop.ended_s + pop.lease_s)
        for run in runs
        for pop in pops
    )


@excuse(*REPEATS, Rule.OVERLAP, page="reference/client")
def queue_handed_over(case: Case) -> object:
    """the old consumer waits up to 10 s for the messages in progress to finish"""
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


@excuse(Rule.DROPPED, page="guide/operations/jobs")
def retry_of_a_push_consumer(case: Case) -> object:
    """Some retries of push consumers"""
    return any(c.kind.pulls and c.began_s <= case.ended_s for c in case.delivery.consumers) and any(
        c.began_s <= case.began_s for c in case.delivery.consumers
    )


@excuse(
    *REPEATS,
    Rule.DEATH,
    Rule.FILTER,
    Rule.OVERLAP,
    Rule.LOSS,
    Rule.STALL,
    page="reference/consuming",
)
def dead_letter_consumed(case: Case) -> object:
    """For push consumers, the dead letter's retry count continues"""
    if case.rule is Rule.LOSS:  # A broadcasting consumer drops what it has given up.
        is_broadcast = case.delivery.consumers[0].kind is Kind.BROADCAST
        return is_broadcast and case.message.is_dead_letter and case.delivery.failures()
    if case.rule is Rule.STALL:  # What has been given up waits for a resend.
        return case.message.is_dead_letter and any(
            letter.stored_s < case.began_s for letter in case.delivery.letters
        )
    if case.message.copies > 1 or case.rule is Rule.OVERLAP:
        return case.message.copies > 1
    return case.message.topic.startswith(DEAD_LETTERS) and (
        case.rule is Rule.REPEAT or any(c.kind.pulls for c in case.delivery.consumers)
    )


@excuse(*SKIPS, page="reference/worker")
def timer_dropped(case: Case) -> object:
    """Its tick may be skipped, as may those of the following 40 s."""
    if case.message.topic != PERIODIC_GROUP:
        return False
    # Only a running worker replaces the timer.
    tick_s, needed_s = case.message.began_s, 40 + case.history.period_s
    ends = [(worker, min(worker.ended_s, tick_s)) for worker in case.delivery.consumers]
    since_s = max((s - needed_s for worker, s in ends if worker.joined_s < s - needed_s), default=0)
    names = ("purgeQueue", "cancelJob", "skipAccumulatedMessage", "resetOffsetByTime")
    losses = (fault.loses_since_s < inf for fault in case.faults(since_s))
    return any(losses) or case.has_command(*names, since_s=since_s)


@excuse(Rule.STALL, page="guide/operations/topics-and-groups")
def route_not_refreshed(case: Case) -> object:
    """Running consumers see the new queues within 30 s"""
    sends = (m for m in case.history.messages.values() if m.topic == case.message.topic)
    created_s = min((message.began_s for message in sends), default=case.message.began_s)
    return case.ended_s < created_s + case.history.route_age_s or case.has_command(
        *QUEUE_COMMANDS, since_s=case.began_s - case.history.route_age_s
    )


@excuse(Rule.STALL, page="guide/operations/message-states")
def reading_forbidden(case: Case) -> object:
    """A disabled consumer group or an unreadable topic or queue also blocks it."""
    return any(
        command.option("-s") == "false" or command.name != "updateSubGroup"
        for command in case.commands("updateSubGroup", "updateTopicPerm", "updateTopic", since_s=0)
        if command.began_s > SET_UP_S
    )


@excuse(Rule.STALL, page="reference/consuming")
def reserved_for_another_filter(case: Case) -> object:
    """the queue waits at that message until a consumer that wants it has taken it"""
    consumers = [c for c in case.delivery.consumers if c.began_s < case.ended_s]
    may_wait = any(c.kind.is_ordered or not c.shares_tags for c in consumers)
    return may_wait and len({c.tags for c in consumers}) > 1


@excuse(Rule.STALL, page="reference/consuming")
def assigned_to_a_consumer_of_other_topics(case: Case) -> object:
    """a queue waits while it is assigned to a consumer without its topic"""
    consumers = [c for c in _consumers_of_group(case) if c.overlaps(case.began_s, case.ended_s)]
    return any(
        one.topics != other.topics and {*one.topics} & {*other.topics}
        for one, other in combinations(consumers, 2)
        if one.kind.pulls or other.kind.pulls
    )


@excuse(Rule.STALL, page="reference/consuming")
def behind_the_retry_of_another_topic(case: Case) -> object:
    """a consumer waits at another topic's retry until that retry is finished"""
    consumers = [c for c in _consumers_of_group(case) if c.began_s < case.ended_s]
    is_retry = case.delivery.runs[0].began_s < case.ended_s
    pulls = any(consumer.kind.pulls for consumer in consumers)
    return is_retry and pulls and len({consumer.topics for consumer in consumers}) > 1


def _consumers_of_group(case: Case) -> list[Consumer]:
    consumers = (c for c in case.history.consumers if c.group == case.delivery.group)
    return [consumer for consumer in consumers if consumer.kind is not Kind.BROADCAST]


# ---- accidents


@excuse(*SKIPS, page="reference/worker")
def periodic_job_never_started(case: Case) -> object:
    """provided that this worker still runs"""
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


@excuse(*SKIPS, page="guide/applications/periodic")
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


@excuse(Rule.COPY, *REPEATS, page="reference/worker")
def tick_deleted(case: Case) -> object:
    """If the topic has lost the tick by then, it runs again."""
    is_trimmed = case.history.is_trimmed and case.history.period_s == RARE_PERIOD_S
    return case.message.topic == PERIODIC_GROUP and (is_trimmed or case.has_command("deleteTopic"))


@excuse(Rule.ORDER, page="reference/worker")
def first_ticks_caught_up_by_several_workers(case: Case) -> object:
    """Each worker catches up from its own start, so those first ticks can run out of order"""
    workers = case.delivery.consumers
    first_run_s = min((r.began_s for r in case.history.runs if r.consumer in workers), default=inf)
    return case.message.topic == PERIODIC_GROUP and any(
        case.message.began_s < worker.joined_s and worker.began_s < first_run_s
        for worker in workers
    )


@excuse(Rule.STALL, page="reference/consuming")
def lease_or_lock_left_behind(case: Case) -> object:
    """After 60 s, another consumer can acquire the lock."""
    return case.faults(case.began_s - 60) or any(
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


@excuse(Rule.SEND, page="guide/operations/several-groups")
def sent_during_an_outage(case: Case) -> object:
    """sends of that group's keys wait or fail"""
    message, faults = case.message, case.faults(case.ended_s - 5)
    may_move = not (message.key or message.is_idempotent or message.is_transaction)
    if may_move and case.ended_s - case.began_s > 9 and all(fault.brokers for fault in faults):
        sends = (m for m in case.history.messages.values() if m.topic == message.topic)
        hosts = {m.broker for m in sends if m.broker and m.ended_s < case.began_s}
        if hosts.difference(*(fault.brokers for fault in case.faults())):
            return False
    if message.key and not _is_key_disturbed(case):
        return False
    return message.producer != "probe" and faults


def _is_key_disturbed(case: Case) -> bool:
    """Check whether a fault may concern the broker group that has the key of a failed send."""
    sends = case.history.messages.values()
    key = case.message.topic, case.message.key
    homes = {m.broker for m in sends if m.broker and (m.topic, m.key) == key}
    return len(homes) != 1 or any(not f.brokers or f.brokers & homes for f in case.faults())


def _may_be_retried(case: Case) -> bool:
    since_s, until_s = case.message.began_s - RECOVERY_S, case.message.ended_s
    return any(fault.overlaps(since_s, until_s) for fault in case.history.disturbances())


@excuse(Rule.COPY, *REPEATS, Rule.OVERLAP, page="guide/features/deduplication")
def retried_in_another_group(case: Case) -> object:
    """The retry goes to another broker group."""
    may_move = not (case.message.key or case.message.is_idempotent)
    return case.is_in_two_broker_groups and may_move and _may_be_retried(case)


@excuse(Rule.COPY, *REPEATS, page="reference/sending")
def original_trimmed_before_the_retry(case: Case) -> object:
    """Repeated sends after the original has been recalled or has left the log"""
    return case.history.is_trimmed and _may_be_retried(case) and not case.message.is_idempotent


@excuse(Rule.PHANTOM, page="reference/sending")
def copy_expired_before_the_recall(case: Case) -> object:
    """It also succeeds if a copy has already been delivered and retention has deleted its timer."""
    return case.history.is_trimmed and _may_be_retried(case) and case.message.recall


@excuse(*REPEATS, Rule.DEATH, Rule.JOBS, page="reference/guarantees")
def response_lost(case: Case) -> object:
    """Messages are delivered **at least once**."""
    if case.rule is Rule.DEATH and case.delivery.failures() + 8 < case.delivery.attempts_allowed[0]:
        return False
    return case.faults()


@excuse(Rule.COUNT, Rule.JOBS, page="reference/membership")
def subscription_not_yet_reported(case: Case) -> object:
    """Until such a report or a consumer reaches it, the consumer group's counts omit"""
    delivery, broker = case.delivery, case.message.broker
    runs = (run for run in case.history.runs if run.consumer in delivery.consumers)
    return not any(run.broker == broker and run.began_s < case.ended_s for run in runs) and any(
        fault.began_s < max(delivery.joined_s, case.message.began_s) + RECOVERY_S
        and case.ended_s < fault.ended_s + RECOVERY_S
        for fault in case.faults()
    )


@excuse(Rule.DROPPED, Rule.COUNT, Rule.JOBS, page="reference/command-line")
def topic_unknown_to_the_running_groups(case: Case) -> object:
    """it is wrong if the missing group got the topic after their last contact"""
    broker, faults = case.message.broker, case.history.faults
    others = [fault for fault in faults if not fault.client and fault.brokers - {broker}]
    return any(
        other.began_s < case.message.ended_s and own.began_s < other.ended_s + RECOVERY_S
        for own in case.faults()
        for other in others
        if own.brokers == {broker} and not own.client
    )


@excuse(Rule.READY, page="reference/command-line")
def cluster_changed_since_the_preview(case: Case) -> object:
    """A group is missing if it is not registered, does not respond, has no leader"""
    return any(
        fault.began_s > case.began_s - 3 or fault.ended_s < case.ended_s or fault.client
        for fault in case.faults()
        if case.command and fault.began_s != case.command.began_s
    )


@excuse(Rule.OVERLAP, page="guide/applications/worker")
def lease_lost_in_an_outage(case: Case) -> object:
    """An outage of the brokers that outlasts the invisible time also causes a redelivery"""
    consumer = case.runs[0].consumer
    if not consumer.kind.is_ordered:
        return case.faults(case.message.began_s)
    lease_s = 30 if consumer.kind.pulls else consumer.lease_s
    return any(
        fault.began_s < case.ended_s - lease_s / 2 and fault.ended_s > case.began_s - lease_s
        for fault in case.history.faults
    )


@excuse(*Rule, page="guide/operations/members")
def removed_before_a_lost_disk_was_noticed(case: Case) -> object:
    """If a member has lost its disk, replace it before you remove any other member."""
    # The leader counts a member as reachable for one election timeout after its last response.
    return any(
        loss.kind.startswith("loss of the disk") and 0 <= removal.began_s - loss.began_s < 1
        for loss in case.history.faults
        for removal in case.commands("removeMember", since_s=0)
        if not removal.succeeded
    )


@excuse(*UNDONE, page="reference/guarantees")
def writes_lost(case: Case) -> object:
    """can lose acknowledged writes. So can the"""
    message, delivery = case.message, case.delivery
    for loss in (fault for fault in case.faults(0) if fault.loses_since_s < inf):
        since_s = loss.loses_since_s - 1
        changes = case.commands("updateSubGroup", *QUEUE_COMMANDS, since_s=since_s)
        if case.rule is not Rule.LOSS and any(c.began_s < loss.ended_s for c in changes):
            return True  # Nobody repeats the lost change.
        if case.rule in SKIPS:
            is_lost = message.ended_s >= since_s or delivery.letters
            if is_lost and message.began_s <= loss.ended_s:
                return True
        elif case.rule is Rule.SEND:
            if message.is_transaction and since_s <= message.began_s <= loss.ended_s:
                return True  # The commit is refused, because the half message is lost.
        elif message.began_s <= loss.ended_s + case.history.route_age_s:
            return True
    return False


EXCUSES = tuple(_excuses)

AVOIDED = (
    (
        "Half or more of the voters of a broker group lose their disks.",
        "reference/guarantees",
        "It can be lost only if a majority of the voters lose their disks.",
    ),
    (
        "Push or gRPC consumers read their own group's dead letters.",
        "reference/consuming",
        "Other consumers store a copy and receive it again, so give them a separate group.",
    ),
    (
        "A backup without messages is restored on only some of a broker group's machines.",
        "reference/membership",
        "An empty group gets the name of a lost one if it runs at all the client addresses",
    ),
    (
        "A handler that uses the group's retry policy fails a message more than three times.",
        "guide/features/retries",
        "after 10 s, 30 s, 1 min and so on up to 2 h",
    ),
    (
        "A member of a restored broker group returns with its old data.",
        "guide/operations/standby",
        "do not let the lost servers return with their data.",
    ),
)
"""The situations that the generator does not draw, each with its page and its sentence."""
