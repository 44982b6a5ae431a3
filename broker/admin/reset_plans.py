"""Decides which queues a reset moves, and which command it proposes.

`resets` proposes the result, and `reset_preview` counts its effect.
"""

from collections.abc import Mapping

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.message_states.lite_progress import offset_in
from dledger_py.broker.request_checks import known_queue, known_topic
from dledger_py.broker.state.commands import offsets as commands
from dledger_py.broker.state.commands.jobs import PurgeMessages
from dledger_py.broker.state.lite_topics import LiteTopic
from dledger_py.broker.state.names import is_retry_topic
from dledger_py.remoting.commands.resets import ResetOffsets
from dledger_py.remoting.router import Refused


def plan_search(broker: BrokerContext, request: ResetOffsets) -> tuple[dict[int, int], list[int]]:
    """Return the new offsets that a request states, and the queues in which to look up its time.

    **Raises** TopicNotFound or QueueNotFound, and Refused if the offset is outside the queue.
    """
    topic = known_topic(broker.state, request.topic)
    if not broker.config.server_side_reset:
        return {}, [*range(topic.write_queues)]
    if request.queue_id < 0:
        return {}, [*range(topic.read_queues)]  # A resize may have left none in this group.
    known_queue(broker.state, request.topic, request.queue_id)
    if request.offset is None or request.offset == -1:
        return {}, [request.queue_id]
    # RocketMQ also accepts the offset after the end, which would skip the next message.
    first, end = broker.queues.bounds(request.topic, request.queue_id)
    if not first <= request.offset <= end + 1:
        raise Refused(f"Target offset {request.offset} not in consume queue range [{first}-{end}]")
    return {request.queue_id: min(request.offset, end)}, []


def reset_command(
    broker: BrokerContext, request: ResetOffsets, offsets: Mapping[int, int]
) -> commands.ResetOffsets | PurgeMessages:
    """Return the command of a server-side reset, given the new offset in each queue."""
    now_ms, group, topic = broker.now_ms(), request.group, request.topic
    if request.timestamp < 0 and request.queue_id < 0 and not is_retry_topic(topic):
        return PurgeMessages(
            stamped_ms=now_ms, group=group, topic=topic, pull_retries=False, scheduled=False
        )
    queues = tuple(sorted(offsets.items()))
    return commands.ResetOffsets(stamped_ms=now_ms, group=group, topic=topic, queues=queues)


def lite_move(
    broker: BrokerContext, request: ResetOffsets, row: LiteTopic, index_offset: int
) -> tuple[int, int]:
    """Return a group's offset in a lite topic before and after a reset. Equal ones change nothing.

    `index_offset` is the offset in the lite index of the first message that the group will receive.

    **Raises** `ArchiveUnavailable`.
    """
    current = offset_in(broker.state, request.group, request.topic, row)
    if request.offset is not None and request.offset != -1:
        return current, request.offset
    target = broker.lite_index.offset_at(row, index_offset)
    # During a skip, the group may have finished later messages.
    return current, max(target, current) if request.timestamp < 0 else target
