"""Acquires and renews the broker locks that give an ordered consumer ownership of queues.

Invariants:

* A consumer owns a queue for `LEASE_S` from the moment it *requested* the lock. The broker holds
  the lock for twice as long, so two consumers never believe that they own the same queue.
* An expired lock is never renewed. The consumer acquires a new lock
  and resumes from the committed offset, because another consumer may have read the queue meanwhile.

Source: docs/reference/consuming.md; request codes 41 and 42.
"""

import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence

import anyio

from dledger_py.client.errors import ClientClosed, ClientError
from dledger_py.client.queues import Queue
from dledger_py.client.transport.queue_requests import (
    QueueRequester,
    decode_response,
    from_wire,
    to_wire,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.locks import LockedQueues, LockQueues, QueueLockBody, UnlockQueues

logger = logging.getLogger(__name__)

LEASE_S = 30.0
"""How long a lock is considered valid, as in the Java client. Brokers keep a lock for 60 s."""

RENEW_INTERVAL_S = 10.0
"""The lock renewal interval. The Java client's 20 s would leave no time for a retry."""

REQUEST_TIMEOUT_S = 8.0
"""The timeout for a lock request.

It is longer than an election, and short enough for two attempts within `LEASE_S`.
"""

UNLOCK_TIMEOUT_S = 2.0


class QueueLocks:
    """The queue locks of one consumer."""

    def __init__(self, requester: QueueRequester, client_id: str, group: str) -> None:
        self._requester = requester
        self._client_id = client_id
        self._group = group
        self._until: dict[Queue, float] = {}

    def owns(self, queue: Queue) -> bool:
        """Check whether this consumer currently owns *queue*."""
        expires_at = self._until.get(queue)
        if expires_at is None:
            return False
        if expires_at <= anyio.current_time():
            del self._until[queue]
            logger.warning("consumer group %s: the lock on %s has expired", self._group, queue)
            return False
        return True

    async def acquire(self, queue: Queue) -> bool:
        """Try to lock *queue*, and return False if another consumer owns it.

        **Raises** ClientError if the request fails.
        """
        requested_at = anyio.current_time()
        if queue not in await self.try_lock([queue]):
            return False
        self._until[queue] = requested_at + LEASE_S
        return True

    async def renew_periodically(self) -> None:
        """Renew the locks periodically, until cancelled."""
        while True:
            await anyio.sleep(RENEW_INTERVAL_S)
            await self.renew()

    async def renew(self) -> None:
        """Renew all locks. If a request fails, its locks stay valid until they expire."""
        async with anyio.create_task_group() as tasks:
            for queues in self.group_by_broker(self._until):
                tasks.start_soon(self._renew, queues)

    async def _renew(self, queues: list[Queue]) -> None:
        requested_at = anyio.current_time()
        try:
            locked_queues = await self.try_lock(queues)
        except ClientClosed:
            return
        except ClientError as error:
            logger.warning(
                "consumer group %s could not renew its queue locks: %s", self._group, error
            )
            return
        for queue in queues:
            if queue not in locked_queues:
                self._until.pop(queue, None)
            elif self.owns(queue):
                self._until[queue] = requested_at + LEASE_S

    async def release(self, queues: Sequence[Queue]) -> None:
        """Release *queues*, including any whose lock request received no response.

        If the broker cannot be reached, the locks expire after a minute.
        """
        for queue in queues:
            self._until.pop(queue, None)
        async with anyio.create_task_group() as tasks:
            for broker_queues in self.group_by_broker(queues):
                tasks.start_soon(self._release, broker_queues)

    async def _release(self, queues: list[Queue]) -> None:
        try:
            await self._requester.request(
                queues[0], UnlockQueues(), UNLOCK_TIMEOUT_S, body=self._body(queues)
            )
        except ClientError as error:
            logger.debug(
                "consumer group %s could not release its queue locks: %s", self._group, error
            )

    async def try_lock(self, queues: Sequence[Queue]) -> frozenset[Queue]:
        """Lock *queues*, which must be in one broker group, and return those that were locked.

        **Raises** ClientError if the request fails.
        """
        reply = await self._requester.request(
            queues[0], LockQueues(), REQUEST_TIMEOUT_S, body=self._body(queues)
        )
        locked_queues = decode_response(LockedQueues, reply.body, queues[0])
        return frozenset(map(from_wire, locked_queues.queues))

    def _body(self, queues: Sequence[Queue]) -> bytes:
        body = QueueLockBody(
            client_id=self._client_id,
            consumer_group=self._group,
            mq_set=tuple(map(to_wire, queues)),
        )
        return encode_body(body)

    def group_by_broker(self, queues: Iterable[Queue]) -> Iterable[list[Queue]]:
        """Split *queues* into one list per broker group."""
        queues_by_broker: defaultdict[str, list[Queue]] = defaultdict(list)
        for queue in sorted(queues):
            queues_by_broker[queue.broker].append(queue)
        return queues_by_broker.values()
