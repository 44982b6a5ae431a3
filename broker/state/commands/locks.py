"""Commands by which a consumer owns queues, for groups that consume in order."""

from attrs import frozen

from dledger_py.broker.state.locks import Queue
from dledger_py.broker.state.replies import Done, Owned
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class LockQueues:
    """Let a consumer own those of these queues that no other consumer of its group owns."""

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
        owned = tables.locks.take(self.group, self.owner, existing, self.stamped_ms)
        return Applied(Owned(queues=owned))


@frozen(kw_only=True)
class UnlockQueues:
    """Free those of these queues that the consumer owns."""

    stamped_ms: int
    group: str
    owner: str
    queues: tuple[Queue, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        return Applied(Done(changed=tables.locks.release(self.group, self.owner, self.queues)))
