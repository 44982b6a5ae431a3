"""Tracks which consumer owns each queue, for consumer groups that consume in order.

Invariants: A queue has at most one owner per group. The first consumer that requests a free queue
becomes the owner, and remains the owner until it releases the lock or fails to renew it within
`LEASE_MS`. Clients treat a lock as lost after half of `LEASE_MS`, so two consumers never process
the same queue. Time is measured with command timestamps, so a lease survives a leader change. If
the new leader's clock is behind, a lock is extended by at most one lease period.

See also: `mode_changes` keeps locks and ordered pops apart.

**Source**: RocketMQ's `RebalanceLockManager.java`, which loses all locks when its process exits.
"""

from collections.abc import Iterable
from typing import Final

from attrs import define

from dledger_py.broker.state.cbor import Primitives
from dledger_py.broker.state.queue_tables import Queue, QueueTable
from dledger_py.broker.state.teams import Shares

LEASE_MS: Final = 60_000

LOCKS_MAX: Final = 100_000
"""The limit on locks, which the groups share. Further lock requests are denied, so that clients
cannot exhaust memory by inventing group names. The limit affects the results of commands, so
raising it requires a coordinated upgrade.
"""


@define
class QueueLock:
    """A queue's owner, and when the lock was last acquired or renewed."""

    owner: str
    renewed_ms: int

    @property
    def until_ms(self) -> int:
        """The first time at which the lock is invalid."""
        return self.renewed_ms + LEASE_MS + 1


@define
class Locks(QueueTable[QueueLock]):
    """The queue locks of each consumer group. `get` also returns a lock that has expired."""

    def consumes_in_order(self, group: str, now_ms: int) -> bool:
        """Check whether any consumer in the group currently owns a queue."""
        return any(_is_valid(lock, now_ms) for lock in self._groups.get(group, {}).values())

    def groups_of(self, topic: str) -> set[str]:
        """Return the groups that have a lock on a queue of the topic, even an expired one."""
        return {group for group, _topic, _queue_id in self._keys.keys_with(1, topic)}

    def owned_by(self, group: str, owner: str) -> dict[Queue, int]:
        """Return when each lock of this consumer was last renewed, even if it has expired."""
        locks = self._groups.get(group, {})
        return {queue: lock.renewed_ms for queue, lock in locks.items() if lock.owner == owner}

    def has_room(self, group: str, shares: Shares) -> bool:
        """Check whether the group may lock another queue."""
        return shares.has_room(LOCKS_MAX, self._usage, group)

    def acquire(
        self, group: str, owner: str, queues: Iterable[Queue], stamped_ms: int, shares: Shares
    ) -> tuple[Queue, ...]:
        """Lock the queues that have no other owner, and return the queues that were locked."""
        self.sweep(group, stamped_ms)
        locked_queues: list[Queue] = []
        for queue in dict.fromkeys(queues):
            lock = self._groups.get(group, {}).get(queue)
            if lock is None:
                if not self.has_room(group, shares):
                    continue
                self.put(group, *queue, QueueLock(owner, stamped_ms))
            elif lock.owner == owner:
                lock.renewed_ms = stamped_ms
            else:
                continue
            locked_queues.append(queue)
        return tuple(locked_queues)

    def release(self, group: str, owner: str, queues: Iterable[Queue]) -> bool:
        """Unlock the queues that this consumer owns. Return False if it owns none of them."""
        locks = self._groups.get(group, {})
        released_queues = [
            queue
            for queue in dict.fromkeys(queues)
            if (lock := locks.get(queue)) is not None and lock.owner == owner
        ]
        self._drop(group, released_queues)
        return bool(released_queues)

    def sweep_topic(self, topic: str, stamped_ms: int) -> None:
        """Remove every group's expired locks on a topic."""
        for group, _topic, queue_id in self._keys.keys_with(1, topic):
            if not _is_valid(self._groups[group][topic, queue_id], stamped_ms):
                self._drop(group, [(topic, queue_id)])

    def state(self) -> Primitives:
        """Return all rows as sorted primitives."""
        return [
            [group, topic, queue_id, lock.owner, lock.renewed_ms]
            for group, locks in sorted(self._groups.items())
            for (topic, queue_id), lock in sorted(locks.items())
        ]

    def sweep(self, group: str, stamped_ms: int) -> None:
        """Release the expired locks of this group, or of all groups if the table is full."""
        groups = list(self._groups) if len(self._keys) >= LOCKS_MAX else [group]
        for name in groups:
            locks = self._groups.get(name, {})
            for lock in locks.values():
                # Restart the lease if a new leader's clock is behind.
                lock.renewed_ms = min(lock.renewed_ms, stamped_ms)
            expired_queues = [
                queue for queue, lock in locks.items() if not _is_valid(lock, stamped_ms)
            ]
            self._drop(name, expired_queues)


def _is_valid(lock: QueueLock, now_ms: int) -> bool:
    return now_ms < lock.until_ms
