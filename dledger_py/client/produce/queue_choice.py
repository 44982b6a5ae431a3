"""Which queue the next message goes to. Pure.

Without a key, queues take turns, and a send that failed on one broker group goes to another if
there is one. With a key (FIFO), the queue depends on the key and the list of queues alone, and
every attempt uses it: order matters more than a quicker answer.
"""

from collections.abc import Sequence

from attrs import define

from dledger_py.client.queues import Queue
from dledger_py.remoting.wire.message import tags_code


def by_key(queues: Sequence[Queue], key: str) -> Queue:
    """The queue of the FIFO group *key*: the one that Java's `SelectMessageQueueByHash` chooses.

    Keys are hashed by Java's `String.hashCode`, as tags are. A change of the number of queues moves
    keys; order holds only between such changes.
    """
    return queues[abs(tags_code(key)) % len(queues)]


@define
class RoundRobin:
    """Chooses the queues of one topic in turn, from any of them on, so that many producers
    spread."""

    _next: int

    def choose(self, queues: Sequence[Queue], avoid_broker: str | None = None) -> Queue:
        """The next queue; none of *avoid_broker*, if another group has one."""
        count = len(queues)
        for _ in range(count):
            queue = queues[self._next % count]
            self._next += 1
            if queue.broker != avoid_broker:
                return queue
        return queues[self._next % count]
