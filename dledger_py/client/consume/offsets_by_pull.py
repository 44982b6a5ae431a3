"""Finds a place in a queue by pulling, for a consumer whose user has Sub and not Get.

The requests for a queue's offsets need Get, as in RocketMQ. The answer to any pull has the first
and the next offset, too, and a binary search finds a time.
"""

from datetime import datetime
from typing import Final

from dledger_py.client.pull import PULL_CODES, PullReply, as_timestamp_ms, pull_request, records
from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import From
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.queue_requests import QueueRequester

BEYOND_THE_END: Final = 2**53
"""A pull from here reads no message."""


async def find_by_pulls(
    asker: QueueRequester, queue: Queue, group: str, where: From, timeout_s: float
) -> int:
    """The offset of *where*; *timeout_s* is for each pull. **Raises** ClientError."""

    async def pull(offset: int) -> Reply[PullReply]:
        request = pull_request(queue, offset, group=group, max_messages=1, wanted="*", wait_s=0)
        return await asker.ask(queue, request, timeout_s, PULL_CODES)

    ends = (await pull(BEYOND_THE_END)).header
    low, high = ends.min_offset, ends.max_offset
    if not isinstance(where, datetime):
        return low if where == "first" else high
    while low < high:
        middle = (low + high) // 2
        found = records(queue, (await pull(middle)).body)
        if found and found[0].store_timestamp_ms < as_timestamp_ms(where):
            low = middle + 1
        else:  # also without a message: beginning too early skips none
            high = middle
    return low
