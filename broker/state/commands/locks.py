"""Commands that lock and unlock queues for ordered consumption."""

from attrs import frozen

from dledger_py.broker.state.effects import LimitReached, QueueFreed
from dledger_py.broker.state.mode_changes import blocking_lock, may_lock
from dledger_py.broker.state.queue_tables import Queue
from dledger_py.broker.state.replies import Done, LocksGranted
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class LockQueues:
    """Lock these queues for a consumer, unless another has locked them or popped them in order."""

    stamped_ms: int
    group: str
    owner: str
    """The consumer's client id."""
    queues: tuple[Queue, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        lockable = []
        for topic, queue_id in self.queues:
            config = tables.topics.get(topic)
            exists = config is not None and 0 <= queue_id < config.queues
            if exists and may_lock(tables, (self.group, topic, queue_id), self.stamped_ms):
                lockable.append((topic, queue_id))
        locks = tables.locks
        owned = locks.acquire(self.group, self.owner, lockable, self.stamped_ms, tables)
        if len(owned) < len(set(lockable)) and not locks.has_room(self.group, tables):
            return Applied(
                LocksGranted(queues=owned), [LimitReached("queue_locks", f"group {self.group}")]
            )
        return Applied(LocksGranted(queues=owned))


@frozen(kw_only=True)
class UnlockQueues:
    """Unlock these queues, skipping any that the consumer does not own."""

    stamped_ms: int
    group: str
    owner: str
    queues: tuple[Queue, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        effects = [
            QueueFreed(self.group, *queue)
            for queue in dict.fromkeys(self.queues)
            if blocking_lock(tables, (self.group, *queue), self.stamped_ms)
        ]
        changed = tables.locks.release(self.group, self.owner, self.queues)
        return Applied(Done(changed=changed), effects if changed else [])
