"""Describes a failed attempt: its reason, its traceback, and what the consumer wants to follow."""

import re
from collections.abc import Callable
from traceback import format_exception
from typing import Final, Self

from attrs import frozen

from dledger_py.remoting.wire import properties as props

UNLIMITED_ATTEMPTS: Final = 2**31 - 1
"""The highest limit that the protocol can express, which stands for no limit."""

FRAME_LIMITS: Final = (None, -12, -4, -1)
"""How many frames of each exception to try. A negative limit keeps the innermost frames."""

_LIBRARY_FRAMES: Final = re.compile(
    r'^(?:([ |]*)File "(?:<frozen |.*/(?:lib/python3[^/]*|(?:site|dist)-packages|dledger_py)/).*\n'
    r"(?:\1  .*\n)*)+",  # A frame's source code is indented further than its first line.
    re.MULTILINE,
)


@frozen(kw_only=True)
class FailureReport:
    """What a pop consumer reports. The broker decides between a retry and a dead letter."""

    reason: str | None
    attempts_max: int | None = None
    """The consumer's own limit. 0 rejects the message. With None, an ordered message has no limit,
    and any other has the group's.
    """
    delay_s: float | None = None
    """The delay before a retry, or None for the group's retry policy."""
    on_decided: Callable[[bool], None] | None = None
    """Receives whether the message has become a dead letter, or False if the report has failed."""


class Failure(str):
    """A reason that has a traceback. It is a `str`, because consumers pass reasons on as text."""

    __slots__ = ("traceback",)
    traceback: str

    @classmethod
    def of(cls, reason: str, error: BaseException) -> Self:
        """Combine a reason with the traceback of *error*, which is empty if it was never raised."""
        failure = cls(props.clean_reason(reason))
        failure.traceback = _format(error) if error.__traceback__ or error.__cause__ else ""
        return failure


def drop_tracebacks(error: BaseException | None) -> None:
    """Detach *error* and its causes from their frames.

    A frame that refers to its own exception forms a cycle. The garbage collector counts objects and
    not bytes, so the large variables of many calls would accumulate before it runs. Clearing the
    frames instead would close a coroutine that has passed the exception on and is still running.
    """
    remaining, seen = [error], set()
    while remaining:
        if (error := remaining.pop()) is not None and id(error) not in seen:
            seen.add(id(error))
            error.with_traceback(None)
            remaining += (error.__cause__, error.__context__)
            if isinstance(error, BaseExceptionGroup):
                remaining += error.exceptions


def traceback_of(reason: str | None) -> str | None:
    """Return the traceback of a reason, or None if it has none."""
    return reason.traceback or None if isinstance(reason, Failure) else None


def own_frames(traceback: str) -> str:
    """Omit the frames of Python and of installed packages, unless a traceback has no others."""
    text = _LIBRARY_FRAMES.sub(r"\1[frames in libraries]\n", traceback)
    return text if '  File "' in text else traceback


def _format(error: BaseException) -> str:
    """Format an error and its causes. A long text loses libraries' frames, then outer frames."""
    for limit in FRAME_LIMITS:
        parts = format_exception(error, limit=limit)
        text = "".join(
            part if len(part) <= props.REASON_BYTES_MAX else part[: props.REASON_BYTES_MAX] + "…\n"
            for part in parts
        )
        if len(text.encode(errors="replace")) > props.TRACEBACK_BYTES_MAX:
            text = own_frames(text)
        if len(text.encode(errors="replace")) <= props.TRACEBACK_BYTES_MAX:
            break
    return props.clean_traceback(text)
