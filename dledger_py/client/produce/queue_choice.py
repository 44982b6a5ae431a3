"""Selects the queue for each message. This module does no I/O.

Messages without a message group are distributed round-robin, and retries prefer a different broker
group. If a message has a message group (FIFO key), its queue depends only on the key and the
topic's queue list. It waits for that queue, because order matters more than latency. A message
with an idempotency key likewise waits for the one broker group that remembers that key.
"""

from collections.abc import Sequence
from hashlib import blake2b

from attrs import define

from dledger_py.client.errors import NoQueue, NoRoute, no_such_queue
from dledger_py.client.queues import Queue
from dledger_py.client.transport.route_tables import TopicRoute
from dledger_py.remoting.wire.message import tags_code


def by_key(queues: Sequence[Queue], key: str) -> Queue:
    """Return the queue for message group *key*, as Java's `SelectMessageQueueByHash` does.

    Like tags, keys are hashed with Java's `String.hashCode`. Changing the number of queues moves
    keys to other queues, so order is not preserved across such a change.
    """
    return queues[abs(tags_code(key)) % len(queues)]


def by_grpc_key(queues: Sequence[Queue], key: str) -> Queue:
    """Return the queue that a proxy chooses for a gRPC producer's message group."""
    return queues[consistent_hash(tags_code(key), len(queues))]


def consistent_hash(key: int, buckets: int) -> int:
    """Compute the jump consistent hash (Lamping and Veach, 2014), like Guava's `consistentHash`."""
    bucket = next_bucket = 0
    while next_bucket < buckets:
        bucket = next_bucket
        key = (key * 2862933555777941757 + 1) % 2**64
        next_bucket = int((bucket + 1) / (((key >> 33) + 1) / 2**31))
    return bucket


def by_idempotency_key(queues: Sequence[Queue], key: str) -> Queue:
    """Return the queue for an idempotency key. All releases must choose the same broker group.

    The choice uses rendezvous hashing (Thaler and Ravishankar, 1998), so it does not depend on the
    numbers of queues, and a new broker group takes only its own share of the keys.
    """
    brokers = {queue.broker for queue in queues}
    if len(brokers) == 1:
        return by_key(queues, key)
    broker = max(brokers, key=lambda name: blake2b(f"{name}\0{key}".encode()).digest())
    return by_key([queue for queue in queues if queue.broker == broker], key)


def no_queue_error(
    route: TopicRoute, queue_id: int | None, broker: str | None
) -> NoRoute | NoQueue:
    """Return the error for a send that matches no writable queue."""
    if queue_id is None or not route.write_queues:
        hint = "it is read-only, or its broker groups are closed or down"
        return NoRoute(route.topic, "the topic has no writable queues", hint=hint)
    writable = {queue.broker for queue in route.write_queues}
    for queue in (*route.key_queues, *route.read_queues):
        if (
            queue.queue_id == queue_id
            and broker in (None, queue.broker)
            and queue.broker not in writable
        ):
            state = "closed to producers" if queue.broker in route.groups else "not running"
            return NoRoute(
                route.topic,
                f"queue {queue_id} is in broker group {queue.broker!r}, which is {state}",
            )
    ids = {queue.queue_id for queue in route.write_queues if broker in (None, queue.broker)}
    return no_such_queue(route.topic, queue_id, len(ids))


def unwritable_error(route: TopicRoute, queue: Queue, *, is_ordered: bool) -> NoRoute:
    """Return the error for a key whose broker group is down or closed."""
    is_closed = queue.broker in route.groups
    subject, risk = (
        ("the message group's queue is in", "another queue would break its order")
        if is_ordered
        else ("the idempotency key belongs to", "another group could store a duplicate")
    )
    return NoRoute(
        route.topic,
        f"{subject} broker group {queue.broker!r}, which is "
        f"{'closed to producers' if is_closed else 'not running'}, and {risk}",
        hint="addWritePerm reopens it" if is_closed else "start it, or remove it for good",
    )


@define
class RoundRobin:
    """Cycles through a topic's queues. Producers start at random indexes to spread the load."""

    _next: int

    def choose(self, queues: Sequence[Queue], avoid_broker: str | None = None) -> Queue:
        """Return the next queue, avoiding *avoid_broker* if another broker group is available."""
        count = len(queues)
        for _ in range(count):
            queue = queues[self._next % count]
            self._next += 1
            if queue.broker != avoid_broker:
                return queue
        return queues[self._next % count]
