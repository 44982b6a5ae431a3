"""How the limitations that concern producers, routes and commands show in a history."""

from math import inf

from attrs import evolve

from chaos.sim.search.model.cases import Case, Rule
from chaos.sim.search.model.excuses.excuse import MOVES, OVERTAKINGS, REPLAYS, SKIPS, clause
from chaos.sim.search.model.history import (
    DEAD_LETTERS,
    QUEUE_COMMANDS,
    RECOVERY_S,
    REPLAY_COMMANDS,
    SET_UP_S,
)
from chaos.sim.search.model.limitations import Limitation

COPIES = (*REPLAYS, Rule.COPY, Rule.OVERLAP, Rule.DROPPED, Rule.PHANTOM)
"""The second copy of a message also outlives a purge or a recall of the first."""


@clause(Rule.SEND, of=Limitation.BROKER_GROUP_DOWN)
def sent_during_an_outage(case: Case) -> object:
    """The send could not go to another broker group."""
    message, faults = case.message, case.faults(case.ended_s - 5)
    may_move = not (message.key or message.is_idempotent or message.is_transaction)
    updates = case.history.commands_between(0, case.ended_s, "updateTopic")
    if any(u.option("-t") == message.topic and "=FIFO" in u.option("-a") for u in updates):
        may_move = False  # The messages without a key share one queue.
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
    return len(homes) != 1 or any(fault.disturbs(homes) for fault in case.faults())


def _may_be_retried(case: Case) -> bool:
    since_s, until_s = case.message.began_s - RECOVERY_S, case.message.ended_s
    return any(fault.overlaps(since_s, until_s) for fault in case.history.disturbances())


def _may_have_two_copies(case: Case) -> bool:
    """Check that the runs of the case, if it has any, were not of one stored message."""
    if case.rule is Rule.OVERLAP and case.other is not case.delivery:
        return False
    return case.rule is not Rule.REDELIVERY or case.is_of_another_copy


@clause(Rule.COPY, *REPLAYS, Rule.OVERLAP, of=Limitation.SEND_REPEATED)
def retried_in_another_group(case: Case) -> object:
    """A send without any key was retried in another broker group."""
    may_move = not (case.message.key or case.message.is_idempotent)
    return (
        case.is_in_two_broker_groups
        and may_move
        and _may_be_retried(case)
        and _may_have_two_copies(case)
    )


@clause(Rule.COPY, *REPLAYS, of=Limitation.SEND_REPEATED)
def original_trimmed_before_the_retry(case: Case) -> object:
    """The first copy had left the log when the send was retried."""
    return (
        case.history.is_trimmed
        and not case.message.is_idempotent
        and _may_be_retried(case)
        and _may_have_two_copies(case)
    )


@clause(Rule.PHANTOM, of=Limitation.SEND_REPEATED)
def copy_expired_before_the_recall(case: Case) -> object:
    """The recall did not find a copy that had already been delivered."""
    return case.history.is_trimmed and _may_be_retried(case) and case.message.recall


@clause(*COPIES, Rule.STORED_ORDER, of=Limitation.SEND_REPEATED)
def repeated_across_a_change(case: Case) -> object:
    """The send was repeated after its key had moved to another broker group."""
    is_repeated = case.message.is_idempotent or case.is_in_two_broker_groups
    if case.rule is Rule.PHANTOM:  # The first copy may run before the second is sent and recalled.
        case = evolve(case, ended_s=inf)
    return (
        is_repeated
        and _may_have_two_copies(case)
        and (
            case.has_command(*QUEUE_COMMANDS, since_s=case.routed_s)
            or _was_created_during_a_fault(case)
        )
    )


@clause(Rule.STALL, of=Limitation.STALE_ROUTE)
def route_not_refreshed(case: Case) -> object:
    """The consumer did not know the queue yet."""
    sends = (m for m in case.history.messages.values() if m.topic == case.message.topic)
    created_s = min((message.began_s for message in sends), default=case.message.began_s)
    # A pop consumer looks for new broker groups in its route at two thirds of that interval.
    age_s = 1.5 * case.history.route_age_s
    return case.ended_s < created_s + age_s or case.has_command(
        *QUEUE_COMMANDS, since_s=case.began_s - case.history.route_age_s
    )


@clause(*MOVES, of=Limitation.STALE_ROUTE)
def keys_sent_with_the_list_of_a_deleted_topic(case: Case) -> object:
    """A producer still used the queues of a deleted topic."""
    deleted_since_s = 0 if _was_topic_absent(case) else case.routed_s
    return case.has_moved_key and case.has_command("deleteTopic", since_s=deleted_since_s)


@clause(*MOVES, of=Limitation.STALE_ROUTE)
def keys_sent_with_the_list_of_the_template(case: Case) -> object:
    """A send created the topic during a fault, with other queues than its producer expected."""
    is_new = not case.history.has_kept(case.message.topic)
    creations = (c for c in case.delivery.commands("updateTopic") if c.succeeded)
    is_new &= not any(command.ended_s < case.message.began_s for command in creations)
    return case.has_moved_key and is_new and _was_created_during_a_fault(case)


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


@clause(*OVERTAKINGS, Rule.OVERLAP, of=Limitation.READ_AFTER_A_RESIZE)
def replayed_across_a_resize(case: Case) -> object:
    """The group read both the key's old queue and its new one."""
    sent_s = min(delivery.message.began_s for delivery in (case.delivery, case.other) if delivery)
    return (
        case.has_moved_key
        and case.has_command(*QUEUE_COMMANDS, since_s=max(SET_UP_S, sent_s))
        and case.has_command(*REPLAY_COMMANDS, since_s=sent_s)
    )


