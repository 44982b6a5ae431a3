"""Producers of numbered messages, and ordered consumers that hand over their queues.

A consumer reads a queue for a short time, commits its offset, and unlocks the queue for the other
consumers. Frequent ownership changes help to expose bugs in queue locking. A consumer stops reading
a queue `LOCK_VALID_S` seconds after the lock was last confirmed.
"""

from itertools import count

import trio
from attrs import define

from chaos.checkers.history import (
    Consumed,
    OffsetCommitted,
    OffsetRead,
    QueueAcquired,
    QueueReleased,
)
from chaos.checkers.order import GROUP, TOPIC, value_of
from chaos.recorder import now_ns
from chaos.workloads.attempts import SingleAttemptClient
from dledger_py.client import Client, ClientError
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.locks import LockedQueues, LockQueues, QueueLockBody, UnlockQueues
from dledger_py.remoting.commands.statistics import MessageQueue

QUEUES = 3
KEYS = 6
SEND_INTERVAL_S = 0.1  # The pause between two messages of a key.
MESSAGES_PER_RESEND = 5
RETRY_DELAY_S = 0.02
LOCK_RETRY_DELAY_S = 0.05  # The pause before retrying a queue that another consumer has locked.
PULL_BATCH_SIZE = 8
LOCK_HOLD_S = 0.5  # How long a consumer keeps a queue.
LONG_LOCK_HOLD_S = 18.0  # Long enough for the leader to change in the meantime.
LOCK_VALID_S = 25.0  # After 30 s, the consumer would have to renew its lock.

Queue = tuple[str, int]  # broker, queue id


@define(eq=False, kw_only=True)
class OrderWorkload:
    """The state that the producers and consumers share."""

    attempts: SingleAttemptClient
    client: Client

    async def produce(self, key: str, queue: Queue, stopped: trio.Event) -> None:
        """Send a key's messages until `stopped` is set, retrying each until it is acknowledged.

        Some acknowledged messages are sent again, as if the client had missed the response.
        """
        broker, queue_id = queue
        for number in count():
            unique_id, acks = self.attempts.ids.make(), 0
            while acks < (2 if number % MESSAGES_PER_RESEND == 0 else 1):
                if stopped.is_set():
                    return
                attempt = await self.attempts.send(
                    TOPIC, broker, queue_id, value_of(key, number), unique_id=unique_id
                )
                acks += attempt.done
                if not attempt.done:
                    await trio.sleep(RETRY_DELAY_S)
            await trio.sleep(SEND_INTERVAL_S)

    def queues(self) -> list[Queue]:
        """Return the queues of all broker groups."""
        return [(broker, number) for broker in self.attempts.brokers for number in range(QUEUES)]

    def key_assignments(self) -> list[tuple[str, Queue]]:
        """Return each key with its queue. The assignment never changes."""
        queues = self.queues()
        return [(f"key{number}", queues[number % len(queues)]) for number in range(KEYS)]

    async def consume(self, owner: str, first: int, hold_s: float = LOCK_HOLD_S) -> None:
        """Consume each queue in turn until cancelled, starting with the queue at index `first`."""
        queues = self.queues()
        for number in count(first):
            queue = queues[number % len(queues)]
            if await self._lock(owner, queue):
                await self._consume_queue(owner, queue, hold_s)
                await self._unlock(owner, queue)
            await trio.sleep(LOCK_RETRY_DELAY_S)

    async def _lock(self, owner: str, queue: Queue) -> bool:
        broker, queue_id = queue
        attempt = await self.attempts.call(TOPIC, broker, LockQueues(), _lock_body(owner, queue))
        if attempt.reply is None:
            return False
        if not decode_body(LockedQueues, attempt.reply.body).queues:
            return False
        self.attempts.recorder.add(
            QueueAcquired(at_ns=now_ns(), owner=owner, broker=broker, queue_id=queue_id)
        )
        return True

    async def _unlock(self, owner: str, queue: Queue) -> None:
        broker, queue_id = queue
        self.attempts.recorder.add(
            QueueReleased(at_ns=now_ns(), owner=owner, broker=broker, queue_id=queue_id)
        )
        await self.attempts.call(TOPIC, broker, UnlockQueues(), _lock_body(owner, queue))

    async def _consume_queue(self, owner: str, queue: Queue, hold_s: float) -> None:
        """Handle and commit messages. The next owner repeats any uncommitted messages."""
        deadline = trio.current_time() + hold_s
        offset: int | None = None
        with trio.move_on_after(LOCK_VALID_S):
            while trio.current_time() < deadline:
                try:
                    if offset is None:
                        offset = await self._committed_offset(queue)
                    offset = await self._handle(owner, queue, offset)
                    await self._commit(queue, offset)
                except ClientError:
                    # There is no leader at the moment, but the lock is still valid.
                    await trio.sleep(RETRY_DELAY_S)

    async def _committed_offset(self, queue: Queue) -> int:
        broker, queue_id = queue
        began_ns = now_ns()
        offset = await self.client.committed_offset(GROUP, TOPIC, queue_id, broker=broker)
        self.attempts.recorder.add(
            OffsetRead(
                began_ns=began_ns,
                at_ns=now_ns(),
                group=GROUP,
                broker=broker,
                queue_id=queue_id,
                offset=offset,
            )
        )
        return offset or 0

    async def _commit(self, queue: Queue, offset: int) -> None:
        broker, queue_id = queue
        await self.client.commit_offset(GROUP, TOPIC, queue_id, offset, broker=broker)
        self.attempts.recorder.add(
            OffsetCommitted(
                at_ns=now_ns(), group=GROUP, broker=broker, queue_id=queue_id, offset=offset
            )
        )

    async def _handle(self, owner: str, queue: Queue, offset: int) -> int:
        """Handle the next messages, waiting briefly if there are none. Return the next offset."""
        broker, queue_id = queue
        result = await self.client.pull(
            TOPIC, queue_id, offset, PULL_BATCH_SIZE, broker=broker, group=GROUP, wait_s=LOCK_HOLD_S
        )
        for message in result.messages:
            key, _, number = message.body.decode().rpartition("-")
            self.attempts.recorder.add(
                Consumed(
                    owner=owner,
                    broker=broker,
                    queue_id=queue_id,
                    offset=message.queue_offset,
                    key=key,
                    number=int(number),
                )
            )
        return max(offset, result.next_offset)  # A lagging member may return an earlier offset.


def _lock_body(owner: str, queue: Queue) -> bytes:
    broker, queue_id = queue
    message_queue = MessageQueue(topic=TOPIC, broker_name=broker, queue_id=queue_id)
    return encode_body(
        QueueLockBody(client_id=owner, consumer_group=GROUP, mq_set=(message_queue,))
    )
