"""The row of a job. Its fields are the columns of the table."""

import hashlib
import json
import secrets
from datetime import datetime
from enum import StrEnum
from typing import Final, Self

import msgspec

from dledger_py.client.logs import short_traceback
from dledger_py.tasks.messages import TaskMessage, due_at

SEND_WAIT_S: Final = 3.0
"""How long the workers leave an unsent job to the process that is about to send it."""

UNSTORED_VALUE: Final = ""
"""The `return_value` of a successful job whose value JSON cannot represent."""

MERGED: Final = "MERGED"
"""The status of a row that is not a job. See `Row.as_merged_into`."""

CHANGING_COLUMNS: Final = (
    *("topic", "expires_at", "unique_hash", "status", "started_at"),
    *("last_attempted_at", "finished_at", "worker_ids", "errors", "return_value"),
    *("token", "claim", "is_sent", "check_at"),
)
"""The columns that a rule may change. The others keep the values with which they were inserted."""

TIME_COLUMNS: Final = (
    *("run_after", "expires_at", "enqueued_at"),
    *("started_at", "last_attempted_at", "finished_at"),
)
"""The columns whose values are times with a time zone."""

_ARGUMENTS: Final = msgspec.json.Decoder(tuple[list[msgspec.Raw], dict[str, msgspec.Raw]])


class Status(StrEnum):
    """Where a job is in its life. The last three are final."""

    READY = "READY"
    """The job waits for its first attempt or for a further one."""
    RUNNING = "RUNNING"
    SUCCESSFUL = "SUCCESSFUL"
    FAILED = "FAILED"
    CANCELLED = "CANCELLED"


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """One call of a task. Users' values are JSON text, because `jsonb` refuses some of them."""

    id: str
    task: str
    arguments: str = ""
    """This may be large, so only `Statements.read` loads it."""
    backend: str
    """The application, which decides when the row is deleted."""
    queue: str = ""
    """Django's name for the topic."""
    topic: str
    """Only the workers of this topic repair the row, and not those of another environment."""
    priority: int
    fair_key: str | None = None
    run_after: datetime | None = None
    expires_at: datetime | None = None
    unique_hash: str | None = None
    """Identifies the task and its `unique_key`. See also `started_hash` and `failed_hash`."""

    status: str = Status.READY.value
    enqueued_at: datetime
    started_at: datetime | None = None
    last_attempted_at: datetime | None = None
    finished_at: datetime | None = None
    worker_ids: list[str]
    errors: str = "[]"
    return_value: str = "null"

    token: str
    """Identifies the one message that can start the job."""
    claim: str | None = None
    """Identifies the latest attempt."""
    is_sent: bool = False
    check_at: float | None
    """When an unfinished row should have changed again, in seconds since the Unix epoch."""

    @classmethod
    def from_message(
        cls,
        message: TaskMessage,
        *,
        backend: str,
        topic: str,
        queue: str = "",
        unique_key: str | None = None,
    ) -> Self:
        """Return a new row. *unique_key* is fully qualified, so no other task has it."""
        return cls(
            id=message.id,
            task=message.task,
            arguments=msgspec.json.encode([message.args, message.kwargs]).decode(),
            backend=backend,
            queue=queue,
            topic=topic,
            priority=message.priority,
            fair_key=message.fair_key,
            run_after=message.run_after,
            expires_at=message.expires_at,
            unique_hash=unique_key and hashlib.sha256(unique_key.encode()).hexdigest(),
            enqueued_at=message.enqueued_at,
            worker_ids=[],
            token=create_token(),
            check_at=message.enqueued_at.timestamp() + SEND_WAIT_S,
        )

    def as_message(self, database: str | None) -> TaskMessage:
        """Return the message that can start the job. **Raises** ValueError for a damaged row."""
        args, kwargs = _ARGUMENTS.decode(self.arguments)
        return TaskMessage(
            id=self.id,
            task=self.task,
            args=args,
            kwargs=kwargs,
            priority=self.priority,
            run_after=self.run_after,
            enqueued_at=self.enqueued_at,
            expires_at=self.expires_at,
            fair_key=self.fair_key,
            database=database,
            token=self.token,
        )

    def as_merged_into(self, job: Row) -> Self:
        """Return a row that records which job stands in for this call, in its `return_value`.

        Its id is that of the call's idempotency key. It is deleted like a finished job's row.
        """
        return msgspec.structs.replace(
            self,
            status=MERGED,
            return_value=json.dumps(job.id),
            unique_hash=None,
            run_after=job.run_after,
            finished_at=self.enqueued_at,
            token=create_token(),
            check_at=None,
        )

    @property
    def is_finished(self) -> bool:
        """Whether the status is final."""
        return self.status not in (Status.READY, Status.RUNNING)

    @property
    def due_s(self) -> float:
        """When the job could first have started, in seconds since the Unix epoch."""
        return due_at(self.enqueued_at, self.run_after).timestamp()

    @property
    def started_hash(self) -> str | None:
        """The `unique_hash` from the first start on, which leaves the key free for one more job."""
        return self.unique_hash and "*" + self.unique_hash[1:32]

    @property
    def failed_hash(self) -> str | None:
        """The `unique_hash` from a failure or a cancellation until a retry starts.

        It is in no other job's way, but has the same `started_hash`.
        """
        return self.unique_hash and "-" + self.unique_hash[1:32] + self.id

    @property
    def last_traceback(self) -> str:
        """The traceback of the last failure, or an empty text."""
        errors = json.loads(self.errors)
        return str(errors[-1]["traceback"]) if errors else ""


def create_token() -> str:
    """Return a random `token`."""
    return secrets.token_hex(6)


def describe_error(error: BaseException) -> dict[str, str]:
    """Return an item of `Row.errors`, with its texts shortened."""
    return {
        "exception_class_path": f"{type(error).__module__}.{type(error).__qualname__}",
        "traceback": short_traceback(error).encode(errors="backslashreplace").decode(),
    }
