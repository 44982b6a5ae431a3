"""Resets running consumers when their group and its offsets are deleted.

Without a reset, these consumers would continue from their in-memory offsets. Their next heartbeat
would re-create the group anyway, so each queue is reset to the starting offset for a new group.
"""

from collections.abc import Iterator

from dledger_py.broker.clients.client_table import ConsumerGroup
from dledger_py.broker.state.commands.offsets import ResetOffsets
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.names import is_retry_topic
from dledger_py.broker.state.positions import history_end_for_new_group
from dledger_py.remoting.commands.heartbeats import ConsumeFromWhere, MessageModel


def reset_commands_for_deleted_group(
    state: ReplicatedState, group: ConsumerGroup, now_ms: int
) -> Iterator[ResetOffsets]:
    """Yield a reset command for each topic to which the group has subscribed.

    The caller must propose these commands after the group's deletion.
    """
    if group.message_model is MessageModel.BROADCASTING:
        return
    from_first = group.consume_from_where is ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET
    for topic in state.subscribed_topics(group.name):
        config = state.topics.get(topic)
        if config is None or is_retry_topic(topic):
            continue
        queue_ids = {*state.offsets.of_topic(group.name, topic), *state.queues.queue_ids(topic)}
        queues = tuple(
            (queue_id, _start_offset(state, topic, queue_id, from_first=from_first))
            for queue_id in sorted(queue_ids)
            if queue_id < config.queues
        )
        yield ResetOffsets(stamped_ms=now_ms, group=group.name, topic=topic, queues=queues)


def _start_offset(state: ReplicatedState, topic: str, queue_id: int, *, from_first: bool) -> int:
    end = None if from_first else history_end_for_new_group(state, topic, queue_id)
    return state.first_readable_offset(topic, queue_id) if end is None else end
