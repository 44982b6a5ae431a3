"""Decodes the text files that people write or edit.

These files may be UTF-8, UTF-16 or UTF-32, with or without a byte-order mark, and with any style of
line ending. A file in a legacy code page is rejected, because its code page cannot be known.

Invariant: error messages never quote the file, which may contain a secret.
"""

import codecs
import io
import json
import os
import stat
import sys
from pathlib import Path
from typing import Final

FILE_BYTES_MAX: Final = 16 << 20
"""The maximum size of a text file. A typical configuration file is a few kilobytes."""

PEM_ADVICE: Final = (
    "a PEM file must be saved as UTF-8, with complete, unindented blocks from -----BEGIN to "
    "-----END; convert a DER, PKCS #12 or JKS file to PEM"
)
"""The advice for a file that OpenSSL has rejected. OpenSSL's own errors rarely give a cause."""


class NotText(ValueError):
    """Raised when a file cannot be decoded reliably. The message gives the location and a fix."""


def read_file(path: Path, bytes_max: int | None = None) -> bytes:
    """Read the bytes of a text file, to be passed to `decode_text`.

    **Blocks** on file I/O. **Raises** OSError if the file cannot be read, and NotText if it is too
    large.
    """
    bytes_max = bytes_max or FILE_BYTES_MAX
    with path.open("rb") as file:
        data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise NotText(
            f"the file is larger than {bytes_max >> 20} MiB; check that this is the right file"
        )
    return data


def read_text(path: Path) -> str:
    """Read and decode a text file, converting all line endings to line feeds.

    **Blocks** on file I/O. **Raises** OSError if the file cannot be read, and NotText if it cannot
    be decoded.
    """
    return decode_text(read_file(path))


def check_private(name: str, status: os.stat_result) -> None:
    """Raise ValueError if other users can access a secret file. The message starts with *name*.

    A file owned by root may be group-readable, because Kubernetes and systemd mount secrets with
    those permissions.
    """
    mode = stat.S_IMODE(status.st_mode)
    if os.name == "posix" and mode & (0o037 if status.st_uid == 0 else 0o077):
        raise ValueError(
            f"{name} is accessible to other users (mode {mode:o}); run chmod 600 on the file, or "
            "mount the Kubernetes secret with defaultMode 0440"
        )


def decode_text(data: bytes, *, errors: str = "strict") -> str:
    """Decode a text file, converting line endings to line feeds.

    *errors* is passed to `bytes.decode`. **Raises** NotText on failure.
    """
    try:
        text = _with_line_feeds(data.decode(json.detect_encoding(data), errors))
    except UnicodeDecodeError as error:
        valid_text = _with_line_feeds(error.object[: error.start].decode(error.encoding, "replace"))
        line = valid_text.count("\n") + 1
        raise NotText(
            f"line {line}: invalid {error.encoding.upper()}; save the file as UTF-8, or restore "
            "it if it is damaged"
        ) from None
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise NotText(
            f"line {line}: found a NUL byte, so the file is damaged, mixes two encodings or is "
            "not a text file; restore it, or save it as UTF-8"
        )
    # A file that was joined from several can have a byte-order mark at the start of each part.
    return text.replace("\n\ufeff", "\n")


def write_utf8() -> None:
    """Make standard output and standard error use UTF-8, regardless of the locale.

    The process prints TOML and JSON, which are UTF-8 by definition.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and codecs.lookup(stream.encoding).name != "utf-8":
            stream.reconfigure(encoding="utf-8")


def _with_line_feeds(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")
