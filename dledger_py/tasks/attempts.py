"""One attempt of a job, as the task's function sees it."""

import math
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager

from attrs import define, field

from dledger_py.tasks.current import CURRENT, CurrentJob
from dledger_py.tasks.messages import TaskMessage
from dledger_py.tasks.table.claims import Claim
from dledger_py.tasks.table.rows import Row
from dledger_py.worker import Postpone, Reject, Retry
from dledger_py.worker.handlers import Handler
from dledger_py.worker.outcomes import RETRY_DELAY_S_MAX


@define(eq=False, kw_only=True)
class Attempt:
    """What a `JobRunner` passes to its handler's function instead of the body."""

    handler: Handler
    message: TaskMessage
    number: int
    claim: Claim | None = None
    row: Row | None = None
    """The row after the start, without its arguments. A job without a row has no claim either."""
    value: str = "null"
    """The function sets this to its return value, as JSON."""
    has_ended: bool = field(default=False, init=False)
    """Whether the function has returned or raised. A thread may outlive its delivery."""
    saved: Future[None] | None = field(default=None, init=False)
    _started_at_s: float = field(factory=time.monotonic, init=False)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Surround the call of the task. Each call has its own context variables."""
        CURRENT.set(
            CurrentJob(id=self.message.id, attempt=self.number, fair_key=self.message.fair_key)
        )
        try:
            yield
        finally:
            self.has_ended = True

    @property
    def remaining_s(self) -> float:
        """The time until the attempt exceeds its limit."""
        return self._started_at_s + (self.handler.timeout_s or math.inf) - time.monotonic()

    @property
    def is_last(self) -> bool:
        """Whether the job has no further attempt."""
        return self.number >= (self.handler.attempts or math.inf)

    def is_final(self, error: BaseException) -> bool:
        """Check whether the job fails for good if this attempt ends with *error*."""
        return isinstance(error, Reject) or (self.is_last and not isinstance(error, Postpone))

    def save(self, error: BaseException | None) -> None:
        """Start to save the outcome in the row, if the job has one. Any thread may call this."""
        if self.claim is None:
            return
        if error is None:
            self.saved = self.claim.succeed(self.value)
        elif isinstance(error, Postpone):
            self.saved = self.claim.postpone(error.after_s)
        else:
            self.saved = self.claim.fail(error, self._retry_delay_s(error))

    def _retry_delay_s(self, error: BaseException) -> float | None:
        if self.is_final(error):
            return None
        delay_s = error.after_s if isinstance(error, Retry) else None
        if delay_s is None:
            delay_s = self.handler.retry_delay_s(self.number)
        return RETRY_DELAY_S_MAX if delay_s is None else delay_s  # Only the broker knows it.


def as_attempt(body: object) -> Attempt:
    """Return what a function has received for its `TaskMessage`, which the worker has decoded."""
    assert isinstance(body, Attempt)
    return body
