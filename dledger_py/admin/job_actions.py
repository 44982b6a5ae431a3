"""Runs and cancels waiting jobs, purges queues, and discards dead letters.

With *dry_run*, a function checks the request and its permissions, returns the same description, and
changes nothing.

See also: `dead_letters` resends dead letters, and docs/guide/operations/jobs.md describes the
actions.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress

from attrs import evolve, frozen

from dledger_py.admin import jobs, message_states, names
from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.messages.queue_browser import address_of
from dledger_py.admin.messages.task_calls import has_row
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.missing_groups import partial_results
from dledger_py.admin.requests.requester import (
    ask,
    change_concurrently,
    leader_of,
    map_concurrently,
    writable,
)
from dledger_py.client.errors import AccessDenied, NoRoute, Refused, ResponseError
from dledger_py.client.job_requests import FUTURE_DEAD_LETTER_KEY
from dledger_py.client.transport.connection import Reply
from dledger_py.remoting.commands.gaps import NO_END, Range
from dledger_py.remoting.commands.job_actions import (
    FURTHER_RANGES_MAX,
    DiscardDeadLetters,
    Discarded,
    EndedWait,
    EndWait,
    FurtherRanges,
    PurgeQueue,
)
from dledger_py.remoting.commands.job_ids import JobId, JobPlace
from dledger_py.remoting.commands.job_lists import PAGE_JOBS_MAX
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.message_states import COUNTED_STATES, StateCounts
from dledger_py.remoting.commands.offset_ranges import Ranges, joined
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Header, Request

type _Queue = tuple[str, int]
"""A broker group and a queue id."""


class JobGone(Refused):
    """Raised when a job has run, or was cancelled or discarded before. Nothing was changed."""


@frozen(kw_only=True)
class Purge:
    """What a purge drops."""

    group: str
    topic: str
    includes_scheduled: bool
    counts: StateCounts | None
    """The messages just before the purge, or None if the user may not count them. Dead letters are
    not purged, so their count is 0, as is that of scheduled messages unless they are included.
    """
    is_count_complete: bool = True

    @property
    def total(self) -> int | None:
        """The number of messages, if it is known."""
        return None if self.counts is None else sum(map(self.counts.of, COUNTED_STATES))


@frozen(kw_only=True)
class Discard:
    """The dead letters that a call discards."""

    dead: int
    resent: int
    """How many further dead letters had already been resent."""
    end_offsets: Mapping[tuple[str, int], int]
    """The offset after the last of them, by broker group and queue id."""


async def run_now(
    admin: BaseAdmin, group: str, job: JobId | str, *, dry_run: bool = False
) -> EndedWait:
    """Deliver a retrying or scheduled job immediately, instead of at its time.

    A scheduled job is delivered to every consumer group of its topic, so *group* may be empty.

    **Raises** JobGone if the job is not waiting, and ValueError if *job* is not such a job's id.
    """
    return await _end_wait(admin, group, job, cancel=False, dry_run=dry_run)


async def cancel(
    admin: BaseAdmin, group: str, job: JobId | str, *, dry_run: bool = False
) -> EndedWait:
    """Drop a retrying or scheduled job. The arguments and errors are those of `run_now`.

    It also **raises** Refused if it finds that the job has a row in the table of tasks.
    """
    with suppress(ResponseError, UnknownName):  # The request below explains these better.
        reader = group or JobId.parse(str(job)).topic  # A task's group is named like its topic.
        if has_row((await jobs.get_job(admin, reader, str(job))).message):
            raise Refused(
                "the job has a row in the table of tasks, so a worker would send it again; cancel "
                "it in Django's admin, or with the job's cancel() in the application"
            )
    return await _end_wait(admin, group, job, cancel=True, dry_run=dry_run)


async def _end_wait(
    admin: BaseAdmin, group: str, job: JobId | str, *, cancel: bool, dry_run: bool
) -> EndedWait:
    job_id = JobId.parse(str(job))
    if job_id.place is JobPlace.DEAD:
        raise ValueError(f"job {job_id} is a dead letter; resend it or discard it instead")
    request = EndWait(
        consumer_group=group,
        topic=job_id.topic,
        job_id=str(job_id),
        cancel=cancel,
        check_only=dry_run,
    )
    try:
        return (await _ask(admin, await address_of(admin, job_id.broker), request)).header
    except ResponseError as error:
        if error.code == ResponseCode.NO_MESSAGE:
            advice = "" if group else "; if it is a retry, name its consumer group"
            raise JobGone(f"{error.remark}{advice}") from None
        raise


async def purge(
    admin: BaseAdmin, group: str, topic: str, *, scheduled: bool = False, dry_run: bool = False
) -> Purge:
    """Drop a consumer group's unfinished messages in a topic, including their retries.

    With *scheduled*, the topic's scheduled messages are dropped too, for all consumer groups. A
    purge that fails in some broker groups can be repeated.

    **Raises** NoRoute if the topic does not exist, UnknownName if the group does not read it,
    Refused if the scheduled messages include Kombu's future dead letters, and ResponseError if a
    broker group rejects the purge.
    """
    brokers = writable(await admin.topic_hosts(topic))
    request = PurgeQueue(consumer_group=group, topic=topic, scheduled=scheduled, check_only=True)
    addresses = [leader_of(broker) for broker in brokers]
    await map_concurrently(addresses, lambda address: _ask(admin, address, request))
    with suppress(AccessDenied), partial_results():  # The purge would subscribe the group.
        if group not in await admin.topic_readers(topic):
            raise UnknownName(
                f"consumer group {group!r} does not read topic {topic!r}; to make it start at the "
                "end of that topic, use skipAccumulatedMessage"
            )
    result = Purge(group=group, topic=topic, includes_scheduled=scheduled, counts=None)
    with partial_results():  # The missing groups have been reported above.
        counts = await message_states.counts(admin, group, topic=topic)
    if counts is not None:
        total = evolve(counts.total, dead=0, scheduled=counts.total.scheduled * scheduled)
        result = evolve(result, counts=total, is_count_complete=counts.is_complete)
    if scheduled:
        await _protect_future_dead_letters(admin, group, topic)
    if not dry_run:
        change = evolve(request, check_only=False)
        await change_concurrently(addresses, lambda address: _ask(admin, address, change))
    return result


async def _protect_future_dead_letters(admin: BaseAdmin, group: str, topic: str) -> None:
    """Refuse to drop the dead letters of messages that still wait in other Kombu queues.

    Only the messages that are due next are examined, so that a purge of millions stays quick.
    """
    with suppress(AccessDenied), partial_results():
        page = await jobs.list_jobs(admin, group, "scheduled", topic=topic, limit=PAGE_JOBS_MAX)
        if any(FUTURE_DEAD_LETTER_KEY in job.keys for job in page.jobs):
            raise Refused(
                f"the scheduled messages of topic {topic!r} include the future dead letters of "
                "other Celery or Kombu queues, whose messages would then be lost when they expire; "
                "purge it without --scheduled, and use cancelJob for individual jobs"
            )


async def discard_dead_letter(
    admin: BaseAdmin, group: str, job: JobId | str, *, dry_run: bool = False
) -> Discard:
    """Remove one dead letter from the lists and counts. It can no longer be resent.

    **Raises** JobGone if it is not in the list, and ValueError if *job* is not a dead letter's id.
    """
    job_id = JobId.parse(str(job))
    result = await discard_dead_letters(admin, group, [job_id], dry_run=dry_run)
    if not result.dead + result.resent:
        raise JobGone(f"consumer group {group} has no dead letter {job_id}; it may be discarded")
    return result


async def discard_dead_letters(
    admin: BaseAdmin, group: str, job_ids: Iterable[JobId], *, dry_run: bool = False
) -> Discard:
    """Discard those of these dead letters that are in the list.

    **Raises** ValueError if one of the ids is not a dead letter's.
    """
    by_queue = defaultdict[_Queue, list[Range]](list)
    for job_id in job_ids:
        if job_id.place is not JobPlace.DEAD:
            raise ValueError(f"job {job_id} is not a dead letter; cancel it instead")
        by_queue[job_id.broker, job_id.queue_id].append((job_id.offset, job_id.offset + 1))
    ranges = {queue: joined(offsets) for queue, offsets in sorted(by_queue.items())}
    return await _discard(admin, group, ranges, dry_run=dry_run)


async def discard_all_dead_letters(
    admin: BaseAdmin,
    group: str,
    *,
    task: str | None = None,
    preview: Discard | None = None,
    dry_run: bool = False,
) -> Discard:
    """Discard a consumer group's dead letters, or those that `list_jobs` lists for a *task*.

    With the result of a dry run as *preview*, those that have arrived since then are kept.
    """
    if task is not None:
        letters, cursor = list[JobId](), None
        while True:
            page = await jobs.list_jobs(
                admin, group, "dead", task=task, limit=PAGE_JOBS_MAX, cursor=cursor
            )
            for letter in (JobId.parse(job.id) for job in page.jobs):
                queue = letter.broker, letter.queue_id
                if preview is None or letter.offset < preview.end_offsets.get(queue, 0):
                    letters.append(letter)
            if (cursor := page.cursor) is None:
                return await discard_dead_letters(admin, group, letters, dry_run=dry_run)
    if preview is not None:
        ranges = {queue: ((0, end),) for queue, end in preview.end_offsets.items()}
        return await _discard(admin, group, ranges, dry_run=dry_run)
    topic = DEAD_LETTER_PREFIX + group
    try:
        hosts = {broker.broker_name for broker in writable(await admin.topic_hosts(topic))}
        route = await admin.topic_route(topic)
    except NoRoute:
        await names.require(admin, names.Kind.CONSUMER_GROUP, group)
        return Discard(dead=0, resent=0, end_offsets={})
    queues = [
        (host.broker_name, queue_id)
        for host in route.queue_datas
        for queue_id in range(max(host.read_queue_nums, host.write_queue_nums))
        if host.broker_name in hosts
    ]
    return await _discard(admin, group, dict.fromkeys(queues, ((0, NO_END),)), dry_run=dry_run)


async def _discard(
    admin: BaseAdmin, group: str, ranges_by_queue: Mapping[_Queue, Ranges], *, dry_run: bool
) -> Discard:
    parts: list[tuple[_Queue, Discarded]] = []
    for queue, ranges in ranges_by_queue.items():
        address, done = await address_of(admin, queue[0]), 0
        while done < len(ranges):
            (first, end), *further = ranges[done : done + 1 + FURTHER_RANGES_MAX]
            request = DiscardDeadLetters(
                topic=DEAD_LETTER_PREFIX + group,
                queue_id=queue[1],
                first_offset=first,
                end_offset=None if end == NO_END else end,
                check_only=dry_run,
            )
            body = encode_body(FurtherRanges(ranges=tuple(further)))
            part = (await _ask(admin, address, request, body)).header
            parts.append((queue, part))
            done += 1 + part.further_ranges
    return Discard(
        dead=sum(part.dead for _queue, part in parts),
        resent=sum(part.resent for _queue, part in parts),
        end_offsets={queue: part.end_offset for queue, part in parts},
    )


async def _ask[HeaderT: Header | None](
    admin: BaseAdmin, address: str, request: Request[HeaderT], body: bytes = b""
) -> Reply[HeaderT]:
    try:
        return await ask(admin, address, request, body)
    except ResponseError as error:
        if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            error.hint = "acting on jobs requires brokers of dledger-py"
        raise
