"""The handlers of a worker, and the rules for sharing a consumer group.

Invariants:

* A worker has one consumer per consumer group, which subscribes to the union of its handlers' tags.
  Separate consumers would each skip the other's messages, because a group has one position per
  queue.
* Each message of a group matches at most one of its handlers.
"""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Literal

from attrs import frozen

from dledger_py.client import Sql
from dledger_py.client.failures import UNLIMITED_ATTEMPTS
from dledger_py.client.worker_consumer import JobOwner
from dledger_py.values.durations import format_duration
from dledger_py.values.tag_filters import literal_filter
from dledger_py.worker.interceptors import Interceptor
from dledger_py.worker.signatures import (
    Argument,
    Function,
    Signature,
    check_takes_tick,
    read_signature,
)
from dledger_py.worker.wrappers import Wrappers


@frozen(eq=False, kw_only=True)
class Handler:
    """A function and the validated arguments of its decorator. See `Worker.handler`."""

    function: Function
    local_names: Mapping[str, Any]
    name: str
    topic: str
    group: str
    tags: frozenset[str]
    sql: Sql | None
    concurrency: int
    attempts: int | None
    """As in `FailureReport.attempts_max`, so None leaves the limit to the broker."""
    backoff_s: tuple[float, ...]
    timeout_s: float | None
    ordered: bool | None
    fair: bool = False
    batch: int | None
    batch_wait_s: float
    from_: Literal["first", "last"]
    kind: Literal["message", "tick", "timer"] = "message"
    """What the handler receives. Each periodic job has a handler for ticks and one for timers."""
    job_owner: JobOwner | None = None
    interceptor: Interceptor | None = None
    wrappers: Wrappers | None = None

    @cached_property
    def signature(self) -> Signature:
        """How to call the function. **Raises** TypeError if its parameters are unsuitable."""
        signature = read_signature(self.function, self.local_names, batch=self.batch is not None)
        takes_message = signature.takes(Argument.BODY) or signature.takes(Argument.MESSAGE)
        if not takes_message and self.kind == "message":
            raise TypeError(
                f"handler {self.name}() needs an annotated parameter for the body or the Message"
            )
        if self.kind == "tick":
            check_takes_tick(signature)
        if self.wrappers is None:
            return signature
        if self.kind == "timer":
            return self.wrappers.wrap(signature, "nothing")
        return self.wrappers.wrap(signature, "batch" if self.batch else "message")

    def retry_delay_s(self, attempt: int) -> float | None:
        """Return the delay after the given failed attempt, or None for the group's policy."""
        return self.backoff_s[min(attempt, len(self.backoff_s)) - 1] if self.backoff_s else None


def check_compatible(first: Handler, second: Handler) -> None:
    """Raise ValueError if one worker cannot have both handlers."""
    if first.group == second.group and (conflict := _conflict(first, second)):
        raise ValueError(
            f"handlers {first.name}() and {second.name}() cannot share the consumer group "
            f"{first.group!r}, because {conflict}; give each handler its own group="
        )


def _conflict(first: Handler, second: Handler) -> str | None:
    if first.topic == second.topic and (
        not first.tags or not second.tags or first.tags & second.tags
    ):
        return (
            f"a message in topic {first.topic!r} can match both, and a group receives each message "
            "only once"
        )
    if first.batch or second.batch:
        return "a batch handler needs all the messages of its group"
    if first.ordered != second.ordered:
        return "they differ in ordered="
    if first.fair != second.fair:
        return "they differ in fair="
    if first.from_ != second.from_:
        return "they differ in from_="
    return None


def own_retries(handlers: Sequence[Handler]) -> dict[str, str]:
    """Describe the attempts and delays that replace the group's settings, for each topic."""
    texts: dict[str, list[str]] = {}
    for handler in handlers:
        choices = []
        if handler.attempts or handler.ordered:
            is_limited = handler.attempts and handler.attempts < UNLIMITED_ATTEMPTS
            choices.append(f"attempts: {handler.attempts if is_limited else 'unlimited'}")
        if handler.backoff_s:
            choices.append(f"delays: {', '.join(map(format_duration, handler.backoff_s))}")
        if choices:
            texts.setdefault(handler.topic, []).append(f"{handler.name} ({'; '.join(choices)})")
    return {topic: ", ".join(parts) for topic, parts in texts.items()}


def subscriptions(handlers: Sequence[Handler]) -> dict[str, str | Sql]:
    """Return the filter for each topic that the handlers of one consumer group read."""
    tags: dict[str, set[str]] = {}
    for handler in handlers:
        tags.setdefault(handler.topic, set()).update(handler.tags)
    return {
        handler.topic: handler.sql or literal_filter(sorted(tags[handler.topic])) or "*"
        for handler in handlers
    }
