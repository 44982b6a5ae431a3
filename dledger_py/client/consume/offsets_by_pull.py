"""Finds an offset using only pulls, for users who have the Sub permission but not Get.

As in RocketMQ, offset queries require Get. However, every pull response includes the queue's
minimum and maximum offsets. A binary search between them finds the offset for a timestamp.
"""

from datetime import datetime
from typing import Final

from dledger_py.client.pull import PULL_CODES, pull_request, search_by_pulls
from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import From
from dledger_py.client.transport.queue_requests import QueueRequester

OFFSET_PAST_END: Final = 2**53
"""An offset past the end of any queue, so that a pull returns no messages."""


async def find_by_pulls(
    requester: QueueRequester, queue: Queue, group: str, position: From, timeout_s: float
) -> int:
    """Convert *position* to an offset. *timeout_s* applies to each pull.

    **Raises** ClientError if a pull fails.
    """
    request = pull_request(
        queue, OFFSET_PAST_END, group=group, max_messages=1, selection="*", wait_s=0
    )
    bounds = (await requester.request(queue, request, timeout_s, PULL_CODES)).header
    low, high = bounds.min_offset, bounds.max_offset
    if not isinstance(position, datetime):
        return low if position == "first" else high
    return await search_by_pulls(requester, queue, position, group, range(low, high), timeout_s)
