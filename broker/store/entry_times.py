"""Estimates the age of a log entry from nearby timestamps and messages."""

from typing import Final, NamedTuple

from dledger_py.broker.state.codec import first_record_at, timestamp_of
from dledger_py.ledger.errors import as_fail_stop
from dledger_py.storage import Corrupt, Log, StoredEntry
from dledger_py.storage.formats import KIND_COMMAND

MESSAGE_SEARCH_BYTES: Final = 64 * 1024
"""How far to search from the start of the log for the oldest message. The first entries create
topics and contain no messages.
"""

TIMESTAMP_SEARCH_BYTES: Final = 256 * 1024
"""How far to search forward for a timestamp. Almost all entries have one."""

PROBE_BYTES: Final = 4096
"""How far each step of a binary search reads. It only has to skip a few of Raft's own entries."""


class CommandPlace(NamedTuple):
    """The timestamp of a command, and the log position after it."""

    stamped_ms: int
    end_position: int


def timestamp_after(log: Log, index: int) -> int | None:
    """Return the timestamp of the first command after `index`, or None if none is nearby.

    This function blocks. **Raises** `FailStop` if the log cannot be read.
    """
    command = command_after(log, index, TIMESTAMP_SEARCH_BYTES)
    return None if command is None else command.stamped_ms


def command_after(log: Log, index: int, search_bytes: int = PROBE_BYTES) -> CommandPlace | None:
    """Find the first command after `index`, like `timestamp_after`."""
    for entry in read_entries(log, index + 1, search_bytes):
        if entry.kind == KIND_COMMAND and (stamped_ms := timestamp_of(entry.payload)) is not None:
            return CommandPlace(stamped_ms, entry.payload_position + len(entry.payload))
    return None


def first_message(log: Log, first_index: int) -> int | None:
    """Return the log position of the oldest message, or None if it is not near `first_index`.

    This function blocks. **Raises** `FailStop` if the log cannot be read.
    """
    for entry in read_entries(log, first_index, MESSAGE_SEARCH_BYTES):
        if (
            entry.kind == KIND_COMMAND
            and (record_offset := first_record_at(entry.payload)) is not None
        ):
            return entry.payload_position + record_offset
    return None


def read_entries(log: Log, first_index: int, max_bytes: int) -> tuple[StoredEntry, ...]:
    """Return the entries starting at `first_index`, or () if that entry does not exist."""
    try:
        return log.read(first_index, max_bytes)
    except LookupError:
        return ()
    except (Corrupt, OSError) as error:
        raise as_fail_stop(error, f"cannot read the log: {error}") from error
