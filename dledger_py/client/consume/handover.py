"""Handing over a queue: its next reader begins when the last one has committed its last offset.

Every member computes the assignment of queues for itself. So a member may take a queue while
another one still reads it, ask for an offset that is not committed yet, and repeat acknowledged
messages. Members of this client prevent that by a lock at the broker: a reader keeps it until its
last commit is confirmed, and the next reader waits for it.

Invariants:

* The locks belong to a group with a name of its own (`lock_group`), since brokers treat a group
  that locks queues under its own name as one that consumes in order.
* A lock is advisory. If the broker has no locks, or a member of another client or a hanging member
  has the queue, it is read after `PATIENCE_S` at the latest, and some messages may be repeated.
* A member that vanished does not delay the others: one of them releases its locks.

See also: `queue_locks` (ownership for consuming in order), `assignment` (who reads which queue).
"""

import logging
from collections.abc import Iterable, Sequence

import anyio

from dledger_py.client.consume.queue_locks import QueueLocks
from dledger_py.client.consume.rebalance import averaged
from dledger_py.client.errors import ClientClosed, ClientError
from dledger_py.client.queues import Queue
from dledger_py.client.transport.queue_requests import QueueRequester

logger = logging.getLogger(__name__)

LOCK_GROUP_PREFIX = "%HANDOVER%"

IN_WORK_S = 10.0
"""How long a member that gives up a queue waits for the messages of it that are being handled."""

PATIENCE_S = IN_WORK_S + 5.0
"""How long the next reader of a queue waits for the last one: for its messages and its commit."""

RENEW_S = 20.0
"""How often locks are renewed; brokers forget them after 60 s."""

FIRST_PAUSE_S = 0.05
LONGEST_PAUSE_S = 0.5
"""Pauses between two requests for a queue that another member still reads."""


def lock_group(group: str) -> str:
    """The name under which the members of *group* lock queues."""
    return LOCK_GROUP_PREFIX + group


class Handover:
    """The queues that one member reads, locked against the other members."""

    def __init__(self, asker: QueueRequester, client_id: str, group: str) -> None:
        self._asker = asker
        self._client_id = client_id
        self._group = group
        self._locks = QueueLocks(asker, client_id, lock_group(group))
        self._reading: set[Queue] = set()
        self._members: dict[str, tuple[str, ...]] = {}

    async def wait_free(self, queue: Queue) -> None:
        """Wait until no other member reads *queue*, or `PATIENCE_S` have passed."""
        self._reading.add(queue)
        due = anyio.current_time() + PATIENCE_S
        pause_s = FIRST_PAUSE_S
        while not await self._lock([queue]):
            if self._alone(queue.topic):
                return  # the lock belongs to a member that vanished
            if anyio.current_time() >= due:
                logger.warning(
                    "%s: another member has not handed %s over within %g s; it is read from the"
                    " last committed offset, so some messages may come twice",
                    self._group,
                    queue,
                    PATIENCE_S,
                )
                return
            await anyio.sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    async def _lock(self, queues: Sequence[Queue]) -> bool:
        """Whether *queues* are free to be read, as far as the broker can tell."""
        try:
            return (await self._locks.ask(queues)).issuperset(queues)
        except ClientClosed:
            raise
        except ClientError as error:  # brokers that know no locks, or not for such a group
            logger.debug("%s: %s is read without a lock: %s", self._group, queues[0], error)
            return True

    async def release(self, queues: Iterable[Queue]) -> None:
        """Let others read *queues*: everything that is complete there is committed."""
        released = list(queues)
        self._reading.difference_update(released)
        await self._locks.release(released)

    async def keep(self) -> None:
        """Renew the locks periodically, until cancelled."""
        while True:
            await anyio.sleep(RENEW_S)
            for queues in self._locks.by_broker(self._reading):
                try:
                    await self._lock(queues)
                except ClientClosed:
                    return

    # --- members that vanish ---------------------------------------------------------------------

    def _alone(self, topic: str) -> bool:
        return self._members.get(topic) == (self._client_id,)

    async def members_are(
        self, topic: str, queues: Sequence[Queue], members: Iterable[str]
    ) -> None:
        """Set the *members* that read *topic*. Locks of members that left are released, by the
        first of the members that stayed."""
        ranked = tuple(sorted(set(members)))
        before = self._members.get(topic, ())
        self._members[topic] = ranked
        left = [each for each in before if each not in ranked]
        stayed = [each for each in before if each in ranked]
        if not left or stayed[:1] != [self._client_id]:
            return
        for member in left:
            theirs = averaged(queues, before, member)
            if theirs:
                locks = QueueLocks(self._asker, member, lock_group(self._group))
                await locks.release(theirs)
