"""Empties a running embedded cluster without disturbing the clients that are connected to it.

A new broker would start its queues at offset 0, so a connected consumer would skip messages. A
reset therefore deletes each topic and re-creates it immediately. The new queues continue at the old
offsets, and the connections, routes and long polls of all clients stay valid.

See also: docs/decisions/injected-environment.md and docs/decisions/gaps-after-a-loss.md.
"""

from collections.abc import Iterator
from contextlib import ExitStack

import trio

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state import names
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.lite import ChangeLiteSubscription
from dledger_py.broker.state.commands.locks import UnlockQueues
from dledger_py.broker.state.commands.pops import SetRequestMode
from dledger_py.broker.state.commands.tags import RecordTags
from dledger_py.broker.state.commands.topics_and_groups import (
    DeleteGroup,
    DeleteTopic,
    EnsureTopics,
)
from dledger_py.broker.state.group_tags import REMOVED
from dledger_py.embedded.cluster import Cluster
from dledger_py.embedded.errors import ClusterError
from dledger_py.embedded.group import TIMEOUT_S
from dledger_py.embedded.virtual_time import log_end, time_controls
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.lite import SubscriptionAction


async def reset(cluster: Cluster, *, keep_definitions: bool = True) -> None:
    """Delete all messages and consumer offsets. The clock keeps its time.

    If *keep_definitions* is false, the topics and consumer groups are deleted as well.

    **Raises** ClusterError if the reset did not complete. It is safe to call it again.
    """
    async with cluster.clock.forgetting_messages():
        broker = await cluster.group.wait_applied()
        context, controls = broker.context, time_controls(broker)
        old_end, old_topics = log_end(context), context.state.topics.names()
        try:
            with trio.fail_after(TIMEOUT_S), ExitStack() as stack:
                # A long poll that found its topic missing would make its consumer back off.
                for member in cluster.group.members.values():
                    stack.enter_context(member.broker.context.long_polls.deferring_topics())
                    stack.enter_context(member.broker.context.held_pops.polls.deferring_topics())
                await _commit_together(context, list(_commands(context, keep_definitions)))
                context.tags_in_force.update_all()
                await cluster.group.wait_applied()
                for scheduler in controls.schedulers:
                    scheduler.role_changed()  # Rebuild the schedule from the emptied state.
                await controls.retention.trim_at(old_end)
                registered = trio.Event()
                context.registrar.when_registered(registered.set)
                await registered.wait()
                for name in old_topics:  # A registration does not remove routes.
                    if name not in context.state.topics:
                        cluster.name_server.table.delete_topic(name)
        except (LedgerError, trio.TooSlowError) as error:
            reason = str(error) or "it timed out"
            raise ClusterError(f"the reset did not complete: {reason}; try again") from error
        await cluster.group.wait_applied()


def _commands(broker: BrokerContext, keep_definitions: bool) -> Iterator[Command]:
    state, config, now_ms = broker.state, broker.config, broker.now_ms()
    if tags := tuple(row._replace(until_ms=REMOVED) for row in state.group_tags.rows()):
        yield RecordTags(stamped_ms=now_ms, rows=tags)
    recreated = set()
    for topic in state.topics.sorted():
        name = topic.name
        if not keep_definitions and not names.is_system_topic(
            name, cluster=config.cluster_name, broker=config.broker_name
        ):
            yield DeleteTopic(stamped_ms=now_ms, name=name)
        elif state.queues.ends(name) or state.offsets.groups_of(name):
            yield DeleteTopic(stamped_ms=now_ms, name=name)
            yield EnsureTopics(stamped_ms=now_ms, topics=(topic,))
            recreated.add(name)
    # A lock that one test has left behind must not block the next test.
    for group, name, queue_id, owner, _renewed_ms in state.locks.state():
        if name in recreated or not keep_definitions:
            queues = ((name, queue_id),)
            yield UnlockQueues(stamped_ms=now_ms, group=group, owner=owner, queues=queues)
    if not keep_definitions:
        for name in state.groups.names():
            if not names.is_system_group(name):
                yield DeleteGroup(stamped_ms=now_ms, name=name, clean_offsets=True)
        return
    # Deleting a topic also deletes these settings, which connected consumers rely on.
    for name in sorted(recreated):
        for group in state.groups.names():
            if (mode := state.request_modes.get(name, group)) is not None:
                yield SetRequestMode(
                    stamped_ms=now_ms,
                    topic=name,
                    group=group,
                    mode=mode.mode,
                    pop_share_queues=mode.pop_share_queues,
                )
    for (group, client_id), subscription in state.lite_subscriptions.by_client.items():
        if subscription.parent in recreated:
            yield ChangeLiteSubscription(
                stamped_ms=now_ms,
                group=group,
                client_id=client_id,
                parent=subscription.parent,
                action=SubscriptionAction.COMPLETE_ADD.value,
                names=tuple(sorted(subscription.names)),
            )


async def _commit_together(broker: BrokerContext, commands: list[Command]) -> None:
    """Propose the commands as adjacent entries, so that no send finds its topic missing."""
    outcomes: list[object] = []
    finished = trio.Event()

    def complete(outcome: object) -> None:
        outcomes.append(outcome)
        if len(outcomes) == len(commands):
            finished.set()

    if commands:
        broker.ledger.propose_all([(encode_command(command), complete) for command in commands])
        await finished.wait()
    for outcome in outcomes:
        if isinstance(outcome, LedgerError):
            raise outcome
