"""Lists a consumer group's jobs: its retrying, scheduled and dead messages.

The lists contain the messages that `dledger_py.admin.message_states.counts` counts in these states.
Like every call that spans broker groups, they raise `GroupsMissing` if one is unavailable, unless
they are called in a `partial_results` block. See docs/guide/operations/jobs.md.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import deque
from contextlib import suppress
from typing import Final

import anyio
import msgspec
from attrs import asdict, define, evolve, field, frozen
from attrs.filters import exclude

from dledger_py.admin import names
from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.messages.lookups import messages_in
from dledger_py.admin.messages.task_calls import TASK_START, is_of_task, task_call
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.requester import (
    ask,
    decode_response,
    map_concurrently,
    preferred_address,
)
from dledger_py.client.errors import ClientError, MalformedAnswer, NoRoute, ResponseError
from dledger_py.client.messages import Message
from dledger_py.remoting.commands.job_ids import JobId
from dledger_py.remoting.commands.job_lists import (
    LISTED_STATES,
    PAGE_JOBS_MAX,
    GetJob,
    JobRow,
    JobRows,
    ListJobs,
)
from dledger_py.remoting.commands.message_states import MessageState
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX
from dledger_py.remoting.wire.codes import ResponseCode

__all__ = ["LISTED_STATES", "Job", "JobDetails", "JobPage", "get_job", "list_jobs"]

PAGE_S_MAX: Final = 5.0
"""How long `list_jobs` continues to fill a page, if the brokers return short ones."""

CALLS_S_MAX: Final = 3.0
"""How long `calls_of` may fetch messages, so that huge ones cannot hold up a list."""


@frozen(kw_only=True)
class Job:
    """A message that waits for its retry or its delivery time, or a dead letter.

    The texts come from producers and consumers, and can contain any character.
    """

    id: str
    """Identifies the job within its consumer group. A message that fails again has a new id."""
    state: MessageState
    broker: str
    """The broker group that stores the job."""
    topic: str
    """The topic to which the message was sent."""
    message_id: str
    keys: tuple[str, ...]
    tag: str | None
    """The message's tag. For a Django or Celery task, this is the name of the task."""
    failed_attempts: int
    time_ms: int
    """When the job is due or, for a dead letter, when it died."""
    last_error: str
    """The reason that a consumer gave for the last failure, or an empty string."""
    preview: str
    """The first 256 bytes of the body as text. An ellipsis marks a longer body."""
    is_exhausted: bool = False
    """Whether a retry becomes a dead letter when it is due, because it has no attempts left."""


@frozen(kw_only=True)
class JobPage:
    """The result of `list_jobs`."""

    jobs: tuple[Job, ...]
    cursor: str | None
    """The cursor of the next page, or None after the last page. It is safe in a URL."""
    is_complete: bool = True
    """False if jobs may be missing, because a broker has yet to read some messages or cannot."""
    is_restricted: bool = False
    """Whether topics or jobs were omitted because the user may not read them."""


@frozen(kw_only=True)
class JobDetails:
    """The result of `get_job`."""

    job: Job
    message: Message
    """The stored message, with its complete body and its properties."""
    traceback: str
    """The traceback of a dead letter, or an empty string."""


async def list_jobs(
    admin: BaseAdmin,
    group: str,
    state: MessageState | str,
    *,
    topic: str | None = None,
    task: str | None = None,
    limit: int = 50,
    cursor: str | None = None,
    cluster: str | None = None,
) -> JobPage:
    """Return a page of at most *limit* jobs, from all of a group's topics or only from *topic*.

    *state* is one of the `LISTED_STATES`, or `"retrying"`, `"scheduled"` or `"dead"`. Waiting jobs
    are listed soonest first, and dead letters newest first. To get the next page, repeat the call
    with the page's `cursor`. A page can be short or empty although more follow. *task* selects the
    jobs of a Django or Celery task by its full name, which is their tag.

    **Raises** ValueError if *state*, *limit* or *cursor* is invalid, UnknownName if *group* or
    *topic* does not exist, and ResponseError if a broker cannot list jobs, like RocketMQ's.
    """
    key = state.key if isinstance(state, MessageState) else state
    if key not in [listed.key for listed in LISTED_STATES]:
        raise ValueError(f"state must be 'retrying', 'scheduled' or 'dead', not {key!r}")
    if not 1 <= limit <= PAGE_JOBS_MAX:
        raise ValueError(f"limit must be from 1 to {PAGE_JOBS_MAX}, not {limit}")
    cursors = _parse_cursor(cursor)
    rows_max = limit if task is None else PAGE_JOBS_MAX  # The brokers do not filter by task.
    request = ListJobs(consumer_group=group, state=key, topic=topic, limit=rows_max)
    brokers = {broker.broker_name: broker for broker in await admin.broker_groups(cluster)}
    sources = [
        _Source(admin, request, name, preferred_address(broker), cursors.get(name, ""))
        for name, broker in brokers.items()
    ]
    await map_concurrently(sources, _Source.fill)
    deadline, sign = anyio.current_time() + PAGE_S_MAX, -1 if key == MessageState.DEAD.key else 1
    jobs: list[Job] = []
    while len(jobs) < limit:
        if short := [source for source in sources if source.needs_rows]:
            if anyio.current_time() > deadline:
                break
            await map_concurrently(short, _Source.fill)
        elif waiting := [source for source in sources if source.rows]:
            first = min(waiting, key=lambda source: sign * source.rows[0].time_ms)
            if is_of_task((row := first.rows.popleft()).tag, task):
                jobs.append(_as_job(row, first.broker))
        else:
            break
    if not jobs and cursor is None:
        await names.require(admin, names.Kind.CONSUMER_GROUP, group)
        if topic is not None:
            await names.require(admin, names.Kind.TOPIC, topic)
    remaining = {source.broker: source.remaining for source in sources}
    has_more = any(rest is not None for rest in remaining.values())
    return JobPage(
        jobs=tuple(jobs),
        cursor=_format_cursor(cursors | remaining) if has_more else None,
        is_complete=all(source.is_complete for source in sources),
        is_restricted=any(source.is_restricted for source in sources),
    )


