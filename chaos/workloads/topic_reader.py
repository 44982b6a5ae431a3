"""Reads topics from start to end, and records the position of each message."""

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from itertools import product

import trio
from attrs import define, field

from chaos.checkers.history import Found
from chaos.recorder import Recorder
from dledger_py.client import Client, ClientError, Message, NoRoute

FOLLOW_PAUSE_S = 0.3
LAG_RETRY_DELAY_S = 0.05
EMPTY_PULLS_MAX = 200  # Allow ten seconds for a resumed member to catch up.

Location = tuple[str, str, int]  # topic, broker, queue id


async def read_to_end(
    client: Client, topic: str, broker: str, queue_id: int, offset: int | None = None
) -> AsyncIterator[Message]:
    """Yield a queue's messages from `offset` (by default the first) to its current end."""
    location = (topic, queue_id)
    if offset is None:
        offset = await client.min_offset(*location, broker=broker)
    end = await client.max_offset(*location, broker=broker)
    empty_pulls = 0
    while offset < end:
        result = await client.pull(*location, offset, broker=broker)
        for message in result.messages:
            yield message
        if result.next_offset > offset:
            offset, empty_pulls = result.next_offset, 0
            continue
        empty_pulls += 1
        assert empty_pulls < EMPTY_PULLS_MAX, (
            f"queue {queue_id} of {topic} is stuck at offset {offset}"
        )
        await trio.sleep(LAG_RETRY_DELAY_S)


def found_event(message: Message, *, at_end: bool = False) -> Found:
    """Return a `Found` event for the message."""
    queue = message.queue
    return Found(
        topic=queue.topic,
        broker=queue.broker,
        queue_id=queue.queue_id,
        offset=message.queue_offset,
        value=message.body.decode(),
        stored_ms=round(message.stored_at.timestamp() * 1000),
        reconsume_times=message.reconsume_times,
        at_end=at_end,
    )


@define(eq=False, kw_only=True)
class TopicReader:
    """Reads topics while they grow, so that each position is observed more than once."""

    client: Client
    recorder: Recorder
    topics: Sequence[str]
    _next: dict[Location, int] = field(factory=dict)

    async def follow(self, brokers: Sequence[str], queue_counts: Mapping[str, int]) -> None:
        """Read new messages until cancelled. A topic without a queue count has one queue.

        The log may be trimmed within seconds, so no queue may wait for a broker group that is down,
        or for a cached route to be refreshed.
        """
        async with trio.open_nursery() as nursery:
            for topic, broker in product(self.topics, brokers):
                for queue_id in range(queue_counts.get(topic, 1)):
                    nursery.start_soon(self._follow_queue, (topic, broker, queue_id))

    async def catch_up(self) -> None:
        """Read the messages that have arrived since the last call, skipping unavailable queues."""
        for location in await self._all_queues():
            await self._read_new(location)

    async def read_all(self) -> None:
        """Read all messages again at the end of the run. Raise ClientError if a read fails."""
        for topic, broker, queue_id in await self._all_queues():
            async for message in read_to_end(self.client, topic, broker, queue_id):
                self.recorder.add(found_event(message, at_end=True))

    async def _follow_queue(self, location: Location) -> None:
        while True:
            await self._read_new(location)
            await trio.sleep(FOLLOW_PAUSE_S)

    async def _read_new(self, location: Location) -> None:
        try:
            async for message in read_to_end(self.client, *location, self._next.get(location)):
                self.recorder.add(found_event(message))
                self._next[location] = message.queue_offset + 1
        except ClientError:
            pass  # The queue does not exist yet, or a server is down. The next call will catch up.

    async def _all_queues(self) -> Iterable[Location]:
        found_queues = []
        for topic in self.topics:
            try:
                queues = await self.client.queues(topic)
            except NoRoute:
                continue  # The topic has not been created yet.
            found_queues += [(queue.topic, queue.broker, queue.queue_id) for queue in queues]
        return found_queues
