"""Lists the directories of Apache's store."""

from pathlib import Path

from dledger_py.migration.errors import UnreadableStore


def list_directory(path: Path) -> list[Path]:
    """Return a directory's entries, or an empty list if there is no such directory.

    **Raises** UnreadableStore if it cannot be read. `Path.glob` would treat it as empty.
    """
    try:
        return list(path.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []
    except OSError as error:
        raise UnreadableStore(path, f"cannot read the directory ({error.strerror})") from error
