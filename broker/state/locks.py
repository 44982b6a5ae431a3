"""Which consumer owns which queue, for groups that consume in order.

Invariants: a queue has at most one owner in each group. The first consumer that asks for a free
queue owns it until it unlocks the queue, or has not asked again for `LEASE_MS`. Clients consider
their own lock lost after half of that, so two consumers never work on one queue. Time is the stamp
of commands: a lease survives a change of leader, and where the new leader's clock is behind, it
lasts longer by no more than one lease.

**Source**: RocketMQ's `RebalanceLockManager.java`, which forgets all locks with its process.
"""

from collections.abc import Iterable
from typing import Final

from attrs import define, field

from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.state.cbor import Primitives

Queue = tuple[str, int]
"""(topic, queue id)."""

LEASE_MS: Final = 60_000

LOCKS_MAX: Final = 100_000
"""Of all groups together: bounds the memory that clients can fill by inventing names. A consumer
that asks for more does not get them. The limit decides replies, so raising it is an upgrade."""


@define
class QueueLock:
    """The owner of a queue, and when it last asked for the queue."""

    owner: str
    renewed_ms: int


@define
class Locks:
    """The owned queues of each group."""

    _groups: dict[str, dict[Queue, QueueLock]] = field(factory=dict)
    _keys: IndexedDict[tuple[str, str, int], None] = field(factory=IndexedDict)
    """(group, topic, queue id) of each lock."""

    def consumes_in_order(self, group: str, now_ms: int) -> bool:
        """Whether any consumer of the group owns a queue at this moment."""
        return any(_holds(lock, now_ms) for lock in self._groups.get(group, {}).values())

    def take(
        self, group: str, owner: str, queues: Iterable[Queue], stamped_ms: int
    ) -> tuple[Queue, ...]:
        """Lock those of the queues that have no other owner, and return them."""
        self._sweep(group, stamped_ms)
        locks = self._groups.setdefault(group, {})
        owned: list[Queue] = []
        for queue in dict.fromkeys(queues):
            lock = locks.get(queue)
            if lock is None:
                if len(self._keys) >= LOCKS_MAX:
                    continue
                locks[queue] = QueueLock(owner, stamped_ms)
                self._keys[group, *queue] = None
            elif lock.owner == owner:
                lock.renewed_ms = stamped_ms
            else:
                continue
            owned.append(queue)
        self._forget_if_empty(group)
        return tuple(owned)

    def release(self, group: str, owner: str, queues: Iterable[Queue]) -> bool:
        """Unlock those of the queues that this consumer owns; False if it owns none."""
        locks = self._groups.get(group, {})
        freed = [
            queue
            for queue in dict.fromkeys(queues)
            if (lock := locks.get(queue)) is not None and lock.owner == owner
        ]
        self._drop(group, freed)
        return bool(freed)

    def drop_topic(self, topic: str) -> None:
        """Remove a deleted topic from every group."""
        for group, _topic, queue_id in self._keys.keys_with(1, topic):
            self._drop(group, [(topic, queue_id)])

    def drop_group(self, group: str) -> None:
        """Remove a deleted group."""
        self._drop(group, list(self._groups.get(group, ())))

    def state(self) -> Primitives:
        """All rows as primitives, sorted."""
        return [
            [group, topic, queue_id, lock.owner, lock.renewed_ms]
            for group, locks in sorted(self._groups.items())
            for (topic, queue_id), lock in sorted(locks.items(), key=_queue)
        ]

    def restore(self, group: str, queue: Queue, lock: QueueLock) -> None:
        """Restore one lock from a snapshot."""
        self._groups.setdefault(group, {})[queue] = lock
        self._keys[group, *queue] = None

    def _sweep(self, group: str, stamped_ms: int) -> None:
        """Unlock queues whose lease is over, in all groups if the table is full."""
        groups = list(self._groups) if len(self._keys) >= LOCKS_MAX else [group]
        for name in groups:
            locks = self._groups.get(name, {})
            for lock in locks.values():
                # The lease begins again if the clock of a new leader is behind.
                lock.renewed_ms = min(lock.renewed_ms, stamped_ms)
            over = [queue for queue, lock in locks.items() if not _holds(lock, stamped_ms)]
            self._drop(name, over)

    def _drop(self, group: str, queues: Iterable[Queue]) -> None:
        locks = self._groups.get(group)
        if locks is None:
            return
        for queue in queues:
            del locks[queue], self._keys[group, *queue]
        self._forget_if_empty(group)

    def _forget_if_empty(self, group: str) -> None:
        if not self._groups.get(group, True):
            del self._groups[group]


def _holds(lock: QueueLock, now_ms: int) -> bool:
    return now_ms - lock.renewed_ms <= LEASE_MS


def _queue(item: tuple[Queue, QueueLock]) -> Queue:
    return item[0]