async def get_job(admin: BaseAdmin, group: str, job_id: str) -> JobDetails:
    """Return one of a consumer group's jobs in full. *job_id* is the `id` of a listed job.

    **Raises** ValueError if *job_id* is not an id, and UnknownName if the group has no such job,
    for example because it has run in the meantime.
    """
    parsed = JobId.parse(job_id)
    not_found = UnknownName(
        f"job {job_id} of consumer group {group!r} was not found; it may have run, or have been "
        "cancelled or deleted"
    )
    try:
        (host,) = await admin.topic_hosts(parsed.topic or DEAD_LETTER_PREFIX + group, parsed.broker)
    except NoRoute:
        raise not_found from None
    broker, address = host.broker_name, preferred_address(host)
    reply = await ask(admin, address, GetJob(consumer_group=group, job_id=job_id))
    if reply.header.row is None:
        raise not_found
    job = _as_job(decode_response(JobRow, reply.header.row.encode(), address), broker)
    for message in messages_in(reply.body, broker, address).values():
        traceback = job.state is MessageState.DEAD and message.dead_letter_traceback
        message = evolve(message, topic=job.topic)
        return JobDetails(job=job, message=message, traceback=traceback or "")
    raise MalformedAnswer(address, "the job has no message")


async def calls_of(admin: BaseAdmin, group: str, page: JobPage) -> dict[str, str]:
    """Return the `task_call` of each job that has one and can be fetched in time, by job id."""
    calls: dict[str, str] = {}

    async def fetch(job: Job) -> None:
        with suppress(ClientError):  # The job may have run since it was listed.
            if call := task_call((await get_job(admin, group, job.id)).message):
                calls[job.id] = call

    tasks = [job for job in page.jobs if job.tag and TASK_START.search(job.preview)]
    with anyio.move_on_after(CALLS_S_MAX):
        await map_concurrently(tasks, fetch)
    return calls


@define(eq=False)
class _Source:
    """The part of a list that one broker group has yet to contribute."""

    admin: BaseAdmin
    request: ListJobs
    broker: str
    address: str
    cursor: str | None
    """Where the next request starts. It is empty at the start, and None at the end."""
    rows: deque[JobRow] = field(factory=deque, init=False)
    is_complete: bool = field(default=True, init=False)
    is_restricted: bool = field(default=False, init=False)

    @property
    def needs_rows(self) -> bool:
        return not self.rows and self.cursor is not None

    @property
    def remaining(self) -> str | None:
        """The cursor of the first job that has not been taken from `rows`."""
        return self.rows[0].cursor if self.rows else self.cursor

    async def fill(self) -> None:
        if not self.needs_rows:
            return
        try:
            reply = await ask(self.admin, self.address, evolve(self.request, cursor=self.cursor))
        except ResponseError as error:
            if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                error.hint = "listing jobs requires brokers of dledger-py"
            raise
        page = decode_response(JobRows, reply.body, self.address)
        self.rows, self.cursor = deque(page.rows), page.cursor
        self.is_complete &= page.is_complete
        self.is_restricted |= page.is_restricted


def _as_job(row: JobRow, broker: str) -> Job:
    return Job(broker=broker, **asdict(row, recurse=False, filter=exclude("cursor")))


def _format_cursor(cursors: dict[str, str | None]) -> str:
    return urlsafe_b64encode(msgspec.json.encode(cursors)).decode().rstrip("=")


def _parse_cursor(cursor: str | None) -> dict[str, str | None]:
    """Return the cursor of each broker group. A group that was missing starts at its beginning."""
    if not cursor:
        return {}
    try:
        return msgspec.json.decode(urlsafe_b64decode(cursor + "=="), type=dict[str, str | None])
    except ValueError, msgspec.DecodeError:
        raise ValueError(f"invalid cursor {cursor!r:.80}; start at the first page") from None
