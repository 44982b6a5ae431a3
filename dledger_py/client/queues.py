"""The `Queue` identifier.

A queue is identified by its broker group rather than by an address, because the leader's address
changes with every election.
"""

from attrs import frozen


@frozen(order=True, cache_hash=True)
class Queue:
    """Identifies queue number `queue_id` of `topic` on the broker group named `broker`.

    Queues sort by topic, broker group and id, so all consumers agree on their order.
    """

    topic: str
    broker: str
    queue_id: int

    def __str__(self) -> str:
        return f"{self.topic}@{self.broker}#{self.queue_id}"
