"""Reading a topic as it grows, without a group and offsets, so that no consumer misses a
message."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import datetime
from typing import Final

import anyio
from anyio.streams.memory import MemoryObjectReceiveStream, MemoryObjectSendStream

from dledger_py.client import Client, ClientError, Message, PullStatus, Queue, ResponseError
from dledger_py.client.errors import (
    NOT_ADMITTED,
)
from dledger_py.client.subscriptions import Selection
from dledger_py.client.transport.tasks import open_tasks
from dledger_py.remoting.wire.codes import ResponseCode

WAIT_S: Final = 15.0
"""How long a broker holds a pull for the next message."""

PAUSE_S: Final = 1.0
"""The pause before a queue is read again that could not be read: its leader may be gone."""


@asynccontextmanager
async def following(
    client: Client,
    topic: str,
    *,
    start: datetime | None,
    selection: Selection = "*",
    to_the_end: bool = False,
    on_failure: Callable[[ClientError], object],
) -> AsyncIterator[MemoryObjectReceiveStream[Message]]:
    """The topic's messages from *start* on, or the next ones; those of each queue in order. With
    *to_the_end* the stream ends after the messages that are stored already.

    *on_failure* is called when a queue cannot be read; reading is tried again. **Raises** NoRoute,
    AccessDenied, TlsFailed, and ResponseError if a broker refuses the selection.
    """
    begins = [(queue, await _begin(client, queue, start)) for queue in await client.queues(topic)]
    ends = {
        queue: await client.max_offset(topic, queue.queue_id, broker=queue.broker)
        for queue, _ in (begins if to_the_end else ())
    }
    sender, receiver = anyio.create_memory_object_stream[Message]()
    refusals: list[ClientError] = []
    async with receiver, open_tasks() as tasks:
        with anyio.CancelScope() as reading:

            def refuse(error: ClientError) -> None:
                refusals.append(error)
                reading.cancel()

            async with sender:
                for queue, begin in begins:
                    reader = _Reader(client, queue, selection, ends.get(queue), on_failure, refuse)
                    tasks.start_soon(reader.run, begin, sender.clone())
            yield receiver
    if refusals:
        raise refusals[0]


async def _begin(client: Client, queue: Queue, start: datetime | None) -> int:
    topic, number, broker = queue.topic, queue.queue_id, queue.broker
    if start is None:
        return await client.max_offset(topic, number, broker=broker)
    found = await client.search_offset(topic, number, start, broker=broker)
    return max(found, await client.min_offset(topic, number, broker=broker))


class _Reader:
    """Reads one queue."""

    def __init__(
        self,
        client: Client,
        queue: Queue,
        selection: Selection,
        end: int | None,
        on_failure: Callable[[ClientError], object],
        refuse: Callable[[ClientError], object],
    ) -> None:
        self._client, self._queue, self._selection = client, queue, selection
        self._end, self._on_failure, self._refuse = end, on_failure, refuse

    async def run(self, offset: int, found: MemoryObjectSendStream[Message]) -> None:
        async with found:
            while self._end is None or offset < self._end:
                try:
                    result = await self._client.pull(
                        self._queue.topic,
                        self._queue.queue_id,
                        offset,
                        broker=self._queue.broker,
                        tags=self._selection,
                        wait_s=WAIT_S if self._end is None else 0.0,
                    )
                except ClientError as error:
                    if isinstance(error, NOT_ADMITTED) or (
                        isinstance(error, ResponseError)
                        and error.code == ResponseCode.SUBSCRIPTION_PARSE_FAILED
                    ):
                        self._refuse(error)
                        return
                    self._on_failure(error)
                    await anyio.sleep(PAUSE_S)
                    continue
                for message in result.messages:
                    if self._end is None or message.queue_offset < self._end:
                        await found.send(message)
                if self._end is not None and result.status is PullStatus.NOTHING_NEW:
                    return
                offset = max(offset, result.next_offset)
