"""The pages that list a consumer group's retrying, scheduled and dead jobs, and show one job."""

from collections.abc import Iterable
from typing import Final

from starlette.responses import Response

from dledger_py.admin import Admin, groups, jobs
from dledger_py.admin.messages.dead_letters import find_copies
from dledger_py.client import Queue
from dledger_py.client.errors import AccessDenied, ResponseError
from dledger_py.console import bodies, states, summaries
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import dead_letter_id, link, queue_link
from dledger_py.console.page_request import PageRequest
from dledger_py.remoting.commands.job_ids import JobId, JobPlace
from dledger_py.remoting.commands.message_states import MessageState, StateCounts
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX
from dledger_py.remoting.wire.codes import ResponseCode

PAGE_JOBS: Final = 25

_STATES: Final = {state.key: state for state in jobs.LISTED_STATES}


async def by_group(ctx: PageRequest) -> Response:
    """List the consumer groups that have jobs in a state, or go to the jobs of the only one."""
    state = _STATES[ctx.choice("state", list(_STATES))]
    await ctx.viewer.cluster_status()  # Like the overview, this needs Get on the cluster.
    totals = await states.totals(ctx.viewer) or states.Totals(by_group={}, group_count=0)
    counts = ((group, of_group.total.of(state)) for group, of_group in totals.by_group.items())
    rows = sorted((row for row in counts if row[1]), key=lambda row: (-row[1], row[0]))
    uncounted = totals.group_count - len(totals.by_group)
    if len(rows) == 1 and not uncounted and not ctx.is_refresh:
        return ctx.redirect(link("/group/jobs", group=rows[0][0], state=state.key))
    return ctx.show("jobs_by_group", state=state, page=ctx.slice(rows), uncounted=uncounted)


async def listing(ctx: PageRequest) -> Response:
    reader, group, topic = ctx.viewer.reader, ctx.text("group"), ctx.text("topic", "")
    state = _STATES[ctx.choice("state", list(_STATES))]
    summary = await summaries.group_summary(reader, group)
    stored = summary.dead_letters
    queues = [
        Queue(DEAD_LETTER_PREFIX + group, queue.broker_name, queue.queue_id)
        for queue in (stored.queues if stored and state is MessageState.DEAD else ())
        if queue.messages
    ]
    try:
        page = await jobs.list_jobs(
            reader,
            group,
            state,
            topic=topic or None,
            task=ctx.text("task", "") or None,
            limit=PAGE_JOBS,
            cursor=ctx.fields.get("cursor"),
        )
    except ValueError as error:
        raise Rejected(f"The field “cursor”: {error}.") from None
    except ResponseError as error:
        # Apache's brokers deny the requests that they do not know. The summary has shown that the
        # user may view the group, and whether the user may view its dead letters.
        is_unknown = isinstance(error, AccessDenied) and (stored or state is not MessageState.DEAD)
        if not is_unknown and error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            raise
        if len(queues) == 1:
            return ctx.redirect(queue_link("/topic/queue", queues[0]))
        page = None
    listed = page.jobs if page else ()
    if not (listed or queues or summary.progress.queues):
        await groups.any_settings(reader, group)  # This raises if the group does not exist.
    by_topic = summary.counts.topics if summary.counts else ()
    letters = [JobId.parse(job.id) for job in listed if job.state is MessageState.DEAD]
    return ctx.show(
        "jobs",
        group=summary,
        state=state,
        topic=topic,
        topics=sorted({row.topic for row in by_topic} | {topic} - {""}),
        counts=StateCounts.sum_of(row for row in by_topic if topic in ("", row.topic)),
        page=page,
        calls=await jobs.calls_of(reader, group, page) if page else {},
        position=list_position(ctx),
        queues=queues,
        resent=await _resent_without_mark(reader, group, letters),
    )


async def job(ctx: PageRequest) -> Response:
    """Show a waiting job. A dead letter is a stored message, and has that message's page."""
    group, job_id = ctx.text("group"), parse_id(ctx.text("id"))
    if job_id.place is JobPlace.DEAD:
        return ctx.redirect(queue_link("/message", queue_of(group, job_id), offset=job_id.offset))
    view = ctx.choice("view", bodies.VIEWS)
    details = await jobs.get_job(ctx.viewer.reader, group, str(job_id))
    return ctx.show(
        "job",
        group=group,
        job=details.job,
        message=details.message,
        body=bodies.format_body(details.message, view),
        position=list_position(ctx),
    )


def parse_id(text: str) -> JobId:
    try:
        job_id = JobId.parse(text)
    except ValueError as error:
        raise Rejected(f"The field “id”: {error}.") from None
    if job_id.queue_id >= 2**31:
        raise Rejected(f"The queue id {job_id.queue_id} is out of range.")
    return job_id


def queue_of(group: str, dead_letter: JobId) -> Queue:
    return Queue(DEAD_LETTER_PREFIX + group, dead_letter.broker, dead_letter.queue_id)


def offsets_by_queue(group: str, dead_letters: Iterable[JobId]) -> dict[Queue, list[int]]:
    """Return the distinct offsets in each dead-letter queue, in ascending order."""
    offsets: dict[Queue, list[int]] = {}
    for letter in sorted(set(dead_letters), key=lambda letter: letter.offset):
        offsets.setdefault(queue_of(group, letter), []).append(letter.offset)
    return offsets


def list_position(ctx: PageRequest) -> dict[str, str]:
    """Return the fields that lead back to the page of jobs from which the user came."""
    return {name: ctx.fields.get(name, "") for name in ("group", "topic", "task", "cursor")}


def list_link(ctx: PageRequest, state: MessageState, **fields: object) -> str:
    return link("/group/jobs", state=state.key, **list_position(ctx), **fields)


async def _resent_without_mark(admin: Admin, group: str, letters: Iterable[JobId]) -> set[str]:
    """Return the ids of the dead letters that have a copy, but are not marked as resent."""
    return {
        dead_letter_id(queue, offset)
        for queue, offsets in offsets_by_queue(group, letters).items()
        for offset in (await find_copies(admin, queue, offsets)).by_offset
    }
