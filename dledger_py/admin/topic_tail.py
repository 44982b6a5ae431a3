"""Tails a topic without affecting consumers. No consumer group or committed offset is used."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import datetime
from typing import Final

import anyio
from anyio.streams.memory import MemoryObjectReceiveStream, MemoryObjectSendStream

from dledger_py.client import Client, ClientError, Message, PullStatus, Queue, ResponseError
from dledger_py.client.errors import (
    AUTH_ERRORS,
)
from dledger_py.client.subscriptions import Selection
from dledger_py.client.transport.tasks import open_tasks
from dledger_py.remoting.wire.codes import ResponseCode

LONG_POLL_TIMEOUT_S: Final = 15.0
"""How long a broker suspends a pull while it waits for the next message."""

RETRY_DELAY_S: Final = 1.0
"""The delay before retrying a failed read, for example after the queue's leader has failed."""


@asynccontextmanager
async def open_tail(
    client: Client,
    topic: str,
    *,
    start: datetime | None,
    selection: Selection = "*",
    to_the_end: bool = False,
    on_failure: Callable[[ClientError], object],
) -> AsyncIterator[MemoryObjectReceiveStream[Message]]:
    """Yield a stream of the topic's messages. If *start* is None, only new ones are included.

    The messages of each queue arrive in order. If *to_the_end* is true, the stream ends after the
    messages that are already stored. If a queue cannot be read, *on_failure* is called and the read
    is retried.

    **Raises** NoRoute if the topic does not exist, AccessDenied or TlsFailed if authentication
    fails, or ResponseError if a broker rejects the filter.
    """
    start_offsets = [
        (queue, await _start_offset(client, queue, start)) for queue in await client.queues(topic)
    ]
    ends = {
        queue: await client.max_offset(topic, queue.queue_id, broker=queue.broker)
        for queue, _ in (start_offsets if to_the_end else ())
    }
    sender, receiver = anyio.create_memory_object_stream[Message]()
    rejections: list[ClientError] = []
    async with receiver, open_tasks() as tasks:
        with anyio.CancelScope() as read_scope:

            def on_rejection(error: ClientError) -> None:
                rejections.append(error)
                read_scope.cancel()

            async with sender:
                for queue, begin in start_offsets:
                    reader = _Reader(
                        client, queue, selection, ends.get(queue), on_failure, on_rejection
                    )
                    tasks.start_soon(reader.run, begin, sender.clone())
            yield receiver
    if rejections:
        raise rejections[0]


async def _start_offset(client: Client, queue: Queue, start: datetime | None) -> int:
    topic, number, broker = queue.topic, queue.queue_id, queue.broker
    if start is None:
        return await client.max_offset(topic, number, broker=broker)
    offset = await client.search_offset(topic, number, start, broker=broker)
    return max(offset, await client.min_offset(topic, number, broker=broker))


class _Reader:
    """Reads one queue."""

    def __init__(
        self,
        client: Client,
        queue: Queue,
        selection: Selection,
        end: int | None,
        on_failure: Callable[[ClientError], object],
        on_rejection: Callable[[ClientError], object],
    ) -> None:
        self._client, self._queue, self._selection = client, queue, selection
        self._end, self._on_failure, self._on_rejection = end, on_failure, on_rejection

    async def run(self, offset: int, sender: MemoryObjectSendStream[Message]) -> None:
        async with sender:
            while self._end is None or offset < self._end:
                try:
                    result = await self._client.pull(
                        self._queue.topic,
                        self._queue.queue_id,
                        offset,
                        broker=self._queue.broker,
                        tags=self._selection,
                        wait_s=LONG_POLL_TIMEOUT_S if self._end is None else 0.0,
                    )
                except ClientError as error:
                    if isinstance(error, AUTH_ERRORS) or (
                        isinstance(error, ResponseError)
                        and error.code == ResponseCode.SUBSCRIPTION_PARSE_FAILED
                    ):
                        self._on_rejection(error)
                        return
                    self._on_failure(error)
                    await anyio.sleep(RETRY_DELAY_S)
                    continue
                for message in result.messages:
                    if self._end is None or message.queue_offset < self._end:
                        await sender.send(message)
                if self._end is not None and result.status is PullStatus.NOTHING_NEW:
                    return
                offset = max(offset, result.next_offset)
