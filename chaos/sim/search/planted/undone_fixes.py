"""Planted bugs that each undo a commit, and any later guard against the same fault.

See also: `planting` explains the edits.
"""

from chaos.sim.search.planted.planting import Bug
from dledger_py.admin.broker_groups import retirement
from dledger_py.admin.health import health
from dledger_py.admin.queues import ordered_resize, resizing
from dledger_py.broker.admin.closing import ClosingHandler
from dledger_py.broker.admin.resizes import ResizeHandler
from dledger_py.broker.clients.new_subscriptions import NewSubscriptions
from dledger_py.broker.clients.subscription_reports import SubscriptionReporter
from dledger_py.broker.clients.tags_in_force import TagsInForce
from dledger_py.broker.consume import broadcasters
from dledger_py.broker.consume.locks import LockHandler
from dledger_py.broker.consume.stranded_retries import StrandedRetries
from dledger_py.broker.heartbeats.handler import HeartbeatHandler
from dledger_py.broker.peers.missed_deletions import MissedDeletions
from dledger_py.broker.pop.running_keys import RunningKeys
from dledger_py.broker.pop.search import Search
from dledger_py.broker.pop.selection import PopSelection
from dledger_py.broker.produce.late_messages import read_queue_for
from dledger_py.broker.produce.resent_dead_letters import pop_retry_topic_for
from dledger_py.broker.retention.rules import Rules
from dledger_py.broker.state import mode_changes
from dledger_py.broker.state.commands import lite, offsets, pops
from dledger_py.broker.state.commands.topics_and_groups import DeleteGroup
from dledger_py.broker.state.positions import start_after_hidden_messages
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.transaction.end_handler import EndTransactionHandler
from dledger_py.cli.admin import members
from dledger_py.client.job_requests import broker_of_key
from dledger_py.client.produce.encoded_send import extend_recall_handle
from dledger_py.ledger.membership import moves
from dledger_py.remoting.consumed_topics import consumed_topic

