"""Starts a consumer group after the messages that were stored before it subscribed.

Invariants:

* No message that was stored after the group first subscribed, in any broker group, is skipped. If
  that time is unknown, nothing is skipped.
* One log entry gives the group an offset in each used queue. A group that has an offset in the
  topic is never moved, so the request can be repeated, and any consumer of the group may send it.

See also: `state.positions` has RocketMQ's rule, which applies to the other clients, and
docs/decisions/subscriptions.md explains the reasons.
"""

import trio

from dledger_py.broker.clients.group_creation import ensure_group
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import GroupNotFound, NoLeader
from dledger_py.broker.request_checks import check_has_queue_offsets
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.offsets import CommitOffsets
from dledger_py.broker.state.names import group_name_error
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.store.consume_queues import Boundary
from dledger_py.remoting.commands.offsets import SkipHistory, SubscriptionAge


async def skip_history(broker: BrokerContext, request: SkipHistory) -> SubscriptionAge:
    """Subscribe the group, and commit its first offsets. Only the leader may call this."""
    state, group, topic = broker.state, request.consumer_group, request.topic
    if name_error := group_name_error(group):
        raise GroupNotFound(group, name_error)
    check_has_queue_offsets(state, group, topic)
    ensure_group(broker, group)
    received_ms, ends = broker.now_ms(), state.queues.ends(topic)
    was_new = await _subscribe(broker, group, topic)
    subscriber = state.subscribers.by_pair.get((group, topic))
    if subscriber is None or not subscriber.since_ms:
        return SubscriptionAge()
    since_ms = min(subscriber.since_ms, received_ms - max(0, request.age_ms))
    before_ms = since_ms if request.timestamp is None else min(since_ms, request.timestamp)
    if topic in state.topics and not _has_started(state, group, topic):
        # A search by time cannot separate the messages of the subscription's own millisecond.
        if not was_new or before_ms < received_ms:
            for queue_id, end in ends.items():
                found = await broker.stored_times.search(topic, queue_id, before_ms, Boundary.LOWER)
                ends[queue_id] = min(end, found)
                await trio.lowlevel.checkpoint()
        await _commit(broker, group, topic, ends)
    return SubscriptionAge(age_ms=max(0, broker.now_ms() - since_ms))


async def _subscribe(broker: BrokerContext, group: str, topic: str) -> bool:
    """Record the subscription, and return False if that was not necessary."""
    errors: list[Exception | None] = []
    recorded = trio.Event()

    def on_recorded(error: Exception | None) -> None:
        errors.append(error)
        recorded.set()

    if not broker.new_subscriptions.add(group, topic, on_recorded, skips_history=True):
        return False
    broker.flush()
    await recorded.wait()
    if errors[0] is not None:
        raise errors[0]
    return True


def _has_started(state: Tables, group: str, topic: str) -> bool:
    """Check for an offset, except in the queues that a resize has removed before the group came."""
    config = state.topics.get(topic)
    offsets = state.offsets.of_topic(group, topic)
    return config is not None and any(queue_id < config.queues for queue_id in offsets)


async def _commit(broker: BrokerContext, group: str, topic: str, ends: dict[int, int]) -> None:
    """Commit the offsets, unless another consumer has started the group in the meantime.

    The first queue gets an offset even if it is empty, which records that the group has started.
    """
    state = broker.state
    if not broker.leadership.leads:
        raise NoLeader
    if _has_started(state, group, topic):
        return
    commits = tuple(
        (group, topic, queue_id, max(end, state.first_readable_offset(topic, queue_id)))
        for queue_id, end in sorted(({0: 0} | ends).items())
        if state.offsets.get(group, topic, queue_id) is None
    )
    command = CommitOffsets(stamped_ms=broker.now_ms(), commits=commits)
    await broker.proposer.apply(encode_command(command))
