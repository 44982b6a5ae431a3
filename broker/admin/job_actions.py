"""Handles the requests that run or cancel a waiting job, and that mark dead letters.

See also: `resets` purges a whole queue.
"""

from contextlib import suppress
from typing import Any, Final

import trio
from attrs import define

from dledger_py.access.permissions import LOOK_UP, PUB, UPDATE, on_topic
from dledger_py.broker.admin.whole_group import relay_to_leader
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.delayed_records import unpack_record
from dledger_py.broker.errors import (
    InvalidParameter,
    MessagesTrimmed,
    NothingFound,
    TooBusy,
)
from dledger_py.broker.jobs.waiting_jobs import DelayedJob, JobSearch, PoppedJob
from dledger_py.broker.message_access import MessageAccess, require_original_topics
from dledger_py.broker.retention.sizes import stored_messages
from dledger_py.broker.state import names
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.jobs import MarkDeadLetters
from dledger_py.broker.state.feature_level import EXPIRED_MARKS
from dledger_py.broker.state.replies import Completed, Declined, Done, Reason, Reply
from dledger_py.broker.store.queue_scans import read_record
from dledger_py.remoting.commands.job_actions import (
    FURTHER_RANGES_MAX,
    RESENT_OFFSETS_MAX,
    DiscardDeadLetters,
    Discarded,
    EndedWait,
    EndWait,
    FurtherRanges,
    GetDeadLetterMarks,
    MarkResent,
    ResentOffsets,
)
from dledger_py.remoting.commands.job_ids import JobId, JobPlace
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.offset_ranges import Ranges, joined, outside
from dledger_py.remoting.router import Refused, RequestContext, Response, handles
from dledger_py.remoting.wire import properties as props

SEARCH_S: Final = 3.0
"""How long to search for a job that has moved. Admin tools wait five seconds for a response."""

RELAY_S: Final = SEARCH_S + 1

ATTEMPTS_MAX: Final = 4
"""How often to find a job again that moves while its command is in flight."""


