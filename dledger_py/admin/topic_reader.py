"""Reads the stored messages of a topic without using a consumer group."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from datetime import UTC, datetime, timedelta

from dledger_py.client import Client, Message, PullStatus, Queue

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_LATEST_MS = 253_370_764_800_000  # The year 9999, which is the last year that `datetime` supports.


async def stored_between(
    client: Client, topic: str, begin_ms: int, end_ms: int, *, tags: str = "*"
) -> AsyncIterator[Message]:
    """Yield a topic's messages stored between *begin_ms* and *end_ms*, queue by queue.

    Messages that are stored during the iteration are not included.

    **Raises** NoRoute if the topic does not exist.
    """
    for queue in await client.queues(topic):
        end = await client.max_offset(topic, queue.queue_id, broker=queue.broker)
        offset = await client.min_offset(topic, queue.queue_id, broker=queue.broker)
        if begin_ms > 0:
            begin = _EPOCH + timedelta(milliseconds=min(begin_ms, _LATEST_MS))
            begin_offset = await client.search_offset(
                topic, queue.queue_id, begin, broker=queue.broker
            )
            offset = max(offset, begin_offset)
        async with aclosing(read_range(client, queue, offset, end, tags=tags)) as messages:
            async for message in messages:
                stored_ms = round(message.stored_at.timestamp() * 1000)
                if stored_ms > end_ms:
                    break
                if stored_ms >= begin_ms:
                    yield message


async def read_range(
    client: Client, queue: Queue, offset: int, end: int, *, tags: str = "*"
) -> AsyncGenerator[Message, None]:
    """Yield the messages of *queue* from *offset* up to, but not including, *end*."""
    while offset < end:
        result = await client.pull(
            queue.topic, queue.queue_id, offset, broker=queue.broker, tags=tags
        )
        for message in result.messages:
            if message.queue_offset >= end:
                return
            yield message
        if result.next_offset <= offset or result.status is PullStatus.NOTHING_NEW:
            return
        offset = result.next_offset
