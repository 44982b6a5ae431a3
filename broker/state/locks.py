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

from attrs import define, field

from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.state.cbor import Primitives
from dledger_py.broker.state.teams import Shares
from dledger_py.limits import Usage

Queue = tuple[str, int]
"""(topic, queue id)."""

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
class Locks:
    """The queue locks of each consumer group."""

    _groups: dict[str, dict[Queue, QueueLock]] = field(factory=dict)
    _keys: IndexedDict[tuple[str, str, int], None] = field(factory=IndexedDict)
    """The (group, topic, queue id) of each lock."""
    _usage: Usage[str] = field(factory=Usage)

    def get(self, group: str, topic: str, queue_id: int) -> QueueLock | None:
        """Return a queue's lock, even if it has expired."""
        locks = self._groups.get(group)
        return locks.get((topic, queue_id)) if locks else None

    def consumes_in_order(self, group: str, now_ms: int) -> bool:
        """Check whether any consumer in the group currently owns a queue."""
        return any(_is_valid(lock, now_ms) for lock in self._groups.get(group, {}).values())

    def groups_of(self, topic: str) -> set[str]:
        """Return the groups that have a lock on a queue of the topic, even an expired one."""
        return {group for group, _topic, _queue_id in self._keys.keys_with(1, topic)}

    def has_room(self, group: str, shares: Shares) -> bool:
        """Check whether the group may lock another queue."""
        return shares.has_room(LOCKS_MAX, self._usage, group)

    def acquire(
        self, group: str, owner: str, queues: Iterable[Queue], stamped_ms: int, shares: Shares
    ) -> tuple[Queue, ...]:
        """Lock the queues that have no other owner, and return the queues that were locked."""
        self.sweep(group, stamped_ms)
        locks = self._groups.setdefault(group, {})
        locked_queues: list[Queue] = []
        for queue in dict.fromkeys(queues):
            lock = locks.get(queue)
            if lock is None:
                if not self.has_room(group, shares):
                    continue
                locks[queue] = QueueLock(owner, stamped_ms)
                self._keys[group, *queue] = None
                self._usage.add(group)
            elif lock.owner == owner:
                lock.renewed_ms = stamped_ms
            else:
                continue
            locked_queues.append(queue)
        self._forget_if_empty(group)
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

    def drop(self, group: str, topic: str) -> None:
        """Remove a group's locks on one topic."""
        self._drop(group, [queue for queue in self._groups.get(group, ()) if queue[0] == topic])

    def drop_topic(self, topic: str) -> None:
        """Remove every group's locks on a deleted topic."""
        for group, _topic, queue_id in self._keys.keys_with(1, topic):
            self._drop(group, [(topic, queue_id)])

    def sweep_topic(self, topic: str, stamped_ms: int) -> None:
        """Remove every group's expired locks on a topic."""
        for group, _topic, queue_id in self._keys.keys_with(1, topic):
            if not _is_valid(self._groups[group][topic, queue_id], stamped_ms):
                self._drop(group, [(topic, queue_id)])

    def drop_group(self, group: str) -> None:
        """Remove the locks of a deleted group."""
        self._drop(group, list(self._groups.get(group, ())))

    def state(self) -> Primitives:
        """Return all rows as sorted primitives."""
        return [
            [group, topic, queue_id, lock.owner, lock.renewed_ms]
            for group, locks in sorted(self._groups.items())
            for (topic, queue_id), lock in sorted(locks.items(), key=_queue)
        ]

    def restore(self, group: str, queue: Queue, lock: QueueLock) -> None:
        """Restore one lock from a snapshot."""
        self._groups.setdefault(group, {})[queue] = lock
        self._keys[group, *queue] = None
        self._usage.add(group)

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

    def _drop(self, group: str, queues: Iterable[Queue]) -> None:
        locks = self._groups.get(group)
        if locks is None:
            return
        for queue in queues:
            del locks[queue], self._keys[group, *queue]
            self._usage.add(group, -1)
        self._forget_if_empty(group)

    def _forget_if_empty(self, group: str) -> None:
        if not self._groups.get(group, True):
            del self._groups[group]


def _is_valid(lock: QueueLock, now_ms: int) -> bool:
    return now_ms < lock.until_ms


def _queue(item: tuple[Queue, QueueLock]) -> Queue:
    return item[0]
