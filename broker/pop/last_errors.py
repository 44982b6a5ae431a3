"""Reads the errors of popped messages, which `ReturnWithErrors` leaves in the log."""

from dledger_py.broker.state.handles import StoredError
from dledger_py.broker.store.message_reader import ReadableLog
from dledger_py.remoting.wire.properties import clean_reason


def read_error(log: ReadableLog, error: StoredError | None, *, nowait: bool) -> str:
    """Return an error's text, which is empty if there is none or its log entry has been trimmed.

    **Blocks** on the disk. With `nowait`, it raises `BlockingIOError` instead.
    """
    if error is None:
        return ""
    try:
        return clean_reason(log.read_bytes(*error, nowait=nowait).decode(errors="replace"))
    except LookupError:
        return ""
