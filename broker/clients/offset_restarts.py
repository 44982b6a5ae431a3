"""Resets the offsets of consumers that run while their group is deleted with its offsets.

Such consumers hold offsets in memory and would continue from them. The group, which they would
create again with their next heartbeat anyway, gets a reset for each queue, to where a new group
begins.
"""

from collections.abc import Iterator

from dledger_py.broker.clients.client_table import ConsumerGroup
from dledger_py.broker.state.commands.offsets import ResetOffsets
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.names import is_retry_topic
from dledger_py.remoting.commands.heartbeats import ConsumeFromWhere, MessageModel


def fresh_starts(
    machine: ReplicatedState, group: ConsumerGroup, now_ms: int
) -> Iterator[ResetOffsets]:
    """Resets for all that the group has consumed; to be proposed once it is deleted."""
    if group.message_model is MessageModel.BROADCASTING:
        return
    from_first = group.consume_from_where is ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET
    for topic in machine.offsets.topics_of(group.name):
        config = machine.topics.get(topic)
        if config is None or is_retry_topic(topic):
            continue
        queues = tuple(
            (queue_id, _start(machine, topic, queue_id, from_first=from_first))
            for queue_id in sorted(machine.offsets.of_topic(group.name, topic))
            if queue_id < config.queues
        )
        yield ResetOffsets(stamped_ms=now_ms, group=group.name, topic=topic, queues=queues)


def _start(machine: ReplicatedState, topic: str, queue_id: int, *, from_first: bool) -> int:
    first = machine.queues.min_offset(topic, queue_id)
    if from_first or first == machine.deletions.first_offset(topic, queue_id):
        return first
    return machine.queues.next_offset(topic, queue_id)