@clause(*SKIPS, Rule.ORDER, of=Limitation.READ_AFTER_A_RESIZE)
def queue_left_before_it_was_owed(case: Case) -> object:
    """The message's queue was hidden before the group subscribed, or before it was reset."""
    delivery = case.delivery
    if not delivery.has_lost_its_queue:
        return False
    since_s = max((reset.began_s for reset in delivery.commands("resetOffsetByTime")), default=0)
    if any(delivery.commands("unsubscribeGroup", "deleteSubGroup", "cloneGroupOffset")):
        since_s = inf
    readers = [c for c in case.history.consumers if case.message.topic in c.topics]
    read_since_s = min((reader.began_s for reader in readers), default=inf)
    for command in delivery.commands_between(
        case.message.began_s, inf, "resizeTopic", "retireBrokerGroup"
    ):
        # The resize of a topic that has no reader must be refused.
        is_resize = command.name == "resizeTopic" and case.rule in OVERTAKINGS
        had_reader = read_since_s < (command.began_s + 1 if is_resize else command.ended_s)
        if had_reader and command.began_s < max(since_s, delivery.joined_s):
            return True
    return False


@clause(Rule.LEFTOVER, of=Limitation.READ_AFTER_A_RESIZE)
def owed_after_a_topic_was_drained(case: Case) -> object:
    """The group counts messages in queues that a retirement had hidden."""
    return case.states == {"ready"} and any(
        case.has_command(*REPLAY_COMMANDS, since_s=retirement.ended_s)
        or case.delivery.joined_s > retirement.ended_s
        for retirement in case.commands("retireBrokerGroup", since_s=0)
    )


@clause(Rule.REFUSAL, of=Limitation.RESEND_WITHOUT_A_TOPIC)
def resent_without_a_topic(case: Case) -> object:
    """The dead letter's broker group has lost the original topic."""
    topics = {topic for consumer in case.delivery.consumers for topic in consumer.topics}
    # Deleting the group's own retry topic can leave one only in a broker group without the topic.
    topics.add(DEAD_LETTERS + case.delivery.group)
    return any(
        (command.option("-t") or DEAD_LETTERS + command.option("-g")) in topics
        for command in case.history.commands
        if command.may_have_effect
        and (command.name == "deleteTopic" or command.option("-r") == "true")
    )


@clause(Rule.REFUSAL, of=Limitation.RESEND_WITHOUT_A_TOPIC)
def resent_without_an_open_retry_topic(case: Case) -> object:
    """All broker groups with the group's retry topic are retiring."""
    topics = {topic for consumer in case.delivery.consumers for topic in consumer.topics}
    return (
        "no writable queues" in case.text
        and all(topic.startswith(DEAD_LETTERS) for topic in topics)
        and case.has_command("retireBrokerGroup", since_s=0)
    )


@clause(Rule.RESEND, Rule.OVERLAP, of=Limitation.RESEND_WITHOUT_A_TOPIC)
def resent_to_another_broker_group(case: Case) -> object:
    """The key's broker group was closed, or had lost the group's retry topic."""
    deletions = case.commands("deleteSubGroup", since_s=0)
    is_deleted = any(deletion.option("-r") == "true" for deletion in deletions)
    if case.rule is Rule.RESEND:
        return is_deleted and not case.command
    is_closed = case.has_command("wipeWritePerm", "retireBrokerGroup", since_s=0)
    is_resent = any(delivery and delivery.letters for delivery in (case.delivery, case.other))
    return (is_deleted or is_closed) and is_resent and case.runs[0].broker != case.runs[1].broker


@clause(Rule.COUNT, Rule.JOBS, of=Limitation.COUNT_AFTER_AN_OUTAGE)
def subscription_not_yet_reported(case: Case) -> object:
    """The message's broker group has not learnt of the subscription yet."""
    delivery, broker = case.delivery, case.message.broker
    runs = (run for run in case.history.runs if run.consumer in delivery.consumers)
    return not any(run.broker == broker and run.began_s < case.ended_s for run in runs) and any(
        fault.began_s < max(delivery.joined_s, case.message.began_s) + RECOVERY_S
        and case.ended_s < fault.ended_s + RECOVERY_S
        for fault in case.faults()
    )


@clause(Rule.DROPPED, Rule.COUNT, Rule.JOBS, of=Limitation.COUNT_AFTER_AN_OUTAGE)
def topic_unknown_to_the_running_groups(case: Case) -> object:
    """The missing broker group got the topic while the others were down."""
    broker, faults = case.message.broker, case.history.faults
    others = [fault for fault in faults if not fault.client and fault.brokers - {broker}]
    return any(
        other.began_s < case.message.ended_s and own.began_s < other.ended_s + RECOVERY_S
        for own in case.faults()
        for other in others
        if own.brokers == {broker} and not own.client
    )


@clause(*Rule, of=Limitation.REMOVAL_AFTER_A_LOST_DISK)
def removed_before_a_lost_disk_was_noticed(case: Case) -> object:
    """The broker group has had no majority since the removal."""
    if case.rule in (Rule.REDELIVERY, *OVERTAKINGS, Rule.PHANTOM, Rule.EARLY, Rule.FILTER):
        return False
    # The leader counts a member as reachable for one election timeout after its last response.
    return any(
        loss.kind.startswith("loss of the disk") and 0 <= removal.began_s - loss.began_s < 1
        for loss in case.faults(0)
        for removal in case.commands("removeMember", since_s=0)
        if not removal.succeeded
    )
