"""The exceptions with which a handler chooses the outcome of its message."""

import inspect
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from traceback import format_exception_only
from typing import Any, Final

from dledger_py.worker.options import checked_seconds

RETRY_DELAY_S_MAX: Final = 12 * 3600
"""A retry delay is an invisible time, which brokers limit to 12 hours."""


class Reject(Exception):
    """Raise this in a handler to make the message a dead letter immediately.

    *reason* is stored on the dead letter.
    """

    def __init__(self, reason: str = "rejected by the handler") -> None:
        super().__init__(reason)


class Retry(Exception):
    """Raise this in a handler to retry the message without logging a traceback.

    *after* is the delay, in seconds, as a `timedelta` or as a text such as `"30s"`. The default is
    the handler's backoff. The delivery counts as an attempt, and *reason* is stored on the dead
    letter if it was the last one.
    """

    def __init__(
        self,
        reason: str = "retried by the handler",
        *,
        after: float | str | timedelta | None = None,
    ) -> None:
        super().__init__(_checked_reason(reason))
        self.after_s = (
            None if after is None else checked_seconds("after", after, most=RETRY_DELAY_S_MAX)
        )


class Postpone(Exception):
    """Raise this in a handler to receive the message again later, without counting an attempt.

    *after* is the delay, as for `Retry`. A message can be postponed any number of times. While it
    waits, lists of jobs show *reason*.
    """

    def __init__(self, reason: str = "", *, after: float | str | timedelta) -> None:
        super().__init__(_checked_reason(reason))
        self.after_s = checked_seconds("after", after, most=RETRY_DELAY_S_MAX)

    def __reduce__(self) -> tuple[Any, ...]:
        """Let the exception leave a process pool. The default would omit *after*."""
        return partial(type(self), after=self.after_s), self.args, vars(self)


class TimeLimitExceeded(Retry):
    """The failure that the worker records for a handler that exceeds its time limit."""


class UnknownTask(Retry):
    """This worker lacks the code for a message. For a while, that does not count as an attempt."""


_OUTCOMES: Final = (Reject, Retry, Postpone)


def unwrap_outcome(error: BaseException) -> BaseException:
    """Return the outcome that an exception group stands for, or else *error*.

    A group whose exceptions are all the same kind of outcome is the one with the longest delay.
    """
    if not isinstance(error, BaseExceptionGroup):
        return error
    leaves = list(_leaves(error))
    if not any(all(isinstance(leaf, kind) for leaf in leaves) for kind in _OUTCOMES):
        return error
    outcome = max(leaves, key=lambda leaf: getattr(leaf, "after_s", None) or 0)
    # `drop_tracebacks` follows the context, and must also free the frames of the group.
    outcome.__context__, outcome.__suppress_context__ = error, True
    return outcome


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error


def check_returned(value: object) -> None:
    """Raise TypeError if a function has returned something that it should await or raise."""
    if value is None:
        return
    if inspect.iscoroutine(value):
        value.close()
        raise TypeError(
            f"the coroutine {value.__qualname__}() was returned and never ran; await it, or if a "
            "decorator returned it, use functools.wraps"
        )
    if issubclass(kind := value if type(value) is type else type(value), _OUTCOMES):
        raise TypeError(f"{kind.__name__} was returned, which has no effect; raise it instead")


def is_requested_retry(error: BaseException) -> bool:
    """Check whether the handler has asked for another attempt, which is not an error by itself."""
    return isinstance(error, Retry) and not isinstance(error, TimeLimitExceeded)


def _checked_reason(reason: object) -> str:
    if not isinstance(reason, str):
        raise TypeError(f"reason must be a str, not {reason!r}; pass a delay as after=")
    return reason


def describe(error: BaseException) -> str:
    """Return the reason to store on a dead letter, such as `KeyError: 'price'`."""
    if isinstance(error, Reject | Retry):
        return str(error)
    if isinstance(error, BaseExceptionGroup):  # Its own text does not say what went wrong.
        return "; ".join(describe(inner) for inner in error.exceptions)
    return "".join(format_exception_only(error)).strip()
