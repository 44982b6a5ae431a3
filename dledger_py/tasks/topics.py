"""Creates the topics of tasks, and sends their messages.

Invariant: a task's topic has the type PRIORITY, with one queue for each priority.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

import anyio
import anyio.to_thread
from attrs import frozen

from dledger_py import client as async_client
from dledger_py.client import AccessDenied, ClientError, NoRoute, Outgoing, Receipt
from dledger_py.client.deadlines import one_timeout
from dledger_py.client.declared_topics import (
    cached_queues,
    create_priority_topic,
    ensure_priority_topic,
    keep_priority_topic,
)
from dledger_py.client.sync import Client
from dledger_py.tasks.messages import TaskMessage

DECLARATION_TIMEOUT_FRACTION: Final = 0.3
"""Limits how long its topics delay a worker's start while a broker group is down."""

SENDS_IN_FLIGHT_MAX: Final = 256  # Each send needs a task in the client's event loop.


class UnsuitableTopic(ClientError):
    """A refusal: a task's topic lacks its priorities, and the user may not change it."""


type SendOutcome = Receipt | ClientError | ValueError


@frozen(kw_only=True)
class Send:
    """A message, and how to send it."""

    topic: str
    message: TaskMessage
    idempotency_key: str | None = None


@frozen
class TaskTopics:
    """The topics of one application in one cluster."""

    client: Client
    priorities: range

    def declare(self, topic: str) -> None:
        """Create or convert a topic that lacks the levels. **Raises** ClientError."""
        client, priorities, levels = self.client, self.priorities, len(self.priorities)
        keep_priority_topic(client, topic, priorities)
        try:
            queues = cached_queues(client, topic)
        except NoRoute:
            create_priority_topic(client, topic, priorities)
            return
        if (count := 1 + max((queue.queue_id for queue in queues), default=levels)) >= levels:
            return
        try:
            ensure_priority_topic(client, topic, priorities)
        except AccessDenied as error:
            raise UnsuitableTopic(
                f"topic {topic!r} has {count} queues, but tasks need one for each priority; run "
                f"`dledger admin updateTopic -t {topic} --priority-levels {levels} "
                f"--lowest-priority {priorities.start}`"
            ) from error

    async def declare_early(self, topics: Iterable[str]) -> None:
        """Declare a worker's topics. During an outage, this is left to the first sends."""
        try:
            async with anyio.create_task_group() as tasks:
                for topic in topics:
                    tasks.start_soon(anyio.to_thread.run_sync, self._declare_if_possible, topic)
        except* ClientError as errors:
            raise errors.exceptions[0] from None

    def _declare_if_possible(self, topic: str) -> None:
        with one_timeout(self.client, DECLARATION_TIMEOUT_FRACTION):
            try:
                self.declare(topic)
            except ClientError as error:
                if not error.retryable:
                    raise
            with suppress(ClientError):  # This only sets the numbers that the tools show.
                ensure_priority_topic(self.client, topic, self.priorities)

    def send(self, send: Send) -> Receipt:
        """Send one message. **Raises** ClientError and ValueError."""
        body = send.message.encode()
        with one_timeout(self.client):
            self.declare(send.topic)
            return self.client.send(send.topic, body, **_options(send, self.priorities))

    def send_all(self, sends: Sequence[Send]) -> list[SendOutcome]:
        """Send messages to one topic in batches, and return the outcome of each."""
        try:
            if len(sends) == 1:
                return [self.send(sends[0])]
            with one_timeout(self.client):
                self.declare(sends[0].topic)
                bulk = _BulkSend(sends, self.priorities, {})
                self.client._call(bulk.run)
        except (ClientError, ValueError) as error:
            return [error] * len(sends)
        return [bulk.outcomes[index] for index in range(len(sends))]


def _options(send: Send, priorities: range) -> dict[str, Any]:
    """Return the arguments of `Client.send` that label a message, and say when it is delivered."""
    message, level = send.message, send.message.priority - priorities.start
    options = {"tag": message.task, "keys": [message.id], "idempotency_key": send.idempotency_key}
    if message.run_after is None and message.fair_key is None:
        return options | {"priority": level}
    # Such a message cannot have a priority of its own, but it has that of its queue.
    return options | {"queue": level, "delay": message.run_after, "group": message.fair_key}


@frozen
class _BulkSend:
    """Sends its messages concurrently, but keeps the order of those that can share a batch."""

    sends: Sequence[Send]
    priorities: range
    outcomes: dict[int, SendOutcome]

    async def run(self, client: async_client.Client) -> None:
        batches = defaultdict[object, list[int]](list)
        for index, send in enumerate(self.sends):
            message = send.message
            is_alone = message.run_after or send.idempotency_key
            batches[index if is_alone else (message.priority, message.fair_key)].append(index)
        unsent = iter(batches.values())

        async def send_batches() -> None:
            for batch in unsent:
                await self._send_batch(client, batch)

        async with anyio.create_task_group() as tasks:
            for _ in range(min(len(batches), SENDS_IN_FLIGHT_MAX)):
                tasks.start_soon(send_batches)

    async def _send_batch(self, client: async_client.Client, batch: list[int]) -> None:
        outcomes: Sequence[SendOutcome]
        try:
            outcomes = await self._store(client, [self.sends[index] for index in batch])
        except (ClientError, ValueError) as error:
            if isinstance(error, ValueError) and (half := len(batch) // 2):
                # Nothing was sent, because the batch is too large or has an invalid message.
                await self._send_batch(client, batch[:half])
                await self._send_batch(client, batch[half:])
                return
            outcomes = [error] * len(batch)
        self.outcomes.update(zip(batch, outcomes, strict=True))

    async def _store(self, client: async_client.Client, sends: list[Send]) -> Sequence[Receipt]:
        topic, first = sends[0].topic, sends[0].message
        if len(sends) == 1:
            return [await client.send(topic, first.encode(), **_options(sends[0], self.priorities))]
        outgoing = [
            Outgoing(body=send.message.encode(), tag=send.message.task, keys=(send.message.id,))
            for send in sends
        ]
        level = first.priority - self.priorities.start
        return await client.send_batch(topic, outgoing, group=first.fair_key, queue=level)