@define(eq=False)
class JobActionHandler:
    """Acts on single jobs (codes 59180 and 59182 to 59184)."""

    broker: BrokerContext

    @handles(EndWait)
    async def end_wait(self, request: EndWait, context: RequestContext) -> Response[Any]:
        """Deliver a waiting job immediately, or cancel it.

        **Raises** NothingFound if the job is not waiting.
        """
        broker = self.broker
        if not broker.leadership.leads:
            return await relay_to_leader(broker, context, RELAY_S)
        owner, deadline = broker.owner_of(context), trio.current_time() + SEARCH_S
        search = JobSearch(broker, request.consumer_group, self._job_id(request), owner)
        for _ in range(ATTEMPTS_MAX):
            with suppress(MessagesTrimmed):  # The next search reads from the archive.
                job = await _find(search, deadline)
                require_original_topics(broker, context, job.record, UPDATE)
                if job.is_scheduled:  # This is the permission for recalling it.
                    broker.guard.require(context, on_topic(request.topic, PUB))
                commands = job.commands(broker, cancel=request.cancel)
                if commands and (request.check_only or await self._apply(commands)):
                    record = unpack_record(job.record, props.decode(job.record.properties))
                    message_id = record.property(props.UNIQ_KEY) or ""
                    return Response(EndedWait(message_id=message_id, is_scheduled=job.is_scheduled))
        raise TooBusy

    @handles(DiscardDeadLetters)
    async def discard(self, request: DiscardDeadLetters, context: RequestContext) -> Response[Any]:
        """Mark ranges of dead letters as discarded, and count those that were not yet."""
        broker, queue = self.broker, (request.topic, request.queue_id)
        if not broker.leadership.leads:
            return await relay_to_leader(broker, context, RELAY_S)
        if request.topic == names.CHECKS_EXHAUSTED_TOPIC:
            broker.require_level(EXPIRED_MARKS, "discarding expired transactions")
        elif not names.is_dead_letter_topic(request.topic):
            raise InvalidParameter(f"topic {request.topic!r:.130} is not a dead-letter topic")
        (first, end), further = broker.queues.bounds(*queue), _further_ranges(context.frame.body)
        own = request.first_offset, end if request.end_offset is None else request.end_offset
        requested = (own, *further)
        ranges = joined((max(first, low), min(end, high)) for low, high in requested)
        marks = broker.state.dead_letter_marks.get(*queue)
        dead, kept = (
            sum(
                stored_messages(broker, *queue, part)
                for offsets in ranges
                for part in outside(marked, offsets)
            )
            for marked in (marks.handled, marks.discarded)
        )
        if kept and not request.check_only and not await self._mark(queue, ranges, discard=True):
            dead = kept = 0
        end = max(first, min(end, max(high for _low, high in requested)))
        return Response(
            Discarded(dead=dead, resent=kept - dead, end_offset=end, further_ranges=len(further))
        )

    @handles(MarkResent)
    async def mark_resent(self, request: MarkResent, context: RequestContext) -> Response[Any]:
        """Mark dead letters as resent. The user must be allowed to read each of them."""
        broker, queue = self.broker, (request.topic, request.queue_id)
        if not broker.leadership.leads:
            return await relay_to_leader(broker, context, RELAY_S)
        offsets = decode_body(ResentOffsets, context.frame.body).offsets
        if request.topic != names.dead_letter_topic_name(request.consumer_group):
            raise InvalidParameter(f"topic {request.topic!r:.130} is not the group's dead letters")
        if len(offsets) > RESENT_OFFSETS_MAX:
            raise InvalidParameter(
                f"too many offsets: {len(offsets)} (the limit is {RESENT_OFFSETS_MAX})"
            )
        first, end = broker.queues.bounds(*queue)
        stored = [offset for offset in offsets if first <= offset < end]
        for offset in stored if MessageAccess.of(broker, context, request.topic, LOOK_UP) else ():
            if offset in (unit := broker.queues.range(*queue, offset, 1)).offsets:
                record = await read_record(broker, unit, broker.owner_of(context))
                require_original_topics(broker, context, record, LOOK_UP)
        await self._mark(queue, joined((offset, offset + 1) for offset in stored), discard=False)
        return Response()

    @handles(GetDeadLetterMarks)
    def marks(self, request: GetDeadLetterMarks, context: RequestContext) -> Response[None]:
        """Return the marks of a dead-letter queue."""
        marks = self.broker.state.dead_letter_marks.get(request.topic, request.queue_id)
        return Response(body=encode_body(marks))

    def _job_id(self, request: EndWait) -> JobId:
        try:
            job_id = JobId.parse(request.job_id)
        except ValueError as error:
            raise InvalidParameter(str(error)) from None
        expected = self.broker.config.broker_name, request.topic
        if job_id.place is JobPlace.DEAD or (job_id.broker, job_id.topic) != expected:
            raise InvalidParameter(
                f"{job_id} is not the id of a waiting job in topic {request.topic!r:.130} on "
                f"{expected[0]}"
            )
        return job_id

    async def _apply(self, commands: list[bytes]) -> bool:
        """Propose the commands for a job, and return whether it was still where it was found."""
        if not _took_effect(await self.broker.proposer.apply(commands[0])):
            return False
        for command in commands[1:]:
            await self.broker.proposer.apply(command)
        return True

    async def _mark(self, queue: tuple[str, int], ranges: Ranges, *, discard: bool) -> bool:
        """Return whether a mark is new. **Raises** Refused if the table is full."""
        command = MarkDeadLetters(
            stamped_ms=self.broker.now_ms(),
            topic=queue[0],
            queue_id=queue[1],
            ranges=ranges,
            discard=discard,
        )
        reply = await self.broker.proposer.apply(encode_command(command))
        if isinstance(reply, Declined):
            raise Refused(reply.detail)
        return reply == Done(changed=True)


def _further_ranges(body: bytes) -> Ranges:
    """Decode the body of a `DiscardDeadLetters`. **Raises** InvalidParameter."""
    ranges = decode_body(FurtherRanges, body).ranges if body else ()
    if len(ranges) > FURTHER_RANGES_MAX:
        raise InvalidParameter(
            f"too many ranges: {len(ranges)} (the limit is {FURTHER_RANGES_MAX})"
        )
    if any(len(offsets) != 2 for offsets in ranges):
        raise InvalidParameter("a range must consist of its first offset and its end offset")
    return ranges


async def _find(search: JobSearch, deadline: float) -> PoppedJob | DelayedJob:
    with trio.move_on_at(deadline):
        if (job := await search.find()) is None:
            other = "another group's retry" if search.group else "a retry, which needs its group"
            raise NothingFound(
                f"job {search.job_id} is not waiting; it has run, was cancelled, or is {other}"
            )
        return job
    raise Refused(
        f"job {search.job_id} has moved, and was not found in time; list the jobs again to get its "
        "current id"
    )


def _took_effect(reply: Reply) -> bool:
    if isinstance(reply, Completed):
        return bool(reply.acked) or any(not isinstance(result, Reason) for result in reply.changed)
    return not isinstance(reply, Declined)
