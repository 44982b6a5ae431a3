"""Finds the retries of the messages that a reset repeats, and cancels those that would run twice.

A reset ends the wait of a message that has failed once, because that message is still in the table
of pops. After further failures, a copy waits in its place. The leader cancels such a copy after the
reset, with the commands of `waiting_jobs`. The retries of pull consumers are never cancelled,
because those consumers may ignore a reset.

Invariants: A retry is cancelled only if it was stored before the reset, and if its original has
been read at an offset that the reset repeats. Nothing here is essential: if the leader changes, a
job runs twice, but none is lost.

See also: docs/decisions/previews-of-resets.md.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from itertools import chain
from math import inf
from typing import Final

import structlog
import trio
from attrs import define, evolve, field, frozen

from dledger_py.actors import ChoreTask
from dledger_py.broker.delay.delayed_records import unpack_record
from dledger_py.broker.errors import MessagesTrimmed
from dledger_py.broker.jobs.listing import RECORD_STEPS
from dledger_py.broker.jobs.waiting_jobs import DelayedJob, PoppedJob
from dledger_py.broker.message_states import leases
from dledger_py.broker.message_states.counter import MessageCounter
from dledger_py.broker.message_states.queue_work import QueueWork
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.offsets import ResetOffsets
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.broker.store.message_lookup import record_at
from dledger_py.broker.store.queue_scans import read_record
from dledger_py.ledger.errors import LedgerError
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.job_ids import JobId, JobPlace
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import (
    MalformedRecord,
    Record,
    decode_record,
    parse_offset_message_id,
)

log = structlog.get_logger()

RETRIES_MAX: Final = 1_000
"""How many retries are examined for one reset. Each cancellation needs a log entry, and may need
one of the `waiting_jobs.QUEUE_RANGES_MAX` ranges.
"""

SUMMARISING_S: Final = 5.0  # No client waits for the search after a reset.

RESETS_MAX: Final = 100
"""How many resets may wait for their retries to be cancelled. The oldest then keeps its retries."""

_Place = tuple[str, int, int, int | None]
"""(topic, queue id, offset, end of the wait). The last is None if the retry is due or running."""


@frozen
class Replay:
    """A consumer group's new offsets in some queues of a topic."""

    group: str
    topic: str
    offsets: Mapping[int, int]