BUGS = (
    Bug(
        key="3fccbe19",
        name="A resent dead letter runs beside another message with its key.",
        finding="overlap:",
        edits=(
            (RunningKeys.__contains__, "return (", "return bug(wrong=False, right="),
            (Search._examine, "or is_retry", "or (is_retry and not bug())"),
        ),
    ),
    Bug(
        key="c75bbae4",
        name="A reset or a group's deletion drops the leases of running ordered messages.",
        finding="overlap:",
        edits=(
            (
                offsets.ResetOffsets.apply,
                "return Applied(",
                "for key in ((self.group, self.topic, number) for number, _ in self.queues):\n"
                "    queue = tables.pops.get(key)\n"
                "    if queue and queue.order.has_lease(self.stamped_ms) and bug():\n"
                "        tables.pops.drop(key)\n"
                "return Applied(",
            ),
            (
                lite.reset_lite_offset,
                "reset_pops(",
                "queue = tables.pops.get(key)\n"
                "if not is_skip and queue and queue.order.has_lease(stamped_ms) and bug():\n"
                "    tables.pops.drop(key)\n"
                "reset_pops(",
            ),
            (
                DeleteGroup.apply,
                "offset or 0, self.stamped_ms)",
                "offset or 0, self.stamped_ms)\n"
                "if tables.pops.get(key) and bug():\n"
                "    tables.pops.drop(key)",
            ),
        ),
    ),
    Bug(
        key="a70f8524",
        name="Retries are never delivered after a group switches between push and pop.",
        finding="leftover:",
        edits=(
            (
                StrandedRetries.check,
                "== self._offset(group_queue)",
                "== self._offset(group_queue) and not bug()",
            ),
            (
                offsets._advance_pops,
                "or queue.order.has_lease(stamped_ms)",
                "or queue.order.has_lease(stamped_ms) or (queue.order.is_active and bug())",
            ),
        ),
    ),
    Bug(
        key="bc6618b6",
        name="Ordered push and pop consumers have one queue at the same time.",
        finding="overlap:",
        edits=(
            (mode_changes.may_lock, "has_lease(now_ms)", "has_lease(now_ms) and not bug()"),
            (mode_changes.may_renew, "group_queue, now_ms)", "group_queue, now_ms) and not bug()"),
            (
                PopSelection._locked_until_ms,
                "lock.renewed_ms <= now_ms",
                "lock.renewed_ms <= now_ms and not bug()",
            ),
            (
                pops._lease,
                "blocking_lock(tables, group_queue, stamped_ms)",
                "blocking_lock(tables, group_queue, stamped_ms) and not bug()",
            ),
            (
                LockHandler.unlock,
                "offset_commits.gathered",
                "offset_commits.gathered and not bug()",
            ),
        ),
    ),
    Bug(
        key="14c7966e",
        name="Deleting a group drops its locks, and deleting its offsets drops its ordered leases.",
        finding="overlap:",
        edits=(
            (
                DeleteGroup.apply,
                "has(KEPT_LEASES)",
                "has(KEPT_LEASES)"
                " and not (tables.locks.consumes_in_order(self.name, self.stamped_ms)"
                " and bug())",
            ),
            (
                DeleteGroup.apply,
                "offset or 0, self.stamped_ms)",
                "offset or 0, self.stamped_ms)\n"
                "if self.clean_offsets and tables.pops.get(key) and bug():\n"
                "    tables.pops.drop(key)",
            ),
        ),
    ),
    Bug(
        # No story is known in which the model notices this bug, so it has no finding.
        key="59038504",
        name="A broadcasting consumer ends its group's reset, and chooses where the group starts.",
        edits=(
            (
                broadcasters.is_broadcaster,
                "(connection) in group.broadcasting_ids",
                "(connection) in group.broadcasting_ids and not bug()",
            ),
            (
                broadcasters.is_broadcaster,
                "client_id in group.broadcasting_ids",
                "client_id in group.broadcasting_ids and not bug()",
            ),
        ),
    ),
    Bug(
        key="9f1437d6",
        name="The retries of a consumer of dead letters belong to the original topic.",
        finding="refusal:",
        edits=(
            (
                consumed_topic,
                "startswith(DEAD_LETTER_PREFIX)",
                "startswith(DEAD_LETTER_PREFIX) and not bug()",
            ),
            (
                Tables.dropped_before,
                "is_retry_topic(topic)",
                "is_retry_topic(topic) or (origin and bug())",
            ),
        ),
    ),
    Bug(
        key="09743507",
        name="A dead letter is resent to a group that has been unsubscribed from its topic.",
        finding="resend:",
        edits=(
            (pop_retry_topic_for, "broker, group.name\n    )", "broker, group.name) and not bug()"),
        ),
    ),
    Bug(
        key="ce973349",
        name="The size limit deletes the messages that wait for a tag in force.",
        finding="count:",
        edits=((Rules.cut_retries, "if is_kept", "if is_kept and not bug()"),),
    ),
    Bug(
        key="1b50ca09",
        name="A restarted member skips the tags of absent consumers, although pops carry them.",
        finding="count:",
        # A member ignores the recorded tags whose subscribers it has not seen since it started.
        edits=(
            (TagsInForce.keep, "+ EXTENSION_MS_MIN", "+ EXTENSION_MS_MIN and not bug()"),
            (
                TagsInForce.update,
                "self._propose(",
                "for seen in filter(None, map(self._clients.consumer_group, groups)):\n"
                "    for topic, tag in seen.consumer_subscriptions.tags_to_record():\n"
                "        bug.memory.add((self, seen.name, topic, tag))\n"
                "self._propose(",
            ),
            (
                TagsInForce.entries,
                ".items()",
                ".items() if (self, group, topic, tag) in bug.memory or not bug()",
            ),
        ),
    ),
    Bug(
        key="2a312aa8",
        name="A late message is unreadable in a broker group that a resize left without queues.",
        finding="resend:",
        edits=(
            (read_queue_for, "or topic.queues", "or topic.queues or bug()"),
            (
                EndTransactionHandler._committed_message,
                "elif not topic.queues",
                "elif not topic.queues or (queue_id >= topic.queues"
                " and not topic.write_queues and bug())",
            ),
            (
                broker_of_key,
                ".key_queues):",
                ".key_queues):\n"
                "    if all(queue.broker != message.queue.broker for queue in queues)"
                " and bug():\n"
                "        return None",
            ),
        ),
    ),
    Bug(
        key="6b55b856",
        name="A group that subscribes after a resize receives old messages out of order.",
        finding="order:",
        edits=(
            (start_after_hidden_messages, "queue_id) is None", "queue_id) is None and not bug()"),
            (
                ordered_resize._check_has_consumers,
                "raise Refused(",
                "if bug():\n    return\nraise Refused(",
            ),
        ),
    ),
    Bug(
        key="050e6da8",
        name="A dead letter is resent to its own broker group, although its key has moved.",
        finding="resend:",
        edits=(
            (
                broker_of_key,
                "return choose(queues, message.group).broker",
                "previous = message.queue.broker\n"
                "if all(queue.broker != previous for queue in queues):\n"
                "    previous = by_key(queues, message.group).broker\n"
                "return bug(choose(queues, message.group).broker, previous)",
            ),
        ),
    ),
    Bug(
        key="f6586d3f",
        name="A recall misses the copy that a repeated send has left in another broker group.",
        finding="phantom:",
        edits=(
            (
                extend_recall_handle,
                "set(brokers) - {handle.broker_name}",
                "bug(set(brokers) - {handle.broker_name}, set())",
            ),
        ),
    ),
    Bug(
        key="d391b60e",
        name="A retirement overlooks the dead letters that a consumer group has read.",
        finding="empty:",
        edits=(
            (
                retirement._dead_letters,
                "if count else None",
                "if count and not (own.readers_of(topic) and bug()) else None",
            ),
        ),
    ),
    Bug(
        key="9d4ec41e",
        name="A resize hides the messages of a topic without consumers, and hangs in a retirement.",
        finding="count:",
        edits=(
            (
                ResizeHandler.status,
                "self._used_read_queues(topic)",
                "bug(self._used_read_queues(topic), 0)",
            ),
            (
                ResizeHandler.status,
                "state.closure.listed_queues(topic)",
                "bug(state.closure.listed_queues(topic), topic.listed_queues)",
            ),
            (ordered_resize.remaining_priorities, '"PRIORITY"', '"PRIORITY" and not bug()'),
            (
                resizing._Survey._read_topic,
                "< config.read_queue_nums",
                "< config.read_queue_nums or bug()",
            ),
        ),
    ),
    Bug(
        key="418f94ce",
        name="addWritePerm ends a retirement without a warning, and health recommends it.",
        finding="retirement:",
        edits=(
            (ClosingHandler._command, "!= Stage.OPEN", "!= Stage.OPEN and not bug()"),
            (
                health._evaluate_group,
                'member.index("retirementStage")',
                'member.index("retirementStage") and not bug()',
            ),
        ),
    ),
    Bug(
        key="3e340a9d",
        name="A permanent learner becomes a voter when it is replaced.",
        finding="members:",
        edits=(
            (
                moves.replacement,
                "replaces=name",
                "replaces=name, stays_learner=bug(details.stays_learner, False)",
            ),
            (members._has_final_role, "(leader.runtime)", "(leader.runtime) and not bug()"),
        ),
    ),
    Bug(
        key="388a197f",
        name="The subscription of a consumer that stops before an election is never recorded.",
        finding="count:",
        edits=(
            (
                NewSubscriptions.add_all_known,
                "self._add_all(",
                "connected = set(self._needed(groups := list(groups)))\n"
                "remembered = [pair for pair in remembered if pair in connected or not bug()]\n"
                "self._add_all(",
            ),
            (
                HeartbeatHandler.role_changed,
                "new_subscriptions.unrecorded",
                "new_subscriptions.unrecorded"
                " if self.broker.client_table.consumer_group(group) or not bug()",
            ),
            (SubscriptionReporter._report_all, "(leader)) is None", "(leader)) is None or bug()"),
        ),
    ),
    Bug(
        key="3931953c",
        name="A topic is re-created while a broker group that missed its deletion still has it.",
        finding="dropped:",
        edits=(
            (
                MissedDeletions.check_creation,
                "== config.cluster_name",
                "== config.cluster_name and not bug()",
            ),
        ),
    ),
)
