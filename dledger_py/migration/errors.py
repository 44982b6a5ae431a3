"""The errors of a migration."""

from pathlib import Path


class MigrationRefused(Exception):
    """The migration step was refused. The message says what the operator can do about it."""


class UnreadableStore(MigrationRefused):
    """The import was refused because a file of the source is damaged or has an unknown format."""

    def __init__(self, path: Path, reason: str, position: int | None = None) -> None:
        location = path if position is None else f"{path}, byte {position}"
        super().__init__(f"{location}: {reason}")
