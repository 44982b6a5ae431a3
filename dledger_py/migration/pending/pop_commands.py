"""Builds the commands that put Apache's unacknowledged messages in flight.

A group's offset is lowered to its first unacknowledged message. The commands then pop exactly the
unacknowledged messages and skip the others, up to Apache's offset. Each message stays invisible
for the rest of its invisible time. It is then redelivered, because Apache's handles are not valid
here.

Invariant: Each command is accepted when it is applied. If the table of in-flight messages has no
more room, the pops stop early, and the group receives the rest of the queue again.
"""

from collections.abc import Mapping, Sequence
from itertools import groupby, pairwise
from typing import Final

from attrs import define, field

from dledger_py.broker.state.commands.pops import Pop, PopMessages
from dledger_py.broker.state.lease_requests import LeaseRequest, offsets_to_runs
from dledger_py.broker.state.pops import CHECKPOINTS_MAX, IN_FLIGHT_MAX, MESSAGES_MAX, GroupQueue
from dledger_py.migration.metadata import Metadata
from dledger_py.migration.pending.evidence import SurveyedLog
from dledger_py.migration.pending.pop_records import OrderedPop

POPS_PER_COMMAND_MAX: Final = 128
"""This keeps an entry below 256 KiB, even with the longest names and no consecutive offsets."""

TIMED_CHECKPOINTS_MAX: Final = CHECKPOINTS_MAX // 2
"""Messages with different due times need separate checkpoints. Beyond this number, messages are due
immediately instead, so that new pops find room in the table.
"""


@define(eq=False)
class PopCommands:
    """The offsets and pops that reproduce the state of Apache's pop consumers."""

    _metadata: Metadata
    _log: SurveyedLog
    _now_ms: int
    offsets: dict[GroupQueue, int]
    """The offsets that replace the saved ones."""
    message_count: int = field(default=0, init=False)
    notes: list[str] = field(factory=list, init=False)
    _pops: list[Pop] = field(factory=list, init=False)

    def __attrs_post_init__(self) -> None:
        self.offsets = {key: offset for key, offset in self.offsets.items() if self._exists(key)}

    def add_unordered(self, key: GroupQueue, due_times_ms: Mapping[int, int]) -> None:
        """Put a queue's unacknowledged messages in flight, given their due times by offset."""
        if not self._exists(key):
            return  # Apache also discards the checkpoints of deleted topics and groups.
        first_offset, next_offset = self._log.queue_range(*key[1:])
        offsets = sorted(offset for offset in due_times_ms if offset < next_offset)
        if expired_count := sum(offset < first_offset for offset in offsets):
            self.notes.append(
                f"{_describe(key)} has unacknowledged messages that Apache's retention has "
                f"already deleted ({expired_count} in total)."
            )
            del offsets[:expired_count]
        if not offsets:
            return
        self.message_count += len(offsets)
        end = self.offsets.get(key, self._metadata.offsets.get(key, offsets[0]))
        end = min(end, next_offset)
        self.offsets[key] = min(offsets[0], end)
        # The group's ordinary pops will reach the messages at or after its offset.
        offsets = [offset for offset in offsets if offset < end]
        room = min(IN_FLIGHT_MAX, (CHECKPOINTS_MAX - len(self._pops)) * MESSAGES_MAX)
        if len(offsets) > room:
            self.notes.append(
                f"{_describe(key)} has too many unacknowledged messages to put in flight, so it "
                f"also receives the acknowledged messages from offset {offsets[room]} to {end - 1}."
            )
            offsets, end = offsets[:room], offsets[room]
        checkpoints = [
            (invisible_ms, chunk)
            for invisible_ms, same_time in groupby(
                offsets, lambda offset: max(0, due_times_ms[offset] - self._now_ms)
            )
            for chunk in _chunks(list(same_time))
        ]
        if len(self._pops) + len(checkpoints) > TIMED_CHECKPOINTS_MAX:
            checkpoints = [(0, chunk) for chunk in _chunks(offsets)]
        for (invisible_ms, chunk), (_, following) in pairwise([*checkpoints, (0, [end])]):
            self._add_pop(key, chunk, following[0], invisible_ms=invisible_ms, ordered=False)

    def add_ordered(self, key: GroupQueue, pop: OrderedPop) -> None:
        """Skip the messages that were acknowledged after a queue's first unacknowledged one.

        Apache keeps the offset of an ordered consumer at its first unacknowledged message, so
        nothing else is needed.
        """
        popped = pop.offsets()
        offsets = [
            offset for index, offset in enumerate(popped) if not pop.acknowledged_bits >> index & 1
        ]
        if not offsets or not self._exists(key) or key in self.offsets:
            return
        first_offset, next_offset = self._log.queue_range(*key[1:])
        saved_offset = self._metadata.offsets.get(key)
        if offsets[0] < first_offset or popped[-1] >= next_offset:
            return
        if saved_offset is None:
            self.offsets[key] = saved_offset = offsets[0]
        if saved_offset > offsets[0]:
            return  # The offset was saved later than the pop.
        self.message_count += len(offsets)
        has_gaps = offsets != popped[-len(offsets) :]
        has_room = len(offsets) <= MESSAGES_MAX and len(self._pops) < CHECKPOINTS_MAX
        if saved_offset == offsets[0] and has_gaps and has_room:
            self._add_pop(key, offsets, popped[-1] + 1, invisible_ms=0, ordered=True)

    def commands(self) -> list[PopMessages]:
        """Return the commands, which must follow the messages and the offsets."""
        size = POPS_PER_COMMAND_MAX
        return [
            PopMessages(stamped_ms=self._now_ms, pops=tuple(self._pops[start : start + size]))
            for start in range(0, len(self._pops), size)
        ]

    def _exists(self, key: GroupQueue) -> bool:
        group, topic, queue_id = key
        config = self._metadata.topics.get(topic)
        return group in self._metadata.groups and config is not None and queue_id < config.queues

    def _add_pop(
        self, key: GroupQueue, offsets: Sequence[int], end: int, *, invisible_ms: int, ordered: bool
    ) -> None:
        group, topic, queue_id = key
        lease_request = LeaseRequest(
            topic=topic,
            queue_id=queue_id,
            first_offset=offsets[0],
            next_offset=end,
            runs=offsets_to_runs(offsets),
        )
        self._pops.append(
            Pop(
                group=group,
                invisible_ms=invisible_ms,
                ordered=ordered,
                attempt_id="",
                lease_requests=(lease_request,),
            )
        )


def _chunks(offsets: list[int]) -> list[list[int]]:
    return [offsets[start : start + MESSAGES_MAX] for start in range(0, len(offsets), MESSAGES_MAX)]


def _describe(key: GroupQueue) -> str:
    group, topic, queue_id = key
    return f"In queue {queue_id} of topic {topic!r}, consumer group {group!r}"
