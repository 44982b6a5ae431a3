"""The reason for a failed attempt, together with the traceback of the error that caused it."""

from traceback import format_exception
from typing import Final, Self

from dledger_py.remoting.wire import properties as props

FRAME_LIMITS: Final = (None, -12, -4, -1)
"""How many frames of each exception to try. A negative limit keeps the innermost frames."""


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


def traceback_of(reason: str | None) -> str | None:
    """Return the traceback of a reason, or None if it has none."""
    return reason.traceback or None if isinstance(reason, Failure) else None


def _format(error: BaseException) -> str:
    """Format an error and its causes. If the text is too long, each of them loses outer frames."""
    for limit in FRAME_LIMITS:
        parts = format_exception(error, limit=limit)
        text = "".join(
            part if len(part) <= props.REASON_BYTES_MAX else part[: props.REASON_BYTES_MAX] + "…\n"
            for part in parts
        )
        if len(text.encode(errors="replace")) <= props.TRACEBACK_BYTES_MAX:
            break
    return props.clean_traceback(text)
