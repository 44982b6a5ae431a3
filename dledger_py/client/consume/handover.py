"""Queue handover: the next reader of a queue waits for the previous reader's final commit.

Every consumer computes the queue assignment independently. Two consumers could therefore read the
same queue for a while. The new reader would then fetch an outdated offset and redeliver
acknowledged messages. This client prevents that with a lock on the broker. A reader holds the lock
until its final commit is confirmed, and the next reader waits for the lock.

Invariants:

* The locks use a separate group name (`lock_group`), because locking queues under the consumer
  group's real name would make brokers treat the group as ordered.
* Locks are advisory. The broker may not support them, and the previous reader may have hung or may
  use another client library. In these cases, reading starts after at most `HANDOVER_TIMEOUT_S`, and
  some messages may be delivered twice.
* If a consumer disappears, another consumer releases its locks, so reading resumes immediately.

See also: `queue_locks` implements the locks, and `assignment` decides who reads each queue.
"""

import logging
from collections.abc import Sequence

import anyio

from dledger_py.client.consume.queue_locks import QueueLocks
from dledger_py.client.consume.rebalance import allocate_evenly
from dledger_py.client.errors import ClientClosed, ClientError
from dledger_py.client.queues import Queue
from dledger_py.client.transport.queue_requests import QueueRequester

logger = logging.getLogger(__name__)

LOCK_GROUP_PREFIX = "%HANDOVER%"

DRAIN_TIMEOUT_S = 10.0
"""How long a consumer waits for running handlers before it releases a queue."""

HANDOVER_TIMEOUT_S = DRAIN_TIMEOUT_S + 5.0
"""How long the next reader waits for the previous one to finish its messages and commit."""

RENEW_INTERVAL_S = 20.0
"""The lock renewal interval. Locks expire on the broker after 60 s."""

FIRST_PAUSE_S = 0.05
LONGEST_PAUSE_S = 0.5
"""The minimum and maximum retry delays when another consumer holds a queue's lock."""


def lock_group(group: str) -> str:
    """Return the group name that the consumers of *group* use for handover locks."""
    return LOCK_GROUP_PREFIX + group


class Handover:
    """Holds the handover locks for the queues that one consumer reads."""

    def __init__(self, requester: QueueRequester, client_id: str, group: str) -> None:
        self._requester = requester
        self._client_id = client_id
        self._group = group
        self._locks = QueueLocks(requester, client_id, lock_group(group))
        self._active_queues: set[Queue] = set()
        self._members: dict[str, tuple[str, ...]] = {}

    async def wait_released(self, queue: Queue) -> None:
        """Wait up to `HANDOVER_TIMEOUT_S` for other consumers to stop reading *queue*."""
        self._active_queues.add(queue)
        deadline = anyio.current_time() + HANDOVER_TIMEOUT_S
        pause_s = FIRST_PAUSE_S
        while not await self._lock([queue]):
            if self._is_only_consumer(queue.topic):
                return  # The lock belongs to a consumer that has disappeared.
            if anyio.current_time() >= deadline:
                logger.warning(
                    "consumer group %s: another consumer did not release %s within %g s. "
                    "Reading starts at the last committed offset, so some messages may be "
                    "delivered twice",
                    self._group,
                    queue,
                    HANDOVER_TIMEOUT_S,
                )
                return
            await anyio.sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    async def _lock(self, queues: Sequence[Queue]) -> bool:
        """Try to lock *queues*, and return False only if another consumer holds one of them."""
        try:
            return (await self._locks.try_lock(queues)).issuperset(queues)
        except ClientClosed:
            raise
        except ClientError as error:
            # The broker may not support locks, or may reject this group name.
            logger.debug(
                "consumer group %s is reading %s without a lock: %s", self._group, queues[0], error
            )
            return True

    async def release(self, queues: Sequence[Queue]) -> None:
        """Release *queues* to other consumers. Their offsets must already be committed."""
        self._active_queues.difference_update(queues)
        await self._locks.release(queues)

    async def renew_periodically(self) -> None:
        """Renew the locks periodically, until cancelled."""
        while True:
            await anyio.sleep(RENEW_INTERVAL_S)
            for queues in self._locks.group_by_broker(self._active_queues):
                try:
                    await self._lock(queues)
                except ClientClosed:
                    return

    # --- consumers that disappear ----------------------------------------------------------------

    def _is_only_consumer(self, topic: str) -> bool:
        return self._members.get(topic) == (self._client_id,)

    async def update_members(
        self, topic: str, queues: Sequence[Queue], members: tuple[str, ...]
    ) -> None:
        """Update the sorted list of consumers that read *topic*.

        When consumers leave, the remaining consumer with the lowest client id releases their locks.
        """
        previous_members = self._members.get(topic, ())
        self._members[topic] = members
        departed_members = [member for member in previous_members if member not in members]
        remaining_members = [member for member in previous_members if member in members]
        if not departed_members or remaining_members[:1] != [self._client_id]:
            return
        for member in departed_members:
            abandoned_queues = allocate_evenly(queues, previous_members, member)
            if abandoned_queues:
                locks = QueueLocks(self._requester, member, lock_group(self._group))
                await locks.release(abandoned_queues)
