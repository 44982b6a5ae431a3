"""The `refused` file, which prevents a member from starting with this data directory.

The file is written when the broker group has permanently rejected the member. This happens if
another process is running as this member, or if this member belongs to a larger group but has
bootstrapped a single-member group. If the rejected member started again, the other members might be
unable to distinguish it from the legitimate member.

The file contains the reason and the remedy, in UTF-8. An operator deletes the file after resolving
the conflict. `dledger log rescue` also deletes it, because that command turns the directory into a
new group.
"""

from contextlib import closing
from typing import Final

from dledger_py.storage.files import FileSystem, replace_file

REFUSAL_NAME: Final = "refused"
REASON_MAX_BYTES: Final = 4096


def write_refusal_file(files: FileSystem, directory: str, reason: str) -> None:
    """Durably write the `refused` file with this reason. **Raises** OSError if I/O fails."""
    replace_file(files, directory, REFUSAL_NAME, reason.encode()[:REASON_MAX_BYTES])


def read_refusal_file(files: FileSystem, directory: str) -> str | None:
    """Return the reason from the `refused` file, or None. **Raises** OSError if I/O fails."""
    try:
        file = files.open(f"{directory}/{REFUSAL_NAME}")
    except FileNotFoundError:
        return None
    with closing(file):
        return file.pread(REASON_MAX_BYTES, 0).decode(errors="replace").strip()


def remove_refusal_file(files: FileSystem, directory: str) -> None:
    """Durably remove the `refused` file, if it exists. **Raises** OSError if I/O fails."""
    if REFUSAL_NAME in files.list(directory):
        files.remove(f"{directory}/{REFUSAL_NAME}")
        files.fsync_directory(directory)
