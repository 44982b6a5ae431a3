"""The intended effects of the commands that change queues, settings and members."""

from collections.abc import Callable
from itertools import combinations
from math import inf

from chaos.sim.search.model.cases import Case, Rule
from chaos.sim.search.model.deliveries import GROUP_ATTEMPTS
from chaos.sim.search.model.excuses.excuse import MOVES, SKIPS, effect
from chaos.sim.search.model.history import (
    LITE_TOPIC,
    MEMBER_COMMANDS,
    MOVE_S,
    PERIODIC_GROUP,
    QUEUE_COMMANDS,
    RECOVERY_S,
    SET_UP_S,
    SETTLING_S,
    Command,
    calm_periods,
)


@effect(*SKIPS, Rule.ORDER, Rule.LEFTOVER, page="guide/operations/topics-and-groups")
def read_queues_removed(case: Case) -> object:
    """If you reduce `readQueueNums`, the messages in the removed queues are not delivered"""
    if case.rule is Rule.LEFTOVER:
        commands = (c for c in case.history.commands if c.name in ("updateTopic", "import"))
        # A push consumer cannot commit what it has already received from such a queue.
        is_reported = case.command and "which no consumer reads" in case.command.warnings
        is_blocked = case.states <= ({"blocked", "inFlight"} if is_reported else {"blocked"})
        return is_blocked and any(command.began_s > SET_UP_S for command in commands)
    changes = case.commands("updateTopic", "import", since_s=case.routed_s)
    queue_id = case.message.queue_id if case.message.has_known_queue else inf
    return case.delivery.has_lost_its_queue and any(
        command.name == "import" or (command.option("-r") and int(command.option("-r")) <= queue_id)
        for command in changes
        if command.began_s > SET_UP_S and command.may_cost(case.message)
    )


@effect(Rule.STALL, page="guide/operations/message-states")
def reading_forbidden(case: Case) -> object:
    """A disabled consumer group or an unreadable topic or queue also blocks it."""
    return (
        _is_in_force(case, "updateSubGroup", lambda command: command.option("-s") == "false", "-s")
        or _is_in_force(case, "updateTopicPerm", lambda command: command.option("-p") == "2", "-p")
        or (case.delivery.has_lost_its_queue and case.has_command("updateTopic", since_s=SET_UP_S))
    )


@effect(Rule.SEND, page="guide/operations/topics-and-groups")
def sending_forbidden(case: Case) -> object:
    """A command with `-c` changes every group of the cluster"""
    if case.message.producer == "probe":
        return False
    closures = case.commands("wipeWritePerm", since_s=0)
    return (
        case.has_command(*QUEUE_COMMANDS, since_s=max(SET_UP_S, case.routed_s))
        or any(_reopened_s(case, closure) > case.routed_s for closure in closures)
        or _is_in_force(case, "updateTopicPerm", lambda command: command.option("-p") == "4", "-p")
        or case.has_command("retireBrokerGroup", since_s=0)
        or any(not c.succeeded for c in case.commands("resizeTopic", "deleteTopic", since_s=0))
        or (case.message.topic == LITE_TOPIC and case.has_command("deleteTopic", since_s=0))
    )


def _is_in_force(case: Case, name: str, forbids: Callable[[Command], bool], flag: str) -> bool:
    """Check whether a command has forbidden something, and no later one had set *flag* again."""
    commands = list(case.commands(name, since_s=0))
    lifted_s = case.began_s - case.history.route_age_s
    return any(
        not any(
            later.succeeded
            and later.option(flag)
            and later.option("-b") in ("", command.option("-b"))
            and case.history.effect_until_s(command) <= later.began_s < later.ended_s < lifted_s
            for later in commands
        )
        for command in filter(forbids, commands)
    )


def _reopened_s(case: Case, closure: Command) -> float:
    reopenings = (
        command.ended_s
        for command in case.history.results("addWritePerm")
        if command.option("-b") == closure.option("-b")
        and command.began_s >= case.history.effect_until_s(closure)
    )
    return min(reopenings, default=inf)


@effect(Rule.QUEUES, page="guide/operations/topics-and-groups")
def queues_changed(case: Case) -> object:
    """A command with `-c` changes every group of the cluster"""
    since_s = case.began_s - (60 if case.faults() else SETTLING_S)
    return any(
        command.option("-b") in ("", case.broker)
        and (command.name == "removeBrokerGroup" or case.history.effect_until_s(command) >= since_s)
        for command in case.commands(*QUEUE_COMMANDS, since_s=0)
    )


