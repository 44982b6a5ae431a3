"""Decodes the text files that people write or edit.

These files should be UTF-8. UTF-16 and UTF-32 are also accepted, because they can be detected
reliably. A byte-order mark is optional, and any style of line ending is allowed. A legacy code page
cannot be detected reliably, so such a file is rejected. The error gives the line and suggests a
likely code page (see `code_pages`).
"""

import codecs
import io
import os
import stat
import sys
from pathlib import Path
from typing import Final

from dledger_py.readers.code_pages import likely_code_pages

FILE_BYTES_MAX: Final = 16 << 20
"""The maximum size of a text file. A typical configuration file is a few kilobytes."""

SHOWN_MAX: Final = 60
"""The maximum number of characters of a line that an error message quotes."""

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    # Check UTF-32 before UTF-16, because their marks start with the same bytes.
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)

_UNMARKED: Final = (
    ((False, True, True, True), "utf-32-le"),
    ((True, True, True, False), "utf-32-be"),
    ((False, True, False, True), "utf-16-le"),
    ((True, False, True, False), "utf-16-be"),
)
"""For each encoding, the pattern of zeros in the first four bytes of a file.

The patterns assume that the text starts with two ASCII characters.
"""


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


def read_text(path: Path, *, is_secret: bool = False) -> str:
    """Read and decode a text file, converting all line endings to line feeds.

    **Blocks** on file I/O. **Raises** OSError if the file cannot be read, and NotText if it cannot
    be decoded.
    """
    return decode_text(read_file(path), is_secret=is_secret)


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


def decode_text(data: bytes, *, is_secret: bool = False) -> str:
    """Decode a text file, converting line endings to line feeds.

    **Raises** NotText on failure. If the file *is_secret*, the error reveals none of its contents.
    """
    mark, encoding = marked_encoding(data)
    encoding = encoding or unmarked_encoding(data)
    content = data[len(mark) :]
    if encoding == "utf-8":
        text = _utf8(content, is_secret)
    else:
        try:
            text = content.decode(encoding)
        except UnicodeDecodeError as error:
            raise NotText(
                f"invalid {encoding.upper()} at byte {len(mark) + error.start} ({error.reason}); "
                "save the file as UTF-8"
            ) from None
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    if "\0" in text:
        raise NotText(_describe_nul_bytes(text))
    return text


def write_utf8() -> None:
    """Make standard output and standard error use UTF-8, regardless of the locale.

    The process prints TOML and JSON, which are UTF-8 by definition.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and codecs.lookup(stream.encoding).name != "utf-8":
            stream.reconfigure(encoding="utf-8")


def marked_encoding(data: bytes) -> tuple[bytes, str]:
    """Return the leading byte-order mark and its encoding. Both are empty if there is no mark."""
    return next(((mark, name) for mark, name in _MARKS if data.startswith(mark)), (b"", ""))


def unmarked_encoding(data: bytes) -> str:
    """Detect the encoding of text that has no BOM and starts with two ASCII characters."""
    zeros = tuple(byte == 0 for byte in data[:4])
    return next((encoding for pattern, encoding in _UNMARKED if pattern == zeros), "utf-8")


def _utf8(data: bytes, is_secret: bool) -> str:
    try:
        return data.decode("utf-8")
    except UnicodeDecodeError as error:
        valid_prefix = data[: error.start].replace(b"\r\n", b"\n").replace(b"\r", b"\n")
        line = valid_prefix.count(b"\n") + 1
        if is_secret:
            raise NotText(f"line {line}: invalid UTF-8; save the file as UTF-8") from None
        start = max(data.rfind(b"\n", 0, error.start), data.rfind(b"\r", 0, error.start)) + 1
        line_bytes = data[start:].splitlines()[0]
        problem = f"line {line}: byte {data[error.start]:#04x} is not UTF-8"
        pages = likely_code_pages(data)
        if not pages:
            raise NotText(
                f"{problem}; save the file as UTF-8 (in the editor's 'Save as')"
            ) from error
        candidates = " or ".join(
            f"{page} (the line reads {line_bytes.decode(page, 'replace').strip()[:SHOWN_MAX]!r})"
            for page in pages
        )
        raise NotText(
            f"{problem}. The file was probably saved in the code page {candidates}. Convert it to "
            f"UTF-8 with the editor's 'Save as', or with iconv -f {pages[0]} -t UTF-8"
        ) from error


def _describe_nul_bytes(text: str) -> str:
    line = text.count("\n", 0, text.index("\0")) + 1
    if not text.strip("\0"):
        return (
            "the file contains only NUL bytes, so its content was lost (power failure or full "
            "disk); restore the file"
        )
    if not text[text.index("\0") :].strip("\0\n"):
        return (
            f"line {line}: the rest of the file consists of NUL bytes, so part of it may be "
            "missing (power failure or full disk); check the end of the file and save it again"
        )
    return f"line {line}: found a NUL byte, so the file is damaged or is not a text file"