@define(eq=False)
class ReplayedRetries:
    """Finds a consumer group's retries whose originals a replay delivers again."""

    counter: MessageCounter
    replay: Replay
    cancellable: list[PoppedJob | DelayedJob] = field(factory=list, init=False)
    """The retries of pop consumers that are still waiting. Their records have no bodies."""
    others: int = field(default=0, init=False)
    is_complete: bool = field(default=True, init=False)
    _yielder: Yielder = field(factory=Yielder, init=False)

    async def find(self, deadline: float, *, stored_before: float = inf) -> None:
        """Examine the retries that precede a log position. No read starts after `deadline`."""
        broker, replay = self.counter.broker, self.replay
        pop_topic = names.pop_retry_topic_name(replay.group, replay.topic)
        pull_topic = names.retry_topic_name(replay.group)
        places = chain(
            self._popped(pop_topic),
            await self._delayed(pop_topic, deadline),
            await self._delayed(pull_topic, deadline),
            self._due(pop_topic),
            self._due(pull_topic),
        )
        for number, (topic, queue_id, offset, due_ms) in enumerate(places):
            if number == RETRIES_MAX or trio.current_time() > deadline:
                self.is_complete = False
                return
            await self._yielder.step(RECORD_STEPS)
            try:
                unit = broker.queues.range(topic, queue_id, offset, 1)
                if offset in unit.offsets and unit.location()[0] < stored_before:
                    record = await read_record(broker, unit, f"group {replay.group}")
                    if await self._is_replayed(record):
                        self._add(evolve(record, body=b""), pop_topic, due_ms)
            except MessagesTrimmed, Refused:
                self.is_complete = False

    def _add(self, record: Record, pop_topic: str, due_ms: int | None) -> None:
        if record.topic in DELAY_TOPICS and record.property(props.REAL_TOPIC) == pop_topic:
            self.cancellable.append(DelayedJob(record))
        elif record.topic == pop_topic and due_ms is not None:
            job_id = JobId(
                broker=self.counter.broker.config.broker_name,
                place=JobPlace.POPPED,
                queue_id=record.queue_id,
                offset=record.queue_offset,
                due_ms=due_ms,
            )
            group_queue = self.replay.group, pop_topic, record.queue_id
            self.cancellable.append(PoppedJob(record, group_queue, job_id))
        else:
            self.others += 1

    def _popped(self, topic: str) -> Iterator[_Place]:
        broker = self.counter.broker
        for queue_id in sorted(broker.state.queues.queue_ids(topic)):
            waiting = self._waiting(topic, queue_id).items()
            yield from ((topic, queue_id, offset, due_ms) for offset, due_ms in waiting)

    def _due(self, topic: str) -> Iterator[_Place]:
        broker = self.counter.broker
        for queue_id in sorted(broker.state.queues.queue_ids(topic)):
            work = QueueWork.of(broker, (self.replay.group, topic, queue_id))
            waiting = self._waiting(topic, queue_id)
            for offsets in broker.state.queues.gaps(topic, queue_id).remove_from(work.unfinished):
                due = (offset for offset in range(*offsets) if offset not in waiting)
                yield from ((topic, queue_id, offset, None) for offset in due)

    def _waiting(self, topic: str, queue_id: int) -> dict[int, int]:
        """Return the end of the wait of each popped retry, by offset."""
        broker = self.counter.broker
        queue = broker.state.pops.get((self.replay.group, topic, queue_id))
        retries = leases.retries(queue, broker.now_ms()) if queue else ()
        return {offset: due_ms for due_ms, offset in retries}

    async def _delayed(self, topic: str, deadline: float) -> Iterator[_Place]:
        if topic not in self.counter.broker.state.topics:
            return iter(())
        timetables, is_complete = await self.counter.delayed.timetables([topic], deadline)
        self.is_complete &= is_complete
        return (
            (*timetable[number][1:], timetable[number][0])
            for target, timetable in timetables
            if target.origin == self.replay.topic
            for number in range(len(timetable))
        )

    async def _is_replayed(self, retry: Record) -> bool:
        """Read the original, because a forwarded message inherits the id of another one."""
        broker, replay = self.counter.broker, self.replay
        if retry.topic in DELAY_TOPICS:
            retry = unpack_record(retry, props.decode(retry.properties))
        try:
            position = parse_offset_message_id(retry.property(props.ORIGIN_MESSAGE_ID) or "")[2]
        except MalformedRecord:
            return False
        owner = f"group {replay.group}"
        found = await record_at(
            broker.log_reader, broker.queues, broker.cold_reads, position, owner
        )
        if found is None or (original := decode_record(found)).topic != replay.topic:
            return False
        first = broker.state.first_readable_offset(original.topic, original.queue_id)
        return (
            original.queue_offset >= max(first, replay.offsets.get(original.queue_id, inf))
            and original.property(props.UNIQ_KEY) == retry.property(props.UNIQ_KEY)
            and original.body == retry.body
        )


@define(eq=False)
class RetryCanceller(ChoreTask):
    """Cancels the retries that the resets of this leader have replaced."""

    counter: MessageCounter
    _resets: deque[tuple[ResetOffsets, int]] = field(
        factory=lambda: deque(maxlen=RESETS_MAX), init=False
    )
    _added: trio.Event = field(factory=trio.Event, init=False)

    def add(self, reset: ResetOffsets, position: int) -> None:
        """Accept an applied reset, which was proposed when the log ended at `position`."""
        if names.pop_retry_topic_name(reset.group, reset.topic) in self.counter.broker.state.topics:
            self._resets.append((reset, position))
            self._added.set()

    async def work(self) -> None:
        while True:
            await self._added.wait()
            self._added = trio.Event()
            while self._resets:
                await self._cancel(*self._resets.popleft())

    async def _cancel(self, reset: ResetOffsets, position: int) -> None:
        broker = self.counter.broker
        retries = ReplayedRetries(
            self.counter, Replay(reset.group, reset.topic, dict(reset.queues))
        )
        await retries.find(trio.current_time() + SUMMARISING_S, stored_before=position)
        try:
            for job in retries.cancellable:
                for command in job.commands(broker, cancel=True):
                    await broker.proposer.apply(command)
        except (Refused, LedgerError) as error:
            log.warning(
                "reset.retries_kept", group=reset.group, topic=reset.topic, error=str(error)
            )
