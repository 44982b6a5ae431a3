"""Reads a topic's messages without a consumer group, so that no consumer is affected.

See also: `queue_browser` looks up individual messages, and
docs/decisions/original-topic-permissions.md explains the difference.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, nullcontext
from datetime import datetime
from typing import Final

import anyio
from anyio.streams.memory import MemoryObjectReceiveStream, MemoryObjectSendStream

from dledger_py.admin.requests.missing_groups import missing_so_far
from dledger_py.client import Client, ClientError, Message, PullStatus, Queue, ResponseError
from dledger_py.client.errors import AUTH_ERRORS
from dledger_py.client.messages import as_datetime
from dledger_py.client.subscriptions import Selection
from dledger_py.client.transport.tasks import open_tasks
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.values.tag_filters import check_tag_filter

LONG_POLL_TIMEOUT_S: Final = 15.0
"""How long a broker suspends a pull while it waits for the next message."""

PULL_MESSAGES_MAX: Final = 256
"""The most that our brokers return for one pull. They also limit its size."""

RETRY_DELAY_S: Final = 1.0
"""The delay before retrying a failed read, for example after the queue's leader has failed."""

BACKLOG_READS_MAX: Final = 2
"""How many queues of a broker group a tail reads concurrently while they have a backlog.

This limits the memory that it uses, and the responses that wait for each other on a slow link.
"""

_EPOCH: Final = as_datetime(0)


async def read_range(
    client: Client, queue: Queue, offset: int, end: int, *, tags: Selection = "*"
) -> AsyncGenerator[Message]:
    """Yield the messages of *queue* from *offset* up to, but not including, *end*."""
    async with aclosing(_read_batches(client, queue, offset, end, tags=tags)) as batches:
        async for batch in batches:
            for message in batch:
                yield message


async def _read_batches(
    client: Client,
    queue: Queue,
    offset: int,
    end: int | None,
    *,
    tags: Selection,
    on_failure: Callable[[ClientError], object] | None = None,
    turns: anyio.Semaphore | None = None,
) -> AsyncGenerator[Sequence[Message]]:
    """Like `read_range`, but yield the messages of each response together.

    If *end* is None, wait for new messages indefinitely. With *on_failure*, an error that may be
    temporary is reported to that function instead of being raised, and the read is retried.
    Except in a long poll, one of the *turns* is held until a response's messages have been yielded.
    """
    wait_s = 0.0
    while end is None or offset < end:
        try:
            async with turns if turns is not None and not wait_s else nullcontext():
                result = await client.pull(
                    queue.topic,
                    queue.queue_id,
                    offset,
                    PULL_MESSAGES_MAX if end is None else min(end - offset, PULL_MESSAGES_MAX),
                    broker=queue.broker,
                    tags=tags,
                    wait_s=wait_s,
                )
                if batch := [m for m in result.messages if end is None or m.queue_offset < end]:
                    yield batch
        except ClientError as error:
            if on_failure is None or _is_permanent(error):
                raise
            on_failure(error)
            await anyio.sleep(RETRY_DELAY_S)
            continue
        is_exhausted = result.next_offset <= offset or result.status is PullStatus.NOTHING_NEW
        if end is not None and is_exhausted:
            return
        offset = max(offset, result.next_offset)
        is_at_end = is_exhausted or offset >= result.max_offset
        wait_s = LONG_POLL_TIMEOUT_S if end is None and is_at_end else 0.0


async def available_queues(client: Client, topic: str) -> list[Queue]:
    """Return a topic's queues, except in the broker groups that have been reported as missing."""
    return [queue for queue in await client.queues(topic) if queue.broker not in missing_so_far()]


async def stored_between(
    client: Client, topic: str, begin_ms: int, end_ms: int, *, tags: str = "*"
) -> AsyncIterator[Message]:
    """Yield a topic's messages stored between *begin_ms* and *end_ms*, queue by queue.

    Messages that are stored during the iteration are not included.

    **Raises** NoRoute if the topic does not exist.
    """
    begin = as_datetime(begin_ms)
    for queue in await available_queues(client, topic):
        end = await _offset_at(client, queue, None)
        offset = await _offset_at(client, queue, begin)
        async with aclosing(read_range(client, queue, offset, end, tags=tags)) as messages:
            async for message in messages:
                stored_ms = round(message.stored_at.timestamp() * 1000)
                if stored_ms > end_ms:
                    break
                if stored_ms >= begin_ms:
                    yield message


@asynccontextmanager
async def open_tail(
    client: Client,
    topic: str,
    *,
    start: datetime | None,
    selection: Selection = "*",
    to_the_end: bool = False,
    on_failure: Callable[[ClientError], object],
) -> AsyncIterator[MemoryObjectReceiveStream[Sequence[Message]]]:
    """Yield a stream of the topic's messages, in the batches in which they arrive.

    The messages of each queue arrive in order. If *start* is None, only new ones are included. If
    *to_the_end* is true, the stream ends after the messages that are already stored. If a queue
    cannot be read, *on_failure* is called and the read is retried.

    **Raises** NoRoute if the topic does not exist, AccessDenied or TlsFailed if authentication
    fails, or ResponseError if a broker rejects the filter, or ValueError for a suspicious one.
    """
    if isinstance(selection, str):
        check_tag_filter(selection)
    queues = await available_queues(client, topic)
    starts = {queue: await _offset_at(client, queue, start) for queue in queues}
    ends = {queue: await _offset_at(client, queue, None) for queue in queues if to_the_end}
    sender, receiver = anyio.create_memory_object_stream[Sequence[Message]]()
    rejections: list[ClientError] = []
    read_scope = anyio.CancelScope()
    turns = {queue.broker: anyio.Semaphore(BACKLOG_READS_MAX) for queue in queues}

    async def forward(queue: Queue, stream: MemoryObjectSendStream[Sequence[Message]]) -> None:
        batches = _read_batches(
            client,
            queue,
            starts[queue],
            ends.get(queue),
            tags=selection,
            on_failure=on_failure,
            turns=turns[queue.broker],
        )
        async with stream, aclosing(batches):
            try:
                async for batch in batches:
                    await stream.send(batch)
            except ClientError as error:
                rejections.append(error)
                read_scope.cancel()

    async with receiver, open_tasks() as tasks:
        with read_scope:
            async with sender:
                for queue in queues:
                    tasks.start_soon(forward, queue, sender.clone())
            yield receiver
    if rejections:
        raise rejections[0]


async def _offset_at(client: Client, queue: Queue, at: datetime | None) -> int:
    """Return the offset of the first message stored at or after *at*. None stands for the end."""
    topic, queue_id, broker = queue.topic, queue.queue_id, queue.broker
    if at is None:
        return await client.max_offset(topic, queue_id, broker=broker)
    offset = await client.search_offset(topic, queue_id, at, broker=broker) if at > _EPOCH else 0
    return max(offset, await client.min_offset(topic, queue_id, broker=broker))


def _is_permanent(error: ClientError) -> bool:
    return isinstance(error, AUTH_ERRORS) or (
        isinstance(error, ResponseError) and error.code == ResponseCode.SUBSCRIPTION_PARSE_FAILED
    )
