"""The file `removed`, which tells offline tools that a data directory is out of date.

It contains the index of a committed configuration without the directory, as decimal text. It has no
effect once the log reaches that index, which happens only if the member is added again.

Both functions block, and **raise** OSError if I/O fails.
"""

from pathlib import Path
from typing import Final

from dledger_py.storage import FileSystem
from dledger_py.storage.files import replace_file

FILE_NAME: Final = "removed"


def record_removal(files: FileSystem, directory: Path, index: int) -> None:
    replace_file(files, str(directory), FILE_NAME, str(index).encode())


def is_removed(directory: Path, commit_index: int) -> bool:
    """Check whether the member has found out that it was removed after `commit_index`."""
    try:
        text = (directory / FILE_NAME).read_bytes()
    except FileNotFoundError:
        return False
    return not text.isdigit() or commit_index < int(text)
