"""Tells a task's function about the job that it is running."""

from contextvars import ContextVar
from typing import Final

from attrs import frozen


@frozen(kw_only=True)
class CurrentJob:
    """What `current_job` returns.

    :meta private-constructor:
    """

    id: str
    """This is the same in every attempt, so it suits another service as an idempotency key."""
    attempt: int
    """The number of this attempt, from 1."""
    fair_key: str | None


CURRENT: Final = ContextVar[CurrentJob]("current_job")


def current_job() -> CurrentJob:
    """Return the job that is running. **Raises** LookupError outside a worker's call."""
    if (job := CURRENT.get(None)) is None:
        raise LookupError("current_job() works only in a task or a hook that a worker has called")
    return job
