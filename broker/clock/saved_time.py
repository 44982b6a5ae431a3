"""Saves the group time in the data directory, so that a wrong wall clock is detected at startup.

The file is only a hint. If it is missing, the member uses the newest timestamp in its log. A
failure to write the file is logged and otherwise ignored.
"""

from contextlib import closing, suppress
from typing import Final

import msgspec
import structlog
from attrs import frozen

from dledger_py.broker.state.codec import timestamp_of
from dledger_py.broker.state.errors import CannotApply
from dledger_py.storage import Corrupt, FileSystem, Log
from dledger_py.storage.checked_json import add_checksum, verified
from dledger_py.storage.files import replace_file
from dledger_py.storage.formats import KIND_COMMAND

log = structlog.get_logger()

FILE_NAME: Final = "clock.json"
FILE_BYTES_MAX: Final = 64 * 1024  # The largest valid file is about 4 KiB.
SEARCH_ENTRIES_MAX: Final = 64  # Almost every entry has a timestamp.


@frozen(kw_only=True)
class ClockStep:
    """An unconfirmed forward step in the group time (see `group_clock`)."""

    to_ms: int
    size_ms: int


@frozen(kw_only=True)
class SavedTime:
    """The group time and the machine's uptime at one moment."""

    time_ms: int
    uptime_ms: int
    boot_id: str = ""
    agreed: bool = False
    """Whether the time had been synchronised with the wall clocks of a majority."""
    steps: tuple[ClockStep, ...] = ()


def load_time(files: FileSystem, directory: str) -> SavedTime | None:
    """Read the saved time, or return None if there is no usable file. This function blocks."""
    try:
        with closing(files.open(f"{directory}/{FILE_NAME}")) as file:
            return msgspec.json.decode(verified(file.pread(FILE_BYTES_MAX, 0)), type=SavedTime)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        log.warning("clock.not_loaded", file=FILE_NAME, reason=str(error))
        return None


def newest_timestamp(entries: Log, up_to: int | None = None) -> int | None:
    """Return the timestamp of the last command, or None if the newest entries contain no commands.

    Entries after `up_to`, and those that have not been written yet, are ignored. This function
    blocks.
    """
    last_index = entries.last_index if up_to is None else up_to
    first_index = max(entries.first_index, last_index - SEARCH_ENTRIES_MAX)
    for index in range(last_index, first_index - 1, -1):
        # Damage can be ignored here, because other readers of the log report it.
        with suppress(LookupError, Corrupt, OSError, CannotApply):
            entry = entries.read(index, 1)[0]
            if entry.kind == KIND_COMMAND and (stamped_ms := timestamp_of(entry.payload)):
                return stamped_ms
    return None


def save_time(files: FileSystem, directory: str, saved: SavedTime) -> None:
    """Replace the saved time. This function blocks."""
    try:
        replace_file(files, directory, FILE_NAME, add_checksum(msgspec.json.encode(saved)))
    except OSError as error:
        log.warning("clock.not_saved", file=FILE_NAME, reason=str(error))
