"""Finds the data directories of other broker groups inside that of the first group."""

from dledger_py.storage.files import FileSystem
from dledger_py.storage.formats import Corrupt
from dledger_py.storage.hard_state import read_hard_state


def nested_groups(files: FileSystem, directory: str) -> list[str]:
    """Return the subdirectories that belong to the broker group of the same name."""
    try:
        names = files.list(directory)
    except OSError:
        return []
    return [name for name in names if _group_of(files, f"{directory}/{name}") == name]


def _group_of(files: FileSystem, directory: str) -> str | None:
    try:
        return read_hard_state(files, directory).identity.group
    except (OSError, Corrupt):
        return None
