"""The `rejoin` file, which records that an operator has given up a superseded member's log.

It contains the last term of that log, in decimal, so it does not apply to the log that a copy or a
promotion gives the member. A damaged file matches no log, and the operator repeats the command.
"""

from contextlib import closing
from typing import Final

from dledger_py.storage.files import FileSystem, replace_file

REJOIN_NAME: Final = "rejoin"
_BYTES_MAX: Final = 32


def mark_for_rejoin(files: FileSystem, directory: str, last_term: int) -> None:
    """Durably give up the log that ends in this term. **Raises** OSError if I/O fails."""
    replace_file(files, directory, REJOIN_NAME, b"%d\n" % last_term)


def is_marked_for_rejoin(files: FileSystem, directory: str, last_term: int) -> bool:
    """Check whether the log that ends in this term was given up. Read errors count as no."""
    try:
        with closing(files.open(f"{directory}/{REJOIN_NAME}")) as file:
            return file.pread(_BYTES_MAX, 0) == b"%d\n" % last_term
    except OSError:
        return False
