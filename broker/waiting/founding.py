"""The empty file `<broker_name>.founded`, which keeps a process from founding its group again.

With this file, a process behaves as if `ledger.join` were set. It is in the machine's `data_dir`,
so it outlives the group's own files.

Invariants:
- The file is created only once the group has committed a configuration, or when the member is
  discarded. A founder that crashes earlier is still a founder.
- A group that has always had one member has no file, so deleting its data starts it afresh.

All functions that take `files` block, and **raise** OSError if I/O fails.
"""

from contextlib import suppress
from pathlib import Path

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.storage import FileSystem


def record_path(config: BrokerConfig) -> Path:
    """Return the path of the group's file."""
    has_subdirectory = config.machine_groups and config.group_number != 0
    directory = config.data_dir.parent if has_subdirectory else config.data_dir
    return directory / f"{config.broker_name}.founded"


def record_founding(files: FileSystem, config: BrokerConfig) -> None:
    """Durably record that the group exists."""
    create_mark(files, record_path(config))


def is_founded(files: FileSystem, config: BrokerConfig) -> bool:
    return has_mark(files, record_path(config))


def create_mark(files: FileSystem, path: Path) -> None:
    """Durably create an empty file, unless it exists."""
    with suppress(FileExistsError):
        files.create(str(path)).close()
    files.fsync_directory(str(path.parent))


def has_mark(files: FileSystem, path: Path) -> bool:
    try:
        return path.name in files.list(str(path.parent))
    except FileNotFoundError, NotADirectoryError:
        return False