@effect(*MOVES, page="guide/operations/topics-and-groups")
def keys_moved_with_consent(case: Case) -> object:
    """The `dledger` commands and the console warn about such a change"""
    changes = case.commands(*QUEUE_COMMANDS, since_s=case.routed_s)
    return case.has_moved_key and (
        case.has_command("removeBrokerGroup", since_s=0)  # The keys move back if the group returns.
        or any(
            case.rule is Rule.MOVE  # These two move keys, but must keep their order.
            if command.name in ("resizeTopic", "deleteTopic")
            # Without --force, a command moves keys only if it has found no sign of them.
            else _warns_of_moved_keys(command, case.message.topic)
            and ("--force" in command.words or "No ordered consumer was found" in command.warnings)
            for command in changes
        )
    )


def _warns_of_moved_keys(command: Command, topic: str) -> bool:
    if "--all" in command.words and topic == PERIODIC_GROUP:
        return False  # Its runs must not overlap, so only an operator who names it can mean that.
    return f"queues of {topic} " in command.warnings or "keys also move" in command.warnings


@effect(*MOVES, page="reference/definitions")
def keys_of_an_empty_topic_moved(case: Case) -> object:
    """unless the topic stores no messages"""
    if not case.has_moved_key or case.message.topic == PERIODIC_GROUP:  # No send records a tick.
        return False
    messages = [m for m in case.history.messages.values() if m.topic == case.message.topic]
    stored = [m.ended_s + m.delay_s for m in messages if m.outcome == "stored"]
    deletions = [d for d in case.delivery.commands("deleteTopic") if d.succeeded]
    for change in case.commands(*QUEUE_COMMANDS, since_s=max(SET_UP_S, case.routed_s)):
        emptied_s = max((d.began_s for d in deletions if d.ended_s <= change.began_s), default=0)
        if case.history.is_trimmed or not any(emptied_s < s <= change.began_s for s in stored):
            return True
    return False


@effect(Rule.QUEUES, page="guide/operations/topics-and-groups")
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


@effect(Rule.QUEUES, page="reference/sending")
def read_queue_returned(case: Case) -> object:
    """A broker group that has left the list gets one read queue back when a resent dead letter"""
    has_transaction = any(message.is_transaction for message in case.history.messages.values())
    has_cause = has_transaction or any(
        command.name == "resendDeadLetters" and command.overlaps(case.began_s - 3, case.ended_s)
        for command in case.history.commands
    )
    return has_cause and (case.before, case.after) == ((0, 0, 6), (1, 0, 6))


@effect(Rule.SETTINGS, page="guide/operations/topics-and-groups")
def settings_changed(case: Case) -> object:
    """An existing topic or group is updated."""
    return any(case.causes("updateSubGroup", "deleteSubGroup", "repairDefinitions", "import"))


@effect(Rule.SETTINGS, page="reference/definitions")
def settings_adopted(case: Case) -> object:
    """groups from the older groups, and logs `definitions.adopted`."""
    history = case.history
    seen_s = min(command.began_s for command in history.commands if case.broker in command.output)
    # The adoption waits until all broker groups have been available for a while.
    calm = calm_periods(seen_s, case.began_s, history.faults)
    is_new = seen_s > SET_UP_S and all(ended_s - began_s < RECOVERY_S for began_s, ended_s in calm)
    return is_new and case.before == (GROUP_ATTEMPTS - 1, True)


@effect(Rule.CLOSURE, Rule.RETIREMENT, page="guide/operations/several-groups")
def closed_or_reopened(case: Case) -> object:
    """To stop producers from using a group for a while, close it, and reopen it later"""
    closures = ("wipeWritePerm", "addWritePerm") if case.rule is Rule.CLOSURE else ()
    is_open = case.after in ("closed=False", "retiring=False")
    return any(
        (command.name == "addWritePerm" or "--reopen" in command.words) == is_open
        for command in case.causes("retireBrokerGroup", *closures)
    )


@effect(Rule.MEMBERS, page="guide/operations/members")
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


@effect(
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


@effect(Rule.READY, page="guide/operations/jobs")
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


@effect(Rule.READY, page="reference/definitions")
def changed_simultaneously(case: Case) -> object:
    """A definition is *undecided* if its versions were changed within two seconds of each other"""
    # The ages are measured for each command, so a close decision can differ from its preview.
    changes = (command for command in case.history.commands if not command.is_query)
    return "no change is known to be the newest" in case.text and any(
        one.overlaps(other.began_s - 2, other.ended_s + 2)
        for one, other in combinations(changes, 2)
    )


@effect(Rule.READY, page="reference/definitions")
def route_left_by_a_deletion(case: Case) -> object:
    """An interrupted `deleteTopic` can leave the routes to broker groups that have deleted the"""
    deletions = case.commands("deleteTopic", since_s=0)
    return "TOPIC_NOT_EXIST" in case.text and any(not d.succeeded for d in deletions)
