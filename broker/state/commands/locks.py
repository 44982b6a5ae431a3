"""Commands that lock and unlock queues for ordered consumption."""

from attrs import frozen

from dledger_py.broker.state.effects import LimitReached
from dledger_py.broker.state.locks import Queue
from dledger_py.broker.state.replies import Done, LocksGranted
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class LockQueues:
    """Lock these queues for a consumer, except those owned by another consumer in the group."""

    stamped_ms: int
    group: str
    owner: str
    """The consumer's client id."""
    queues: tuple[Queue, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        existing = []
        for topic, queue_id in self.queues:
            config = tables.topics.get(topic)
            if config is not None and 0 <= queue_id < config.queues:
                existing.append((topic, queue_id))
        locks = tables.locks
        owned = locks.acquire(self.group, self.owner, existing, self.stamped_ms, tables)
        if len(owned) < len(set(existing)) and not locks.has_room(self.group, tables):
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
        return Applied(Done(changed=tables.locks.release(self.group, self.owner, self.queues)))
