"""Tracks the offset range of each queue, and assigns offsets to messages.

Invariants: The offsets of a queue are consecutive, except for the gaps that follow a loss (see
`log_losses`). Neither the first nor the next offset is ever in a gap. Offsets start at 0, except in
a re-created topic, where they continue from the end of the deleted queue (see `deletions`). A queue
is added to the table with its first message, so unused queues cost nothing. The positions of
messages are not stored here. The `IndexMessages` effect passes them to the consume queues.
"""

import struct
from collections.abc import Iterable, Mapping
from typing import Final

from attrs import define, field

from dledger_py import native
from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.cbor import Primitives
from dledger_py.broker.state.effects import Effect, GapsChanged, IndexMessages
from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.names import HALF_TOPIC, LITE_INDEX
from dledger_py.broker.state.put_messages import MESSAGE, PutMessages
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.broker.state.topics import TopicConfig, Topics
from dledger_py.ledger.machine import Applied
from dledger_py.remoting.commands.gaps import NO_GAPS, Gaps


@define
class QueueRange:
    """The offsets of one queue, from `min_offset` (inclusive) to `next_offset` (exclusive)."""

    min_offset: int = 0
    next_offset: int = 0
    last_stored_ms: int = 0
    """The timestamp of the newest message, or 0 if the queue has never had a message."""
    gaps: Gaps = NO_GAPS

    def continue_at(self, offset: int) -> None:
        """Leave a gap up to this offset."""
        self.gaps = self.gaps.extended(self.next_offset, offset)
        self.min_offset, self.next_offset = self.gaps.skip(self.min_offset), offset


_EMPTY_RANGE = QueueRange()

_WITHOUT_GAPS: Final = DELAY_TOPICS | {HALF_TOPIC, LITE_INDEX}
"""The queues whose offsets only the broker follows, so that they need no gap after a loss."""


