"""Tracks recalled messages and the delivery progress of each delay queue.

A delayed message is stored in a delay topic. Its due time is kept in the consume queue, in place of
the tag code. When messages are due, one `MoveMessages` command stores them in their target topics
and advances the cursor of the delay queue.

From feature level 7, a move may start after the cursor, to overtake messages that cannot be read,
or to run or cancel one job. The cursor stays at the earlier messages, and the table remembers what
was moved ahead of it.

Invariants: A move is declined unless all its messages are still waiting, so every message is moved
once, even if the move is proposed repeatedly. A recalled message is never delivered. A pending move
is declined if a conflicting recall is applied first. The leader then proposes a new move without
the recalled message.

See also: `commands.delays` defines the commands, `delay.deliveries` decides when messages are due,
and `timer_wheel` chooses the queue in which a message waits.
"""

from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.state.cbor import Primitives
from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.feature_level import LIFECYCLES, FeatureLevel
from dledger_py.broker.state.recalls import MINUTE_MS, RETENTION_MS, Recalls
from dledger_py.remoting.commands.offset_ranges import Ranges, joined, outside

RECALLS_MAX: Final = 100_000
"""The maximum number of recalls that a broker group stores at feature level 1."""


@frozen(kw_only=True)
class Move:
    """Describes the range of messages that is moved out of a delay queue."""

    stamped_ms: int
    topic: str
    """The delay topic."""
    queue_id: int
    first_offset: int
    next_offset: int
    """The offset after the last message that is moved."""
    soonest_ms: int
    """A time that is not after the delivery time of any of the messages. From feature level 7, this
    also covers the readable messages that remain in the delay queues, to keep their recalls.
    """
    latest_ms: int
    """The latest delivery time of the messages, or 0 if they move to another delay queue."""
    recalls_seen: int
    """The number of recalls, purges and topic deletions that preceded the proposal."""


@define
class Recall:
    """A recalled message, in the representation used at feature level 1."""

    number: int
    """The sequence number of the recall. Recalls are numbered in log order."""
    deliver_ms: int
    """The scheduled delivery time of the message."""


