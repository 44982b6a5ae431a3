"""Owning queues: a consumer in order locks each queue at the broker, and renews the lock.

Invariants:

* A member owns a queue for `OWNED_S` from the moment it *asked* for the lock, which is half of what
  the broker grants. So no other member owns the queue while this one relies on it.
* A lock that was lost, even for a moment, is not renewed. The member asks for the queue again and
  reads it from the committed offset, since another member may have read it meanwhile.

Source: docs/features/ordering.md; protocol codes 41 and 42.
"""

import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence

import anyio

from dledger_py.client.errors import ClientClosed, ClientError, MalformedAnswer
from dledger_py.client.queues import Queue
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body, encode_body
from dledger_py.remoting.commands.locks import (
    LockQueues,
    QueuesLocked,
    QueuesOfClient,
    UnlockQueues,
)
from dledger_py.remoting.commands.statistics import MessageQueue

logger = logging.getLogger(__name__)

OWNED_S = 30.0
"""How long a lock counts. Brokers keep it for 60 s; Java's clients count 30 s, too."""

RENEW_S = 10.0
"""How often locks are renewed. Java's clients renew every 20 s, which leaves one attempt."""

ASK_S = 8.0
"""The longest time of one request: longer than an election, and two fit into `OWNED_S`."""

UNLOCK_TIMEOUT_S = 2.0


class QueueLocks:
    """The queues that one member of a group owns."""

    def __init__(self, asker: QueueRequester, client_id: str, group: str) -> None:
        self._asker = asker
        self._client_id = client_id
        self._group = group
        self._until: dict[Queue, float] = {}

    def owns(self, queue: Queue) -> bool:
        """Whether this member owns *queue* at the moment."""
        until = self._until.get(queue)
        if until is None:
            return False
        if until <= anyio.current_time():
            del self._until[queue]
            logger.warning("%s: the lock on %s could not be kept", self._group, queue)
            return False
        return True

    async def acquire(self, queue: Queue) -> bool:
        """Ask for *queue*; False while another member owns it. **Raises** ClientError."""
        asked_at = anyio.current_time()
        if queue not in await self.ask([queue]):
            return False
        self._until[queue] = asked_at + OWNED_S
        return True

    async def keep(self) -> None:
        """Renew the locks periodically, until cancelled."""
        while True:
            await anyio.sleep(RENEW_S)
            await self.renew()

    async def renew(self) -> None:
        """Renew the locks. One that cannot be renewed counts until its time is over."""
        async with anyio.create_task_group() as tasks:
            for queues in self.by_broker(self._until):
                tasks.start_soon(self._renew, queues)

    async def _renew(self, queues: list[Queue]) -> None:
        asked_at = anyio.current_time()
        try:
            found = await self.ask(queues)
        except ClientClosed:
            return
        except ClientError as error:
            logger.warning("%s: locks are not renewed: %s", self._group, error)
            return
        for queue in queues:
            if queue not in found:
                self._until.pop(queue, None)
            elif self.owns(queue):
                self._until[queue] = asked_at + OWNED_S

    async def release(self, queues: Iterable[Queue]) -> None:
        """Release *queues*, also those that were asked for without hearing the answer.

        Locks that a broker is not told about end by themselves after a minute.
        """
        unlocked = list(queues)
        for queue in unlocked:
            self._until.pop(queue, None)
        async with anyio.create_task_group() as tasks:
            for some in self.by_broker(unlocked):
                tasks.start_soon(self._release, some)

    async def _release(self, queues: list[Queue]) -> None:
        try:
            await self._asker.ask(
                queues[0], UnlockQueues(), UNLOCK_TIMEOUT_S, body=self._body(queues)
            )
        except ClientError as error:
            logger.debug("%s: locks are not released: %s", self._group, error)

    async def ask(self, queues: Sequence[Queue]) -> frozenset[Queue]:
        """Lock *queues* of one broker group; returns those that this member has. **Raises**
        ClientError."""
        reply = await self._asker.ask(queues[0], LockQueues(), ASK_S, body=self._body(queues))
        try:
            locked = decode_body(QueuesLocked, reply.body)
        except MalformedBody as error:
            raise MalformedAnswer(f"the broker of {queues[0]}", str(error)) from error
        return frozenset(
            Queue(each.topic, each.broker_name, each.queue_id) for each in locked.queues
        )

    def _body(self, queues: Sequence[Queue]) -> bytes:
        wanted = tuple(
            MessageQueue(topic=each.topic, broker_name=each.broker, queue_id=each.queue_id)
            for each in queues
        )
        asked = QueuesOfClient(client_id=self._client_id, consumer_group=self._group, mq_set=wanted)
        return encode_body(asked)

    def by_broker(self, queues: Iterable[Queue]) -> Iterable[list[Queue]]:
        """*queues*, grouped by broker group."""
        found: defaultdict[str, list[Queue]] = defaultdict(list)
        for queue in sorted(queues):
            found[queue.broker].append(queue)
        return found.values()
