"""Writes and reads the files of `dledger site export`, which have one JSON object per line.

Invariants: A file gets its name only when it is finished and on disk, and never replaces another
one. Its last line is an `ExportEnd`, so a truncated copy is detected. That line has no count,
because operators may remove messages.
"""

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final, Literal

import msgspec

from dledger_py.client.errors import Refused
from dledger_py.readers.text_files import NotText
from dledger_py.readers.text_lines import LineSplitter
from dledger_py.remoting.commands.site_exports import ExportedMessage
from dledger_py.remoting.wire import properties as props

READ_BYTES: Final = 1 << 20
LINE_BYTES_MAX: Final = 64 << 20  # The largest message fits, even in Base64 and UTF-32.


class InvalidExport(Refused):
    """A file was refused because it is not a valid export."""


class ExportEnd(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The last line of a file."""

    export_version: Literal[1] = 1
    site: str
    missing: tuple[str, ...] = ()
    """Describes the messages that could not be exported."""
    fork_positions: dict[str, int] = msgspec.field(default_factory=dict)
    """The log position at which each broker group's logs diverge, where it is known."""


@contextmanager
def create_export(path: Path) -> Iterator[BinaryIO]:
    """Yield a file in a temporary folder, and move it to *path* if the block succeeds.

    **Raises** OSError if *path* exists or cannot be written.
    """
    try:
        if os.path.lexists(path):
            raise FileExistsError(errno.EEXIST, "the file exists; choose another name")
        with TemporaryDirectory(".partial", f"{path.name}.", path.parent) as folder:
            partial = Path(folder, "messages")
            partial.touch(0o600)
            with partial.open("wb") as file:
                yield file
                file.flush()
                os.fsync(file.fileno())
            path.touch(exist_ok=False)  # The name may have been taken in the meantime.
            partial.replace(path)
        directory = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from error


@contextmanager
def lock_export(path: Path) -> Iterator[None]:
    """Keep a second resend of the file from starting, because it would not see all of the first.

    **Raises** Refused if the file is locked.
    """
    with path.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Refused(f"another command is resending {path}") from None
        except OSError:  # Some network file systems lock only files that are open for writing.
            pass
        yield


def encode_line(value: ExportedMessage | ExportEnd) -> bytes:
    """Encode one line of a file."""
    return msgspec.json.encode(value) + b"\n"


def read_export(path: Path) -> Iterator[tuple[int, ExportedMessage | ExportEnd]]:
    """Yield each line with its number. **Raises** InvalidExport at the first invalid one."""
    value = None
    for number, line in enumerate(_lines(path), 1):
        if line.strip():
            try:
                value = _decode_line(line)
            except (ValueError, RecursionError, msgspec.MsgspecError) as error:
                raise InvalidExport(
                    f"{path}, line {number}: {error!s:.200}; expected one JSON object per line, as "
                    "written by 'dledger site export'"
                ) from error
            yield number, value
    if not isinstance(value, ExportEnd):
        raise InvalidExport(f"{path} is truncated: its last line must contain 'exportVersion'")


def _decode_line(line: bytes) -> ExportedMessage | ExportEnd:
    fields = msgspec.json.decode(line, type=dict)
    if "exportVersion" in fields:
        return msgspec.convert(fields, ExportEnd)
    message = msgspec.convert(fields, ExportedMessage)
    props.encode(message.properties)  # This rejects separator characters.
    is_half = message.properties.get(props.TRANSACTION_PREPARED, "").lower() == "true"
    if is_half != bool(message.transaction):
        raise ValueError(f"'transaction' and the property {props.TRANSACTION_PREPARED} disagree")
    return message


def _lines(path: Path) -> Iterator[bytes]:
    splitter, unfinished_bytes = LineSplitter(), 0
    with path.open("rb") as file:
        while unfinished_bytes <= LINE_BYTES_MAX:
            data = file.read(READ_BYTES)
            try:
                lines = splitter.feed(data)
            except NotText as error:
                raise InvalidExport(f"{path}, {error}") from error
            yield from lines
            if not data:
                return
            unfinished_bytes = 0 if lines else unfinished_bytes + len(data)
    raise InvalidExport(f"{path} has a line of more than {LINE_BYTES_MAX} bytes")