@define
class Moves:
    """The cursors of the delay queues, and the recalls."""

    delivered_up_to_ms: int = 0
    """The latest delivery time among the messages that have reached their target topics."""
    recalls_count: int = 0
    """The total number of recalls, purges and topic deletions that have been applied."""
    recall_count_at_last_deletion: int = 0
    """The value of `recalls_count` at the last topic deletion or purge. Moves proposed before that
    are declined, because they could deliver purged messages, or deliver the deleted topic's
    messages to a new topic with the same name.
    """
    recall_hashes_by_minute: Recalls = field(factory=Recalls)
    _cursors: dict[tuple[str, int], int] = field(factory=dict)
    _moved_ahead: dict[tuple[str, int], Ranges] = field(factory=dict)
    """The sorted ranges of offsets after each cursor that have been moved. They do not touch, so
    there is at most one for each unreadable chunk, and a limited number for single jobs.
    """
    _recalls: dict[tuple[str, str, int], Recall] = field(factory=dict)
    """The recalls in sequence order, keyed by (topic, unique id, delivery time in ms). The time is
    part of the key because a client may resend a message with the same id but a different delivery
    time.
    """

    def cursor(self, topic: str, queue_id: int) -> int:
        """Return the first offset of a delay queue that has not been moved yet."""
        return self._cursors.get((topic, queue_id), 0)

    def waiting(self, topic: str, queue_id: int, within: tuple[int, int]) -> list[tuple[int, int]]:
        """Return the sorted ranges of offsets within this range that have not been moved yet."""
        unmoved = max(within[0], self.cursor(topic, queue_id)), within[1]
        return list(outside(self.ranges_ahead(topic, queue_id), unmoved))

    def ranges_ahead(self, topic: str, queue_id: int) -> Ranges:
        """Return the offsets after a queue's cursor that have been moved."""
        return self._moved_ahead.get((topic, queue_id), ())

    def count_waiting(self, topic: str, queue_id: int, next_offset: int) -> int:
        """Return the number of offsets before the end of a queue that have not been moved yet."""
        return sum(end - start for start, end in self.waiting(topic, queue_id, (0, next_offset)))

    def recalled(self, topic: str, unique_id: str, deliver_ms: int) -> bool:
        """Check whether the message with this id and delivery time was recalled."""
        message = (topic, unique_id, deliver_ms)
        return message in self.recall_hashes_by_minute or message in self._recalls

    def admits(self, move: Move) -> bool:
        """Check that the messages are waiting, and that the move saw all relevant recalls."""
        offsets = move.first_offset, move.next_offset
        if self.waiting(move.topic, move.queue_id, offsets) != [offsets]:
            return False
        if move.recalls_seen < self.recall_count_at_last_deletion:
            return False
        if move.latest_ms:
            newest = self.recall_hashes_by_minute.latest_between(move.soonest_ms, move.latest_ms)
            if newest > move.recalls_seen:
                return False
        for recall in reversed(self._recalls.values()):
            if recall.number <= move.recalls_seen:
                return True
            if move.soonest_ms <= recall.deliver_ms <= move.latest_ms:
                return False
        return True

    def advance(self, move: Move) -> bool:
        """Record an accepted move. Return whether `delivered_up_to_ms` has reached a new minute."""
        self.mark_moved(move.topic, move.queue_id, move.first_offset, move.next_offset)
        before_ms = self.delivered_up_to_ms
        self.delivered_up_to_ms = max(before_ms, move.latest_ms)
        return self.delivered_up_to_ms // MINUTE_MS > before_ms // MINUTE_MS

    def mark_moved(self, topic: str, queue_id: int, first_offset: int, next_offset: int) -> None:
        """Record that a range of waiting offsets has been moved."""
        queue = topic, queue_id
        passed = -1, self.cursor(*queue)
        moved = joined([passed, *self._moved_ahead.pop(queue, ()), (first_offset, next_offset)])
        self._cursors[queue] = moved[0][1]
        if len(moved) > 1:
            self._moved_ahead[queue] = moved[1:]

    def recall(
        self, topic: str, unique_id: str, deliver_ms: int, level: FeatureLevel
    ) -> str | None:
        """Recall a message.

        Return an error string if the message may already have been delivered, or if the table is
        full.
        """
        if deliver_ms <= self.delivered_up_to_ms:
            return f"messages scheduled for {deliver_ms} have already been delivered"
        if not level.has(LIFECYCLES):
            return self._recall_at_level_1(topic, unique_id, deliver_ms)
        error = self.recall_hashes_by_minute.add(
            topic, unique_id, deliver_ms, self.recalls_count + 1, level
        )
        self.recalls_count += error is None
        return error

    def compact_recalls(self) -> None:
        """Convert the recalls of feature level 1 to the compact form, which uses 8 bytes each."""
        for (topic, unique_id, deliver_ms), recall in self._recalls.items():
            self.recall_hashes_by_minute.add(
                topic, unique_id, deliver_ms, recall.number, FeatureLevel()
            )
        self._recalls.clear()

    def invalidate_moves(self) -> None:
        """Decline earlier moves, whose messages may be purged or belong to a deleted topic."""
        self.recalls_count += 1
        self.recall_count_at_last_deletion = self.recalls_count

    def _recall_at_level_1(self, topic: str, unique_id: str, deliver_ms: int) -> str | None:
        """Store a recall by the rules of feature level 1."""
        key = (topic, unique_id, deliver_ms)
        if key not in self._recalls and len(self._recalls) >= RECALLS_MAX:
            self._remove_obsolete_recalls()
            if len(self._recalls) >= RECALLS_MAX:
                return f"too many recalls (at most {RECALLS_MAX} can be stored at a time)"
        self._recalls.pop(key, None)  # Reinsert the key, so that the newest recall is last.
        self.recalls_count += 1
        self._recalls[key] = Recall(self.recalls_count, deliver_ms)
        return None

    def cursors(self) -> Primitives:
        """Return sorted rows of (topic, queue id, offset)."""
        return [[*queue, offset] for queue, offset in sorted(self._cursors.items())]

    def legacy_recalls(self) -> Primitives:
        """Return sorted rows of (sequence number, topic, unique id, delivery time in ms)."""
        return [
            [recall.number, topic, unique_id, recall.deliver_ms]
            for (topic, unique_id, _deliver_ms), recall in self._recalls.items()
        ]

    def restore_cursor(self, topic: str, queue_id: int, offset: int) -> None:
        """Restore a cursor from a snapshot."""
        self._cursors[topic, queue_id] = offset

    def moved_ahead(self) -> list[tuple[str, int, int, int]]:
        """Return sorted rows of (topic, queue id, first offset, next offset)."""
        queues = sorted(self._moved_ahead.items())
        return [(*queue, *offsets) for queue, ranges in queues for offsets in ranges]

    def restore_moved_ahead(self, topic: str, queue_id: int, first: int, end: int) -> None:
        """Restore a row of `moved_ahead`. **Raises** `MalformedCommand` if it is inconsistent."""
        # The offset before the range must be waiting too, because ranges that touch are joined.
        is_waiting = self.waiting(topic, queue_id, (first - 1, end)) == [(first - 1, end)]
        if (topic, queue_id) not in self._cursors or first >= end or not is_waiting:
            raise MalformedCommand(
                f"invalid moved offsets {first}-{end} for delay topic {topic!r}, queue {queue_id}"
            )
        self.mark_moved(topic, queue_id, first, end)

    def restore_recall(self, topic: str, unique_id: str, recall: Recall) -> None:
        """Restore a recall from a snapshot. Recalls must be restored in sequence order."""
        self._recalls[topic, unique_id, recall.deliver_ms] = recall

    def drop_topic(self, topic: str) -> None:
        """Remove the cursors of a deleted topic."""
        for queue in [key for key in self._cursors if key[0] == topic]:
            del self._cursors[queue]
        for queue in [key for key in self._moved_ahead if key[0] == topic]:
            del self._moved_ahead[queue]

    def _remove_obsolete_recalls(self) -> None:
        self._recalls = {
            key: recall
            for key, recall in self._recalls.items()
            if recall.deliver_ms > self.delivered_up_to_ms - RETENTION_MS
        }
