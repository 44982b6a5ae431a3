"""Finds a waiting job by its id, and builds the commands that run or cancel it.

| The job waits in | To run it now | To cancel it |
|---|---|---|
| the table of pops | end its retry delay | acknowledge it |
| a delay queue | move it ahead of the queue's cursor, to its topic | move it to nowhere |

Invariant: These are the commands of consumers and of `delay.deliveries`, and each has no effect
unless the job is still where it was found. A job therefore never runs twice, or after it has been
cancelled.

See also: `remoting.commands.job_ids`, and docs/decisions/acting-on-jobs.md.
"""

from collections.abc import Iterator
from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.deliveries import MoveBuilder
from dledger_py.broker.message_states import leases
from dledger_py.broker.message_states.delayed import delivery_ms, destination
from dledger_py.broker.message_states.summaries import BLOCK_MESSAGES_MAX, Properties
from dledger_py.broker.pop.selected import index_of
from dledger_py.broker.state import names
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.delays import encode_move
from dledger_py.broker.state.commands.pops import (
    Ack,
    AcknowledgeMessages,
    FailMessages,
    HandleChange,
    ReleaseMessages,
)
from dledger_py.broker.state.failures import is_last_pop
from dledger_py.broker.state.handles import PopId
from dledger_py.broker.state.moves import Move
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.state.timer_wheel import COMMON_LANE, lane_of_topic, slots_after
from dledger_py.broker.store.queue_scans import read_properties, read_record
from dledger_py.broker.store.units import Units
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.job_ids import JobId, JobPlace, unique_id_digest
from dledger_py.remoting.commands.message_states import MessageState
from dledger_py.remoting.consumed_topics import consumed_topic
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record

QUEUE_RANGES_MAX: Final = 1_000
"""The limit on the separate ranges that have been moved ahead in one delay queue. Each of them
splits a move in two. A range is forgotten when its queue reaches it, at the latest after 12 hours.
"""

RANGES_MAX: Final = 10_000  # The same limit for all delay queues together.


@frozen
class PoppedJob:
    """A message in the table of pops that waits for its retry."""

    record: Record
    group_queue: GroupQueue
    job_id: JobId
    is_scheduled = False

    def commands(self, broker: BrokerContext, *, cancel: bool) -> list[bytes]:
        """Return the commands, of which the first decides, or none if the wait has ended."""
        found = _waiting_pop(broker, self.group_queue, self.job_id)
        if found is None:
            return []
        (pop_id, has_failed), now_ms, offset = found, broker.now_ms(), self.job_id.offset
        handle, change = (*self.group_queue, *pop_id), self._end_of_delay(pop_id, offset)
        group = broker.state.groups.get_or_default(handle[0])
        if cancel:
            acks = (Ack(*handle, ((offset, 1),)),)
            first = encode_command(AcknowledgeMessages(stamped_ms=now_ms, acks=acks, changes=()))
        elif has_failed and not is_last_pop(group, self.record):
            first = encode_command(FailMessages(stamped_ms=now_ms, changes=(change,)))
        else:  # After its last attempt, the message must run instead of becoming a dead letter.
            first = encode_command(ReleaseMessages(stamped_ms=now_ms, changes=(change,)))
        if successors := tuple(self._successors(broker)):
            return [first, encode_command(ReleaseMessages(stamped_ms=now_ms, changes=successors))]
        return [first]

    def _successors(self, broker: BrokerContext) -> Iterator[HandleChange]:
        """Release the returned messages after an ordered one, which would still block it."""
        queue = broker.state.pops.get(self.group_queue)
        if queue is not None and (first := queue.order.held.get(self.job_id.offset)) is not None:
            sequence = queue.order if first.key is None else queue.order.by_key[first.key]
            for offset, state in leases.sequence_states(sequence, broker.now_ms()):
                if state is MessageState.BLOCKED:
                    yield self._end_of_delay(PopId(offset, sequence.held[offset].pop_ms), offset)

    def _end_of_delay(self, pop_id: PopId, offset: int) -> HandleChange:
        return HandleChange(*self.group_queue, *pop_id, offset, invisible_ms=0)


@frozen
class DelayedJob:
    """A message in a delay queue."""

    record: Record

    @property
    def is_scheduled(self) -> bool:
        """Whether the message belongs to a topic, instead of being one group's retry."""
        return not names.is_retry_topic(self.record.property(props.REAL_TOPIC) or "")

    def commands(self, broker: BrokerContext, *, cancel: bool) -> list[bytes]:
        """Return the move, or nothing if the job has stopped waiting here.

        **Raises** Refused if too many ranges have been moved ahead, or if there is no queue in
        which the job could run.
        """
        record, state, now_ms = self.record, broker.state, broker.now_ms()
        queue = (record.topic, record.queue_id)
        offsets = (record.queue_offset, record.queue_offset + 1)
        target = destination(state, record.physical_offset, props.decode(record.properties))
        if target is None or not state.moves.waiting(*queue, offsets):
            return []
        if not cancel and not state.topics.by_name[target.topic].queues:
            raise Refused(f"topic {target.topic!r} has no queues in this broker group")
        has_room = (
            len(state.moves.ranges_ahead(*queue)) < QUEUE_RANGES_MAX
            and len(state.moves.moved_ahead()) < RANGES_MAX
        )
        widened = offsets[0] - 1, offsets[1]
        if not has_room and state.moves.waiting(*queue, widened) == [widened]:
            broker.limits.record("jobs_moved_ahead", f"topic {target.topic}")
            raise Refused(
                "too many single jobs have been run or cancelled ahead of their time; purge the "
                "queue instead, or try again when their time has passed"
            )
        copies = MoveBuilder(machine=state, now_ms=now_ms)
        if not cancel:
            copies.add(record, early=True)
        move = Move(
            stamped_ms=now_ms,
            topic=record.topic,
            queue_id=record.queue_id,
            first_offset=offsets[0],
            next_offset=offsets[1],
            soonest_ms=0,
            latest_ms=0,  # Other messages for the same time can still be recalled.
            recalls_seen=state.moves.recalls_count,
        )
        return [encode_move(move, copies.messages)]


