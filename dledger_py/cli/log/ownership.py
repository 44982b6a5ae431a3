"""Keeps a data directory usable by its server after root has written to it."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def keeping_owner(directory: str) -> Iterator[None]:
    """If this is root, give the files that the block creates to the owner of the directory.

    They are private, so the server could not read them otherwise. A new directory gets the owner of
    the nearest existing one.
    """
    path = Path(directory).resolve()
    owner = next(candidate for candidate in (path, *path.parents) if candidate.exists()).stat()
    if os.geteuid() != 0 or owner.st_uid == 0:
        yield
        return
    before = _owned_by_root(path)
    try:
        yield
    finally:
        for created in _owned_by_root(path) - before:
            os.lchown(created, owner.st_uid, owner.st_gid)


def _owned_by_root(directory: Path) -> set[Path]:
    """Return root's files in the directory, and its directories on the way there."""
    paths = (*directory.parents, directory, *directory.rglob("*"))
    return {path for path in paths if os.path.lexists(path) and path.lstat().st_uid == 0}
