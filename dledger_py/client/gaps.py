"""Lets the integrations allow for the gap after a loss. It is not part of the public API.

See also: docs/decisions/gaps-after-a-loss.md.
"""

from collections.abc import Mapping, Sequence
from typing import Final

import anyio

from dledger_py.client import sync
from dledger_py.client.client import Client
from dledger_py.client.errors import CallTimedOut
from dledger_py.client.pull import offset_at
from dledger_py.client.queues import Queue
from dledger_py.client.transport.queue_requests import decode_response
from dledger_py.remoting.commands.gaps import OFFSET_GAP_MIN
from dledger_py.remoting.commands.operations import GetTopicStats
from dledger_py.remoting.commands.statistics import QueueOffsets, TopicStats

LAGGING_PAUSE_S: Final = 0.02
"""The delay before asking a follower again that has yet to apply the newest messages."""


def may_include_gap(first: int, end: int) -> bool:
    """Check whether two offsets are far enough apart for a gap to lie between them."""
    return end - first >= OFFSET_GAP_MIN


def count_backlog(client: sync.Client, group: str, queues: Sequence[Queue]) -> int:
    """Count the stored messages in *queues* from the committed offsets of *group* onwards.

    The result includes every message that was acknowledged to its producer before this call.

    **Raises** ClientError if a request fails.
    """
    return int(client._thread.call(_count_backlog, client._client, group, queues))


async def _count_backlog(client: Client, group: str, queues: Sequence[Queue]) -> int:
    count = 0
    for topic, broker in dict.fromkeys((queue.topic, queue.broker) for queue in queues):
        hosted = [queue for queue in queues if (queue.topic, queue.broker) == (topic, broker)]
        for queue_id, offsets in (await _current_offsets(client, hosted)).items():
            committed = await client.committed_offset(group, topic, queue_id, broker=broker)
            count += offsets.count_from(committed or 0)
    return count


async def _current_offsets(client: Client, queues: Sequence[Queue]) -> Mapping[int, QueueOffsets]:
    """Return the offsets of a topic's queues in one broker group.

    Any member reports the statistics from its own state, so they are accepted only when they have
    reached the ends that the leader reports.
    """
    first, timeout_s = queues[0], client._timeout_s
    ends = {
        queue.queue_id: await offset_at(client._requester, queue, "last", None, timeout_s)
        for queue in queues
    }
    request, deadline = GetTopicStats(topic=first.topic), anyio.current_time() + timeout_s
    while True:
        reply = await client._services.requester.request(first, request, timeout_s)
        table = decode_response(TopicStats, reply.body, first).offset_table
        found = {key.queue_id: offsets for key, offsets in table.items() if key.queue_id in ends}
        if all(number in found and found[number].max_offset >= ends[number] for number in ends):
            return found
        if anyio.current_time() >= deadline:
            raise CallTimedOut(
                f"the broker of {first} has not caught up with its leader after {timeout_s:g} s"
            )
        await anyio.sleep(LAGGING_PAUSE_S)
