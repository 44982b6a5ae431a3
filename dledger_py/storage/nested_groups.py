"""Finds the data directories of other broker groups inside that of the first group."""

from dledger_py.storage.files import FileSystem
from dledger_py.storage.formats import Corrupt, segment_start
from dledger_py.storage.hard_state import read_hard_state
from dledger_py.storage.log_replacement import INCOMING_NAME


def nested_groups(files: FileSystem, directory: str) -> list[str]:
    """Return the subdirectories that belong to the broker group of the same name."""
    names = _names_in(files, directory)
    return [name for name in names if _group_of(files, f"{directory}/{name}") == name]


def damaged_groups(files: FileSystem, directory: str) -> list[str]:
    """Return the subdirectories that have a log, but no readable record of its broker group."""
    return [
        name
        for name in _names_in(files, directory)
        if name != INCOMING_NAME
        and any(segment_start(file) is not None for file in _names_in(files, f"{directory}/{name}"))
        and _group_of(files, f"{directory}/{name}") is None
    ]


def _names_in(files: FileSystem, directory: str) -> list[str]:
    try:
        return files.list(directory)
    except OSError:
        return []


def _group_of(files: FileSystem, directory: str) -> str | None:
    try:
        return read_hard_state(files, directory).identity.group
    except OSError, Corrupt:
        return None
