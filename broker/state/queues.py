"""How far each queue reaches, and the assignment of offsets to messages.

Invariants: offsets of a queue are dense, and start at 0 or where the queue of a deleted topic of
the same name ended (`deletions`). A queue is in the table from its first message on, so unused
queues cost nothing. The log positions of messages are not kept here: the effect `IndexMessages`
hands them to the consume queues.
"""

import struct
from collections.abc import Iterable, Mapping

from attrs import define, field, frozen

from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.cbor import Primitives
from dledger_py.broker.state.effects import Effect, IndexMessages
from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.put_messages import MESSAGE, PutMessages
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.state.topics import TopicConfig, Topics
from dledger_py.ledger.machine import Applied


@define
class QueueRange:
    """One queue: it holds the offsets `min_offset` <= offset < `next_offset`."""

    min_offset: int = 0
    next_offset: int = 0
    last_stored_ms: int = 0
    """The stamp of the newest message; 0 if there never was one."""


@frozen(kw_only=True)
class QueueTotals:
    """The messages and bytes stored since the log's beginning."""

    messages: int
    bytes: int


_NEVER_WRITTEN = QueueRange()


@define
class Queues:
    """The first and next offset of every queue."""

    messages_total: int = 0
    bytes_total: int = 0
    by_topic: dict[str, dict[int, QueueRange]] = field(factory=dict)

    def min_offset(self, topic: str, queue_id: int) -> int:
        """The first offset that can be read; 0 for a queue without messages."""
        return self._get(topic, queue_id).min_offset

    def next_offset(self, topic: str, queue_id: int) -> int:
        """The offset the next message gets: RocketMQ's *max offset*. 0 if there was no message."""
        return self._get(topic, queue_id).next_offset

    def last_stored_ms(self, topic: str, queue_id: int) -> int:
        """When the newest message was stamped; 0 if there is none."""
        return self._get(topic, queue_id).last_stored_ms

    def all(self) -> tuple[tuple[str, int], ...]:
        """Every (topic, queue id) that ever got a message, sorted."""
        return tuple(
            (topic, each) for topic in sorted(self.by_topic) for each in self.written(topic)
        )

    def written(self, topic: str) -> tuple[int, ...]:
        """The queues of a topic that ever got a message, sorted."""
        return tuple(sorted(self.by_topic.get(topic, ())))

    def totals(self) -> QueueTotals:
        """The totals, for statistics."""
        return QueueTotals(messages=self.messages_total, bytes=self.bytes_total)

    def state(self) -> Primitives:
        """The totals and all rows."""
        return [self.messages_total, self.bytes_total, self.rows()]

    def rows(self) -> list[Primitives]:
        """(topic, queue id, min offset, next offset, last stored ms), sorted."""
        return [
            (topic, queue_id, queue.min_offset, queue.next_offset, queue.last_stored_ms)
            for topic in sorted(self.by_topic)
            for queue_id, queue in sorted(self.by_topic[topic].items())
        ]

    def restore(self, topic: str, queue_id: int, queue: QueueRange) -> None:
        """Restore a queue from a snapshot."""
        self.by_topic.setdefault(topic, {})[queue_id] = queue

    def begin_at(self, offsets: Mapping[tuple[str, int], int]) -> None:
        """Let these queues, which have no messages yet, begin at these offsets."""
        for (topic, queue_id), offset in offsets.items():
            self.restore(topic, queue_id, QueueRange(min_offset=offset, next_offset=offset))

    def ends(self, topic: str) -> dict[int, int]:
        """Queue id → next offset, of the queues of a topic that ever got a message."""
        return {number: queue.next_offset for number, queue in self.by_topic.get(topic, {}).items()}

    def drop(self, topic: str) -> None:
        """Remove a deleted topic's queues."""
        self.by_topic.pop(topic, None)

    def trim(self, starts: Iterable[tuple[str, int, int]]) -> tuple[tuple[str, int, int], ...]:
        """Let queues begin at these offsets. Returns those that begin later than before."""
        moved = []
        for topic, queue_id, first in starts:
            queue = self.by_topic.get(topic, {}).get(queue_id)
            if queue is not None and queue.min_offset < min(first, queue.next_offset):
                queue.min_offset = min(first, queue.next_offset)
                moved.append((topic, queue_id, queue.min_offset))
        return tuple(moved)

    def put(self, command: PutMessages, topics: Topics, position: int) -> Applied:
        """Give each message the next offset of its queue; `position` is the log's, of the payload.

        Each message for a queue that does not exist gets a `Reason`, and is not stored.

        **Raises** `MalformedCommand`, before anything changed, if the sizes do not add up.
        """
        targets = [self._target(topics.get(name), name, each) for name, each in command.queues]
        firsts = [each.next_offset if isinstance(each, QueueRange) else each for each in targets]
        start = position + command.records_at
        replies, units, stored_bytes, at = _assign_offsets(command.table, firsts, start)
        if at != position + command.payload_bytes:
            raise MalformedCommand(
                f"records end at byte {at - position} of a payload of {command.payload_bytes}"
            )
        effects: list[Effect] = []
        stamped_ms = command.stamped_ms
        for number, of_queue in enumerate(units):
            if of_queue:
                target = targets[number]
                assert isinstance(target, QueueRange)
                topic, queue_id = command.queues[number]
                if not target.next_offset:
                    self.by_topic.setdefault(topic, {})[queue_id] = target
                effects.append(IndexMessages(topic, queue_id, target.next_offset, of_queue))
                count = len(of_queue) // UNIT.size
                target.next_offset += count
                target.last_stored_ms = stamped_ms
                self.messages_total += count
        self.bytes_total += stored_bytes
        return Applied(replies, effects)

    def _get(self, topic: str, queue_id: int) -> QueueRange:
        return self.by_topic.get(topic, {}).get(queue_id, _NEVER_WRITTEN)

    def _target(self, config: TopicConfig | None, topic: str, queue_id: int) -> QueueRange | Reason:
        if config is None:
            return Reason.UNKNOWN_TOPIC
        if not (0 <= queue_id < config.read_queues or 0 <= queue_id < config.write_queues):
            return Reason.UNKNOWN_QUEUE
        queues = self.by_topic.get(topic)
        queue = queues.get(queue_id) if queues is not None else None
        return QueueRange() if queue is None else queue


def _assign_offsets(
    table: memoryview, first_offsets: list[int | Reason], position: int
) -> tuple[list[MessageReply], list[bytes], int, int]:
    """The reply to each message, the units of each queue, the bytes stored, and the position behind
    the records. A queue that takes no messages has a reason in place of its first offset."""
    offsets = first_offsets.copy()
    units = [bytearray() for _ in offsets]
    replies: list[MessageReply] = []
    stored_bytes, pack = 0, UNIT.pack
    try:
        for number, size, tags_code in MESSAGE.iter_unpack(table):
            offset = offsets[number]
            if type(offset) is int:
                offsets[number] = offset + 1
                units[number] += pack(position, size, tags_code)
                replies.append((offset, position))
                stored_bytes += size
            else:
                assert isinstance(offset, Reason)
                replies.append(offset)
            position += size
    except IndexError:
        raise MalformedCommand("a message names a queue that is not in the table") from None
    except struct.error:
        raise MalformedCommand(f"a record of {size} bytes") from None
    return replies, [bytes(each) for each in units], stored_bytes, position
