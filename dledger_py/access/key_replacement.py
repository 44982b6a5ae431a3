"""Replaces a key file, for the servers and for the command that rotates the key.

Invariants: a file is replaced only if it has the contents that the writer expects, even if several
processes share it. The replacement is atomic and durable, and keeps the file's owner and mode.
"""

import errno
import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dledger_py.access.cluster_keys import ClusterKeys


class UnexpectedKeys(ValueError):
    """Refused: the file does not have the contents that were to be replaced."""


def replace_keys(path: Path, keys: ClusterKeys, *, expected: str) -> None:
    """Write *keys* to a file that has the fingerprint *expected*, unless it already has them.

    **Blocks** on file I/O. **Raises** UnexpectedKeys, ValueError if the file is unusable, and
    OSError if it cannot be written.
    """
    path = path.resolve()
    with _locked(path) as status:
        found = ClusterKeys.read(path)
        if found.text == keys.text:
            return
        if found.fingerprint not in (expected, keys.fingerprint):
            raise UnexpectedKeys(f"{path} has other keys than the rotation expects")
        if not status.st_mode & stat.S_IWUSR:  # A rename would ignore this.
            raise PermissionError(errno.EACCES, "Read-only file")
        descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
        try:
            with open(descriptor, "wb") as file:
                os.fchown(descriptor, status.st_uid, status.st_gid)
                os.fchmod(descriptor, stat.S_IMODE(status.st_mode))
                file.write(keys.text.encode())
                file.flush()
                os.fsync(descriptor)
            os.replace(temporary, path)
        except BaseException:
            Path(temporary).unlink(missing_ok=True)
            raise
        directory = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


@contextmanager
def _locked(path: Path) -> Iterator[os.stat_result]:
    """Lock the file that is currently at *path*, and return its status."""
    import fcntl  # Windows lacks it, and runs the other commands.

    while True:
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            status = os.fstat(file.fileno())
            if os.path.samestat(status, path.stat()):  # Otherwise, it was replaced meanwhile.
                yield status
                return
