"""Handles the requests that list a consumer group's jobs, and that return one of them.

Invariants:
- `message_states` decides the state of each record, so a list agrees with the counts.
- The work for one request is bounded, and every page advances the cursor.
- The order depends only on the jobs, so a cursor is valid on every member and for any length of
  time.

See also: `waiting_jobs` finds the record of an id.
"""

import heapq
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
import trio
from attrs import define, field

from dledger_py.access.permissions import LOOK_UP, on_topic
from dledger_py.broker.clients.current_readers import current_topics
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.delayed_records import unpack_record
from dledger_py.broker.errors import ArchiveUnavailable, InvalidParameter, MessagesTrimmed
from dledger_py.broker.jobs.waiting_jobs import JobSearch, PoppedJob
from dledger_py.broker.message_access import MessageAccess, require_original_topics
from dledger_py.broker.message_states import leases
from dledger_py.broker.message_states.counter import MessageCounter
from dledger_py.broker.message_states.delayed import Timetable, destination, state_for_group
from dledger_py.broker.message_states.records import last_error, record_state
from dledger_py.broker.message_states.summaries import Stretch
from dledger_py.broker.pop.selected import index_of
from dledger_py.broker.record_copies import encode_for_client
from dledger_py.broker.request_checks import destination_of
from dledger_py.broker.state import names
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.broker.store.queue_scans import read_record
from dledger_py.broker.store.units import Units
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.job_ids import JobId, JobPlace, unique_id_digest
from dledger_py.remoting.commands.job_lists import (
    LISTED_STATES,
    PAGE_JOBS_MAX,
    PREVIEW_BYTES_MAX,
    GetJob,
    JobReply,
    JobRow,
    JobRows,
    ListJobs,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite import split_lite_queue_name
from dledger_py.remoting.commands.message_states import MessageState
from dledger_py.remoting.consumed_topics import consumed_topic
from dledger_py.remoting.router import RequestContext, Response, handles
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.compression import CompressionError, decompress_start
from dledger_py.remoting.wire.message import COMPRESSED, Record

SUMMARISING_S: Final = 0.5
"""How long a request may read the messages that no count has summarised yet."""

READING_S: Final = 1.0
"""How long a page may read records. With `SUMMARISING_S`, this is below a follower's timeout."""

RECORDS_MAX: Final = 5_000
"""The maximum number of records that one request examines."""

RECORD_STEPS: Final = 32
"""How many steps of a `Yielder` take as long as reading and describing one record."""

TEXT_CHARACTERS_MAX: Final = 2 << 20
"""The limit on the text in a page's rows. Even if all of it needs escaping, it fits in a frame."""

_PLACES: Final = {names.TIMER_TOPIC: JobPlace.TIMER, names.SCHEDULE_TOPIC: JobPlace.LEVEL}


class Place(NamedTuple):
    """Where a job is stored. Jobs are listed in the order of their places."""

    due_ms: int
    """This is 0 for a dead letter."""
    topic: str
    queue_id: int
    signed_offset: int
    """The offset. That of a dead letter is negated, so that the newest comes first."""

    @property
    def offset(self) -> int:
        return abs(self.signed_offset)


START = Place(0, "", 0, 0)

_SortedPlaces = Timetable | Sequence[tuple[int, str, int, int]]


class _Job(NamedTuple):
    row: JobRow
    record: Record


@define(eq=False)
class JobListHandler:
    """Lists jobs from this member's state (codes 59170 and 59171)."""

    broker: BrokerContext
    counter: MessageCounter

    @handles(ListJobs)
    async def list_jobs(self, request: ListJobs, context: RequestContext) -> Response[None]:
        """Return a page of the jobs that the user may read."""
        broker, group = self.broker, request.consumer_group
        state, start = _listed_state(request.state), _parse_cursor(request.cursor)
        if not 1 <= request.limit <= PAGE_JOBS_MAX:
            raise InvalidParameter(f"limit must be from 1 to {PAGE_JOBS_MAX}, not {request.limit}")
        if state is MessageState.DEAD:
            broker.guard.require(context, on_topic(names.dead_letter_topic_name(group), LOOK_UP))
        selection = _Selection(request.topic)
        if (requester := broker.guard.restricted_requester(context)) is not None:
            selection.access = MessageAccess(broker, context, requester, LOOK_UP)
        deadline = trio.current_time() + SUMMARISING_S
        finder = JobFinder(self.counter, group, selection.has_topic, deadline)
        places, reader = await finder.places(state, start), _JobReader(broker, group, context)
        rows: list[JobRow] = []
        deadline, characters, cursor = trio.current_time() + READING_S, 0, None
        for number, place in enumerate(places):
            is_full = len(rows) == request.limit or characters >= TEXT_CHARACTERS_MAX
            if is_full or number == RECORDS_MAX or (number and trio.current_time() > deadline):
                cursor = _format_cursor(place)
                break
            job = await reader.read(place)
            if job is not None and job.row.state is state and selection.has(job):
                rows.append(row := job.row)
                characters += len(job.record.properties) + len(row.last_error) + len(row.preview)
        page = JobRows(
            rows=tuple(rows),
            cursor=cursor,
            is_complete=finder.is_complete and reader.error is None,
            is_restricted=selection.is_restricted,
        )
        return Response(body=encode_body(page))

    @handles(GetJob)
    async def get_job(self, request: GetJob, context: RequestContext) -> Response[JobReply]:
        """Return a job and its record, even if it has moved since it was listed."""
        broker, group = self.broker, request.consumer_group
        try:
            job_id = JobId.parse(request.job_id)
        except ValueError as error:
            raise InvalidParameter(str(error)) from None
        reader = _JobReader(broker, group, context)
        if job_id.place is JobPlace.DEAD:
            topic = names.dead_letter_topic_name(group)
            broker.guard.require(context, on_topic(topic, LOOK_UP))
            job = await reader.read(Place(0, topic, job_id.queue_id, -job_id.offset))
        else:
            broker.guard.require(context, on_topic(job_id.topic, LOOK_UP))
            job = await self._find_waiting(job_id, reader)
        if job is None:
            if reader.error is not None:
                raise reader.error
            return Response(JobReply())
        broker.guard.require(context, on_topic(destination_of(job.record), LOOK_UP))
        require_original_topics(broker, context, job.record, LOOK_UP)
        return Response(JobReply(row=encode_body(job.row).decode()), encode_for_client(job.record))

    async def _find_waiting(self, job_id: JobId, reader: _JobReader) -> _Job | None:
        owner = self.broker.owner_of(reader.context)
        found = await JobSearch(self.broker, reader.group, job_id, owner).find()
        if found is None:
            return None
        if isinstance(found, PoppedJob):  # For a lite topic, this is not the record's own queue.
            return await reader.read(Place(job_id.due_ms, *found.group_queue[1:], job_id.offset))
        record = found.record
        return await reader.read(
            Place(job_id.due_ms, record.topic, record.queue_id, record.queue_offset)
        )


@define(eq=False)
class _Selection:
    """Selects the jobs of the requested topic that the user may read."""

    topic: str | None
    access: MessageAccess | None = None
    is_restricted: bool = field(default=False, init=False)

    def has_topic(self, topic: str) -> bool:
        if self.topic and topic != self.topic:
            return False
        return self._record(self.access is None or self.access.allows_topic(topic))

    def has(self, job: _Job) -> bool:
        access, record = self.access, job.record
        return self.has_topic(job.row.topic) and self._record(
            access is None
            or (access.allows_topic(destination_of(record)) and access.missing(record) is None)
        )

    def _record(self, is_allowed: bool) -> bool:
        self.is_restricted |= not is_allowed
        return is_allowed


@define(eq=False)
class _JobReader:
    """Reads and describes a consumer group's jobs."""

    broker: BrokerContext
    group: str
    context: RequestContext
    error: ArchiveUnavailable | None = field(default=None, init=False)
    """Why a record could not be read."""
    _topics: set[str] = field(init=False)
    _yielder: Yielder = field(factory=Yielder, init=False)

    def __attrs_post_init__(self) -> None:
        self._topics = set(current_topics(self.broker, self.group))

    async def read(self, place: Place) -> _Job | None:
        """Return the job at a place, or None if there is none."""
        broker = self.broker
        await self._yielder.step(RECORD_STEPS)
        try:
            unit = index_of(broker, place.topic).range(place.topic, place.queue_id, place.offset, 1)
            if place.offset not in unit.offsets:
                return None
            record = await read_record(broker, unit, broker.owner_of(self.context))
        except MessagesTrimmed:
            return None
        except ArchiveUnavailable as error:
            self.error = error
            return None
        return await self._describe(place, record, unit)

    async def _describe(self, place: Place, record: Record, unit: Units) -> _Job | None:
        broker, group = self.broker, self.group
        found = record_state(broker, group, record, unit)
        properties = props.decode(record.properties)
        if found.state not in LISTED_STATES or not (topic := self._topic(record, properties)):
            return None
        if record.topic in DELAY_TOPICS:
            record = unpack_record(record, properties)
        name, queue_id, offset = broker.config.broker_name, place.queue_id, place.offset
        if found.state is MessageState.DEAD:
            job_id = JobId.of_dead_letter(name, queue_id=queue_id, offset=offset)
            time_ms, error = record.store_timestamp_ms, record.property(props.DEAD_LETTER_REASON)
        else:
            time_ms, error = found.next_delivery_ms or 0, await last_error(broker, group, record)
            job_id = JobId(
                broker=name,
                place=_PLACES.get(record.topic, JobPlace.POPPED),
                queue_id=queue_id,
                offset=offset,
                topic=topic,
                due_ms=time_ms,
                digest=unique_id_digest(properties.get(props.UNIQ_KEY)),
            )
        row = JobRow(
            id=str(job_id),
            cursor=_format_cursor(place),
            state=found.state,
            topic=topic,
            message_id=record.property(props.UNIQ_KEY) or record.offset_message_id,
            keys=tuple((record.property(props.KEYS) or "").split()),
            tag=record.property(props.TAGS),
            failed_attempts=found.failed_attempts,
            time_ms=time_ms,
            last_error=error or "",
            preview=_preview(record),
            is_exhausted=found.is_exhausted,
        )
        return _Job(row, record)

    def _topic(self, record: Record, properties: dict[str, str]) -> str | None:
        """Return the topic for which a record counts, or None if it is not for this group."""
        state = self.broker.state
        if record.topic in DELAY_TOPICS:
            target = destination(state, record.physical_offset, properties)
            if target is None or target.topic not in self._topics:
                return None
            return state_for_group(self.group, target.topic, target.origin)[1]
        if record.topic == names.dead_letter_topic_name(self.group):
            origin = consumed_topic(properties)
            return origin if origin in state.topics else record.topic
        return names.popped_topic(self.group, record.topic)


def _preview(record: Record) -> str:
    """Return the start of a body as text, which is empty if it cannot be decompressed."""
    start = record.body[: PREVIEW_BYTES_MAX + 1]
    if record.sys_flag & COMPRESSED:
        start = b""
        with suppress(CompressionError):
            start = decompress_start(record.body, record.sys_flag, PREVIEW_BYTES_MAX + 1)
    text = start[:PREVIEW_BYTES_MAX].decode(errors="replace")
    return text.removesuffix("\ufffd") + "…" if len(start) > PREVIEW_BYTES_MAX else text


def _listed_state(key: str) -> MessageState:
    for state in LISTED_STATES:
        if state.key == key:
            return state
    raise InvalidParameter(f"the state must be retrying, scheduled or dead, not {key!r:.40}")


def _format_cursor(place: Place) -> str:
    return msgspec.json.encode(place).decode()


def _parse_cursor(cursor: str | None) -> Place:
    try:
        return msgspec.json.decode(cursor, type=Place) if cursor else START
    except msgspec.DecodeError, UnicodeError:
        raise InvalidParameter(f"invalid cursor {cursor!r:.80}; start at the first page") from None


@define(eq=False)
class JobFinder:
    """Finds where the jobs of one consumer group are stored, in list order, for one request.

    The places come from the tables and the summaries that `message_states` counts, and some of them
    may be outdated. The caller checks each record.
    """

    counter: MessageCounter
    group: str
    is_wanted: Callable[[str], bool]
    """Selects the original topics."""
    deadline: float
    """No message is summarised after this time."""
    is_complete: bool = field(default=True, init=False)
    _yielder: Yielder = field(factory=Yielder, init=False)

    async def places(self, state: MessageState, start: Place) -> Iterator[Place]:
        """Return the places of the jobs in one state, from `start` on."""
        if state is MessageState.DEAD:
            return await self._dead_letters(start)
        topics = set(current_topics(self.counter.broker, self.group))
        sources = await self._delayed(topics, state)
        if state is MessageState.RETRYING:
            sources += await self._popped(topics)
        heap: list[tuple[tuple[int, str, int, int], int, int]] = []
        for index, source in enumerate(sources):
            if (number := bisect_left(source, start)) < len(source):
                heapq.heappush(heap, (source[number], index, number))
            await self._yielder.step()
        return _merged(sources, heap)

    async def _delayed(self, topics: set[str], state: MessageState) -> list[_SortedPlaces]:
        def may_match(topic: str) -> bool:
            found, original = state_for_group(self.group, topic, "")
            is_shared = topic == names.retry_topic_name(self.group)
            return found is state and (is_shared or self.is_wanted(original))

        timetables, is_complete = await self.counter.delayed.timetables(
            set(filter(may_match, topics)), self.deadline
        )
        self.is_complete &= is_complete
        wanted = {
            target
            for target in {target for target, _timetable in timetables}
            if self.is_wanted(state_for_group(self.group, target.topic, target.origin)[1])
        }
        return [timetable for target, timetable in timetables if target in wanted]

    async def _popped(self, topics: set[str]) -> list[_SortedPlaces]:
        broker, sources = self.counter.broker, list[_SortedPlaces]()
        for group_queue in broker.state.pops.queues_of_group(self.group):
            _group, stored_topic, queue_id = group_queue
            topic = (split_lite_queue_name(stored_topic) or (stored_topic,))[0]
            if topic in topics and (queue := broker.state.pops.get(group_queue)) is not None:
                retries = sorted(leases.retries(queue, broker.now_ms()))
                if retries and self.is_wanted(names.popped_topic(self.group, topic)):
                    sources.append([(ms, stored_topic, queue_id, offset) for ms, offset in retries])
                await self._yielder.step(1 + queue.in_flight)
        return sources

    async def _dead_letters(self, start: Place) -> Iterator[Place]:
        broker, topic = self.counter.broker, names.dead_letter_topic_name(self.group)
        stretches: list[Stretch] = []
        for queue_id in sorted(broker.state.queues.queue_ids(topic)):
            if queue_id >= start.queue_id:
                stretches += reversed(await self._dead_stretches(topic, queue_id))

        def backwards() -> Iterator[Place]:
            for _topic, queue_id, first, end, _holes in stretches:
                gaps = broker.state.queues.gaps(topic, queue_id)
                if (topic, queue_id) == (start.topic, start.queue_id):
                    end = min(end, start.offset + 1)
                for rank in reversed(range(gaps.rank(first), gaps.rank(end))):
                    yield Place(0, topic, queue_id, -gaps.at_rank(rank))

        return backwards()

    async def _dead_stretches(self, topic: str, queue_id: int) -> list[Stretch]:
        """Divide a dead-letter queue, and omit the blocks that are known to have no wanted job."""
        broker = self.counter.broker
        handled = broker.state.dead_letter_marks.get(topic, queue_id).handled
        whole = Stretch(topic, queue_id, *broker.queues.bounds(topic, queue_id), handled)
        summaries, name = self.counter.copied.summaries, (topic, queue_id, MessageState.DEAD)
        _summaries, read_end = await summaries.of(name, whole, self.deadline)
        stretches = []
        for first, end, origins in summaries.blocks(name, read_end):
            if any(self.is_wanted(origin or topic) for origin in origins.counts):
                stretches.append(Stretch(topic, queue_id, first, end))
            await self._yielder.step()
        unread = whole._replace(first=read_end).parts()
        return [*stretches, *(Stretch(topic, queue_id, *offsets) for offsets in unread)]


def _merged(
    sources: Sequence[_SortedPlaces], heap: list[tuple[tuple[int, str, int, int], int, int]]
) -> Iterator[Place]:
    """Merge the sources. The heap has the next place of each, its index, and the place's index."""
    while heap:
        place, index, number = heapq.heappop(heap)
        yield Place(*place)
        if number + 1 < len(sources[index]):
            heapq.heappush(heap, (sources[index][number + 1], index, number + 1))
