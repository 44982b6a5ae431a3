"""What the clients of an archive run have sent, and which of those messages must be readable.

- W18: A message that a rule keeps is readable at its offset, and no read skips it.
- W19: In a compacted topic, the newest message of each key is readable at its offset.

A send that was not acknowledged may be stored at any later time, so it can supersede a message.
"""

from collections.abc import Sequence
from typing import NamedTuple

from attrs import define, field

from chaos.sim.nodes.clients import value_of
from chaos.sim.nodes.event_log import Violation
from dledger_py.remoting.commands.retention_rules import RetentionRule
from dledger_py.remoting.wire.message import Record

FOREVER = "SimForever"
UNTIL_CONSUMED = "SimUntilConsumed"
COMPACTED = "SimCompacted"
RELEASED = "SimReleased"
"""The destination of delayed and half messages. It is kept forever."""
POPPED = "SimPopped"
BUSY = "SimBusy"

RULES = {
    FOREVER: RetentionRule(forever=True),
    RELEASED: RetentionRule(forever=True),
    UNTIL_CONSUMED: RetentionRule(until_consumed=True, size_bytes=1 << 30),
    COMPACTED: RetentionRule(compacted=True),
}
QUEUE_COUNTS = {FOREVER: 2, UNTIL_CONSUMED: 1, COMPACTED: 2, RELEASED: 1, POPPED: 1, BUSY: 1}
KEPT_QUEUES = tuple((topic, number) for topic in RULES for number in range(QUEUE_COUNTS[topic]))
CONSUMER_GROUPS = ("sim-fast", "sim-slow")
"""The consumer groups for which `UNTIL_CONSUMED` is kept."""

Queue = tuple[str, int]


class SentMessage(NamedTuple):
    """A message. Its value is unique in the run."""

    value: str
    key: str


@define(eq=False)
class ArchiveHistory:
    """The sends and offset commits of one run."""

    consumed: dict[str, int] = field(factory=lambda: dict.fromkeys(CONSUMER_GROUPS, 0))
    """The highest offset that each consumer group has tried to commit."""
    _acknowledged: dict[Queue, dict[int, SentMessage]] = field(factory=dict)
    _uncertain: dict[str, SentMessage] = field(factory=dict)
    first_offset: int = 0
    """The offset at which the queues start."""
    has_gaps: bool = False
    """Whether a loss has been reported. Only acknowledged offsets must then have a message."""
    _newest_offsets: dict[str, int] = field(factory=dict)
    """The highest acknowledged offset of each key. A key is always sent to the same queue."""

    def sending(self, message: SentMessage) -> None:
        self._uncertain[message.value] = message

    def acknowledged(self, queue: Queue, offset: int, message: SentMessage) -> None:
        del self._uncertain[message.value]
        self._acknowledged.setdefault(queue, {})[offset] = message
        if message.key:
            newest = self._newest_offsets.get(message.key, 0)
            self._newest_offsets[message.key] = max(offset, newest)

    def end(self, queue: Queue) -> int:
        """Return the offset after the last acknowledged message."""
        return max(self._acknowledged.get(queue, ()), default=-1) + 1

    def offsets_to_read(self, queue: Queue) -> Sequence[int]:
        """Return the offsets at which reads should start, some of which may be in gaps."""
        return [0, *(offset + 1 for offset in self._acknowledged.get(queue, ()))]

    def has_acknowledged(self, queue: Queue, offsets: range) -> bool:
        return any(offset in offsets for offset in self._acknowledged.get(queue, ()))

    def count_missing(self, queue: Queue, records: Sequence[Record]) -> int:
        """Count the acknowledged messages that are not among these records."""
        found = {record.queue_offset for record in records}
        return len(self._acknowledged.get(queue, {}).keys() - found)

    def check_read(
        self, name: str, queue: Queue, offsets: range, records: Sequence[Record]
    ) -> None:
        """Check a read from member `name` that returned `records` and moved past `offsets`.

        **Raises** Violation if the read returned a wrong message or skipped a kept one.
        """
        topic, queue_id = queue
        invariant = "W19" if topic == COMPACTED else "W18"
        where = f"queue {queue_id} of {topic} on {name}"
        found = {record.queue_offset: value_of(record.body) for record in records}
        if [record.queue_offset for record in records] != sorted(
            filter(offsets.__contains__, found)
        ):
            raise Violation(f"{invariant}: a read of {offsets} in {where} returned {list(found)}")
        acknowledged = self._acknowledged.get(queue, {})
        offsets = range(max(offsets.start, self.first_offset), offsets.stop)
        for offset in filter(offsets.__contains__, acknowledged) if self.has_gaps else offsets:
            message = acknowledged.get(offset)
            if offset not in found and self._is_kept(topic, offset, message):
                raise Violation(f"{invariant}: offset {offset} of {where} is lost: {message}")
            if offset in found and message is not None and found[offset] != message.value:
                raise Violation(
                    f"{invariant}: offset {offset} of {where} has {found[offset]} (expected "
                    f"{message.value})"
                )

    def check_keys(self, name: str, queue: Queue, records: Sequence[Record]) -> None:
        """Check a whole compacted queue, which shows which uncertain sends were stored."""
        acknowledged = self._acknowledged.get(queue, {})
        newest: dict[str, int] = {}
        for record in records:
            message = acknowledged.get(record.queue_offset)
            message = message or self._uncertain.get(value_of(record.body))
            if message is None:
                raise Violation(f"W19: {name} has {value_of(record.body)}, which was never sent")
            newest[message.key] = record.queue_offset
        for offset, message in acknowledged.items():
            if newest.get(message.key, -1) < offset:
                raise Violation(f"W19: the newest message of {message.key} is lost on {name}")

    def _is_kept(self, topic: str, offset: int, message: SentMessage | None) -> bool:
        if topic == UNTIL_CONSUMED:
            return offset >= min(self.consumed.values())
        if topic != COMPACTED:
            return True
        return (
            message is not None
            and self._newest_offsets[message.key] == offset
            and all(other.key != message.key for other in self._uncertain.values())
        )