@define(eq=False)
class JobSearch:
    """Finds the job that an id names, if it belongs to the consumer group or is scheduled."""

    broker: BrokerContext
    group: str
    job_id: JobId
    owner: str
    """Who is charged for the reads."""
    _yielder: Yielder = field(factory=Yielder, init=False)

    async def find(self) -> PoppedJob | DelayedJob | None:
        """Return the job, or None if it is not waiting.

        **Blocks** while it reads a slot of the wheel, if the job has moved since it was listed.

        **Raises** `ArchiveUnavailable` or `MessagesTrimmed` if a read fails.
        """
        job_id = self.job_id
        if job_id.place is JobPlace.POPPED:
            return await self._popped() or await self._moved_from(None)
        at_id = job_id.offset, job_id.offset + 1
        if job_id.place is JobPlace.LEVEL:
            return await self._delayed(names.SCHEDULE_TOPIC, job_id.queue_id, at_id)
        if job_id.offset >= self.broker.state.moves.cursor(names.TIMER_TOPIC, job_id.queue_id):
            return await self._delayed(names.TIMER_TOPIC, job_id.queue_id, at_id)
        return await self._moved_from(job_id.queue_id)

    async def _popped(self) -> PoppedJob | None:
        broker, job_id = self.broker, self.job_id
        for group_queue in broker.state.pops.queues_of_group(self.group):
            _group, topic, queue_id = group_queue
            if queue_id == job_id.queue_id and _waiting_pop(broker, group_queue, job_id):
                units = index_of(broker, topic).range(topic, queue_id, job_id.offset, 1)
                if job_id.offset in units.offsets:
                    record = await read_record(broker, units, self.owner)
                    if self._is_named(record.topic, props.decode(record.properties)):
                        return PoppedJob(record, group_queue, job_id)
        return None

    async def _moved_from(self, slot: int | None) -> DelayedJob | None:
        """Search the slots to which the job can have moved."""
        job_id, state = self.job_id, self.broker.state
        if not job_id.digest or job_id.due_ms <= self.broker.now_ms():
            return None
        retry_topics = (
            names.pop_retry_topic_name(self.group, job_id.topic),
            names.retry_topic_name(self.group),
        )
        for lane in dict.fromkeys(
            (*map(lane_of_topic, (job_id.topic, *retry_topics)), COMMON_LANE)
        ):
            for queue_id in slots_after(slot, job_id.due_ms, lane):
                stored = 0, state.queues.next_offset(names.TIMER_TOPIC, queue_id)
                if job := await self._delayed(names.TIMER_TOPIC, queue_id, stored):
                    return job
        return None

    async def _delayed(
        self, topic: str, queue_id: int, within: tuple[int, int]
    ) -> DelayedJob | None:
        """Search the waiting messages in a range of a delay queue."""
        broker = self.broker
        first, stored_end = broker.queues.bounds(topic, queue_id)
        within = max(within[0], first), min(within[1], stored_end)
        for offset, end in broker.state.moves.waiting(topic, queue_id, within):
            while offset < end:
                units = broker.queues.range(topic, queue_id, offset, BLOCK_MESSAGES_MAX).before(end)
                messages = await read_properties(broker, units, self.owner) if units else []
                for number, message in enumerate(messages):
                    if self._is_delayed_job(units, number, message):
                        return DelayedJob(await read_record(broker, units, self.owner, number))
                following = units.offsets[len(messages) - 1] + 1 if messages else units.next_offset
                offset = max(offset + 1, following)
                await self._yielder.step(1 + len(messages))
        return None

    def _is_delayed_job(self, units: Units, number: int, message: Properties) -> bool:
        topic = message.get(props.REAL_TOPIC, "")
        return (
            delivery_ms(message, units, number) == self.job_id.due_ms
            and (not names.is_retry_topic(topic) or names.group_of_retry_topic(topic) == self.group)
            and self._is_named(topic, message)
            and destination(self.broker.state, units.location(number)[0], message) is not None
        )

    def _is_named(self, topic: str, message: Properties) -> bool:
        """Check a message that is in this topic, or on its way there, against the id."""
        origin = (consumed_topic(message) or None) if names.is_retry_topic(topic) else None
        return unique_id_digest(message.get(props.UNIQ_KEY)) == self.job_id.digest and (
            self.job_id.topic in (names.popped_topic(self.group, topic), origin)
        )


def _waiting_pop(
    broker: BrokerContext, group_queue: GroupQueue, job_id: JobId
) -> tuple[PopId, bool] | None:
    """Return the handle of a popped message that waits as the id says, and whether it failed."""
    queue, offset = broker.state.pops.get(group_queue), job_id.offset
    held = queue and leases.held_state(queue, offset, 0, broker.now_ms())
    if not queue or not held or held.state is not MessageState.RETRYING:
        return None
    if (message := queue.order.held.get(offset)) is not None:
        is_same_wait = job_id.due_ms in (message.until_ms, held.next_delivery_ms)
        return (PopId(offset, message.pop_ms), message.failed) if is_same_wait else None
    pop_id = next(key for key, checkpoint in queue.checkpoints.items() if checkpoint.bit(offset))
    return (pop_id, pop_id in queue.failed) if held.next_delivery_ms == job_id.due_ms else None
