"""Finds an offset using only pulls, for users who have the Sub permission but not Get.

As in RocketMQ, offset queries require Get. However, every pull response includes the queue's
minimum and maximum offsets. A binary search between them finds the offset for a timestamp.
"""

from datetime import datetime
from typing import Final

from dledger_py.client.pull import PULL_CODES, PullReply, as_timestamp_ms, pull_request, records
from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import From
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.queue_requests import QueueRequester

OFFSET_PAST_END: Final = 2**53
"""An offset past the end of any queue, so that a pull returns no messages."""


async def find_by_pulls(
    requester: QueueRequester, queue: Queue, group: str, position: From, timeout_s: float
) -> int:
    """Convert *position* to an offset. *timeout_s* applies to each pull.

    **Raises** ClientError if a pull fails.
    """

    async def pull(offset: int) -> Reply[PullReply]:
        request = pull_request(queue, offset, group=group, max_messages=1, selection="*", wait_s=0)
        return await requester.request(queue, request, timeout_s, PULL_CODES)

    bounds = (await pull(OFFSET_PAST_END)).header
    low, high = bounds.min_offset, bounds.max_offset
    if not isinstance(position, datetime):
        return low if position == "first" else high
    while low < high:
        middle = (low + high) // 2
        pulled_records = records(queue, (await pull(middle)).body)
        if pulled_records and pulled_records[0].store_timestamp_ms < as_timestamp_ms(position):
            low = middle + 1
        else:  # If the result is empty, search earlier offsets. Starting early is harmless.
            high = middle
    return low
