"""Reads entries near a position of the log to find out how old that part of the log is."""

from typing import Any, Final, Protocol

from dledger_py.broker.state.codec import decode_command, first_record_at
from dledger_py.ledger.errors import as_fail_stop
from dledger_py.storage import Corrupt
from dledger_py.storage.formats import KIND_COMMAND

FIRST_MESSAGE_WITHIN_BYTES: Final = 64 * 1024
"""How far from the log's beginning its oldest message is looked for: topics come first."""

STAMP_WITHIN_BYTES: Final = 256 * 1024
"""How far from a boundary a stamped entry is looked for: few entries have no stamp."""


class EntrySource(Protocol):
    """The entries of a log."""

    def read(self, first_index: int, max_bytes: int) -> tuple[Any, ...]: ...


def stamp_behind(of: EntrySource, index: int) -> int | None:
    """When the first stamped entry behind this one was; None if there is none nearby. Blocks.
    **Raises** FailStop."""
    for entry in _read(of, index + 1, STAMP_WITHIN_BYTES):
        if entry.kind == KIND_COMMAND:
            return decode_command(entry.payload).stamped_ms
    return None


def first_message(of: EntrySource, first_index: int) -> int | None:
    """The log position of the oldest message, looked for near the log's beginning. Blocks.
    **Raises** FailStop."""
    for entry in _read(of, first_index, FIRST_MESSAGE_WITHIN_BYTES):
        if entry.kind == KIND_COMMAND and (at := first_record_at(entry.payload)) is not None:
            return int(entry.payload_position + at)
    return None


def _read(of: EntrySource, first_index: int, max_bytes: int) -> tuple[Any, ...]:
    """Nothing if this entry is not there."""
    try:
        return of.read(first_index, max_bytes)
    except LookupError:
        return ()
    except (Corrupt, OSError) as error:
        raise as_fail_stop(error, f"the log cannot be read: {error}") from error