@define
class Queues:
    """The offset range of every queue."""

    messages_total: int = 0
    bytes_total: int = 0
    """The number of messages and bytes stored since the log was created."""
    by_topic: dict[str, dict[int, QueueRange]] = field(factory=dict)
    lowest_new_offset: int = 0
    """The end of the latest gap. No new message has a lower offset."""

    def min_offset(self, topic: str, queue_id: int) -> int:
        """Return the first offset in the log, or 0 if the queue has never had a message."""
        return self._get(topic, queue_id).min_offset

    def next_offset(self, topic: str, queue_id: int) -> int:
        """Return the next message's offset (RocketMQ's *max offset*).

        Return 0 if the queue has never had a message.
        """
        return self._get(topic, queue_id).next_offset

    def last_stored_ms(self, topic: str, queue_id: int) -> int:
        """Return the timestamp of the newest message, or 0 if there is none."""
        return self._get(topic, queue_id).last_stored_ms

    def gaps(self, topic: str, queue_id: int) -> Gaps:
        """Return the offsets that a queue has left out. Use them to count its messages."""
        return self._get(topic, queue_id).gaps

    def all(self) -> tuple[tuple[str, int], ...]:
        """Return a sorted (topic, queue id) pair for every queue that has been used."""
        return tuple(
            (topic, queue_id)
            for topic in sorted(self.by_topic)
            for queue_id in self.queue_ids(topic)
        )

    def queue_ids(self, topic: str) -> tuple[int, ...]:
        """Return the sorted ids of the topic's queues that have been used."""
        return tuple(sorted(self.by_topic.get(topic, ())))

    def gap_rows(self) -> list[Primitives]:
        """Return sorted rows of (topic, queue id, gaps) for the queues that have gaps."""
        return [
            (topic, queue_id, queue.gaps.ranges)
            for topic in (sorted(self.by_topic) if self.lowest_new_offset else ())
            for queue_id, queue in sorted(self.by_topic[topic].items())
            if queue.gaps.ranges
        ]

    def rows(self) -> list[Primitives]:
        """Return sorted rows of (topic, queue id, min offset, next offset, last store time)."""
        return [
            (topic, queue_id, queue.min_offset, queue.next_offset, queue.last_stored_ms)
            for topic in sorted(self.by_topic)
            for queue_id, queue in sorted(self.by_topic[topic].items())
        ]

    def restore(self, topic: str, queue_id: int, queue: QueueRange) -> None:
        """Restore a queue from a snapshot."""
        self.by_topic.setdefault(topic, {})[queue_id] = queue

    def begin_at(self, offsets: Mapping[tuple[str, int], int]) -> None:
        """Set the initial offsets of queues that have no messages yet."""
        for (topic, queue_id), offset in offsets.items():
            self.restore(topic, queue_id, QueueRange(min_offset=offset, next_offset=offset))

    def leave_gaps(self, topics: Iterable[str]) -> list[Effect]:
        """Make the used queues of these topics continue at `lowest_new_offset`."""
        changed = []
        for topic in topics:
            queues = {} if topic in _WITHOUT_GAPS else self.by_topic.get(topic, {})
            for queue_id, queue in queues.items():
                if queue.next_offset < self.lowest_new_offset:
                    queue.continue_at(self.lowest_new_offset)
                    changed.append((topic, queue_id, queue.gaps))
        return [GapsChanged(tuple(changed))] if changed else []

    def extend(self, name: str, count: int, stamped_ms: int) -> int:
        """Assign `count` offsets in a queue that belongs to no topic, and return the first one."""
        queue = self.by_topic.setdefault(name, {}).setdefault(0, QueueRange())
        queue.next_offset += count
        queue.last_stored_ms = stamped_ms
        return queue.next_offset - count

    def ends(self, topic: str) -> dict[int, int]:
        """Return the next offset of every used queue in the topic, keyed by queue id."""
        return {number: queue.next_offset for number, queue in self.by_topic.get(topic, {}).items()}

    def drop(self, topic: str) -> None:
        """Remove a deleted topic's queues."""
        self.by_topic.pop(topic, None)

    def trim(self, starts: Iterable[tuple[str, int, int]]) -> tuple[tuple[str, int, int], ...]:
        """Advance the first offsets of these queues, and return the ones that changed."""
        new_starts = []
        for topic, queue_id, first in starts:
            queue = self.by_topic.get(topic, {}).get(queue_id)
            if queue is not None and queue.min_offset < min(first, queue.next_offset):
                queue.min_offset = queue.gaps.skip(min(first, queue.next_offset))
                new_starts.append((topic, queue_id, queue.min_offset))
        return tuple(new_starts)

    def try_put_compiled(
        self, payload: bytes | memoryview, topics: Topics, position: int
    ) -> Applied | None:
        """Apply an encoded `PutMessages` like `put`, without decoding it in Python.

        Return None, without changing any state, if the compiled code is missing or declines it.
        """
        result = native.compiled and native.compiled.apply_put_messages(
            payload, position, topics.by_name, self.by_topic, IndexMessages
        )
        if not result:
            return None
        replies, effects, stored_bytes = result
        self.messages_total += len(replies)
        self.bytes_total += stored_bytes
        return Applied(replies, effects)

    def put(self, command: PutMessages, topics: Topics, position: int) -> Applied:
        """Assign each message the next offset of its queue.

        `position` is the log position of the payload. A message for a queue that does not exist is
        not stored, and its reply is a `Reason`.

        **Raises** `MalformedCommand`, before changing any state, if the record sizes do not match
        the size of the payload.
        """
        if (applied := self.try_put_compiled(command.payload, topics, position)) is not None:
            return applied
        targets = [
            self._target(topics.get(name), name, queue_id) for name, queue_id in command.queues
        ]
        first_offsets = [
            target.next_offset if isinstance(target, QueueRange) else target for target in targets
        ]
        start = position + command.records_at
        replies, units, stored_bytes, end = _assign_offsets(command.table, first_offsets, start)
        if end != position + len(command.payload):
            raise MalformedCommand(
                f"malformed PutMessages: the records end at byte {end - position}, but the "
                f"payload has {len(command.payload)} bytes"
            )
        effects: list[Effect] = []
        stamped_ms = command.stamped_ms
        for number, queue_units in enumerate(units):
            if queue_units:
                target = targets[number]
                assert isinstance(target, QueueRange)
                topic, queue_id = command.queues[number]
                queues = self.by_topic.setdefault(topic, {})
                gaps = NO_GAPS if queues.get(queue_id) is target else target.gaps
                queues[queue_id] = target
                effects.append(
                    IndexMessages(topic, queue_id, target.next_offset, queue_units, gaps)
                )
                count = len(queue_units) // UNIT.size
                target.next_offset += count
                target.last_stored_ms = stamped_ms
                self.messages_total += count
        self.bytes_total += stored_bytes
        return Applied(replies, effects)

    def _get(self, topic: str, queue_id: int) -> QueueRange:
        return self.by_topic.get(topic, {}).get(queue_id, _EMPTY_RANGE)

    def _target(self, config: TopicConfig | None, topic: str, queue_id: int) -> QueueRange | Reason:
        if config is None:
            return Reason.UNKNOWN_TOPIC
        if not (0 <= queue_id < config.read_queues or 0 <= queue_id < config.write_queues):
            return Reason.UNKNOWN_QUEUE
        queues = self.by_topic.get(topic)
        queue = queues.get(queue_id) if queues is not None else None
        if queue is None:
            queue = QueueRange()
            if self.lowest_new_offset and topic not in _WITHOUT_GAPS:
                queue.continue_at(self.lowest_new_offset)
        return queue


def _assign_offsets(
    table: memoryview, first_offsets: list[int | Reason], position: int
) -> tuple[list[MessageReply], list[bytes], int, int]:
    """Assign offsets to the messages in a message table.

    Return the reply for each message, the index units for each queue, the number of bytes stored,
    and the log position after the last record. For a queue that cannot accept messages,
    `first_offsets` contains a `Reason` instead of an offset.
    """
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
        raise MalformedCommand(
            "malformed PutMessages: invalid queue index in the message table"
        ) from None
    except struct.error:
        raise MalformedCommand(f"malformed PutMessages: invalid record size {size}") from None
    return replies, [bytes(queue_units) for queue_units in units], stored_bytes, position
