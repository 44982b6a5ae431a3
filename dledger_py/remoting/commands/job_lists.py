"""The requests that list a consumer group's jobs. They are extensions to RocketMQ.

See also: docs/guide/operations/jobs.md.
"""

from typing import Final

from attrs import frozen

from dledger_py.remoting.commands.message_states import MessageState
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Reply, Request

LISTED_STATES: Final = (MessageState.RETRYING, MessageState.SCHEDULED, MessageState.DEAD)

PAGE_JOBS_MAX: Final = 1_000

PREVIEW_BYTES_MAX: Final = 256


@frozen(kw_only=True)
class ListJobs(Request[None]):
    """List a consumer group's retrying, scheduled or dead messages. The response body is a
    `JobRows`. Code 59170.
    """

    code = RequestCode.LIST_JOBS
    consumer_group: str
    state: str
    """The `key` of one of the `LISTED_STATES`."""
    topic: str | None = None
    cursor: str | None = None
    """Where the page starts: the `cursor` of an earlier response, or of one of its rows."""
    limit: Int32


@frozen(kw_only=True)
class JobRow:
    """One job. `dledger_py.admin.jobs.Job` describes the fields."""

    id: str
    cursor: str
    state: MessageState
    topic: str
    message_id: str
    keys: tuple[str, ...] = ()
    tag: str | None = None
    failed_attempts: int = 0
    time_ms: int
    last_error: str = ""
    preview: str = ""
    is_exhausted: bool = False


@frozen(kw_only=True)
class JobRows:
    """A page of jobs. It can be short or empty although more follow."""

    rows: tuple[JobRow, ...] = ()
    cursor: str | None = None
    """Where the next page starts, or None after the last page."""
    is_complete: bool = True
    """False if the broker has yet to read some messages, or cannot read them."""
    is_restricted: bool = False
    """Whether jobs were omitted because the user may not read them."""


@frozen(kw_only=True)
class JobReply(Reply):
    row: str | None = None
    """A `JobRow` as JSON, or None if the job is not waiting or dead."""


@frozen(kw_only=True)
class GetJob(Request[JobReply]):
    """Get one job of a consumer group. The response body is its record. Code 59171."""

    code = RequestCode.GET_JOB
    consumer_group: str
    job_id: str
