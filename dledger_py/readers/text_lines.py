"""Splits a byte stream into lines as the data arrives. This module does no I/O.

UTF-16 and UTF-32 input is converted to UTF-8, and byte-order marks are removed. All other bytes are
left as they are, because a log in a legacy code page must pass through unchanged.

See also: `text_files` decodes complete files, which must be Unicode.
"""

import codecs
import json
from typing import Final

from attrs import define, field

from dledger_py.readers.text_files import NotText

_HEAD_BYTES: Final = 4
"""The number of bytes that `json.detect_encoding` examines."""


@define(eq=False)
class LineSplitter:
    """Returns each line as soon as it is complete, without its line feed."""

    _head: bytes | None = field(default=b"", init=False)
    """The bytes that have arrived so far, or None once the encoding is known."""
    _decoder: codecs.IncrementalDecoder | None = field(default=None, init=False)
    """The decoder for UTF-16 or UTF-32. Other input needs none."""
    _line: bytearray = field(factory=bytearray, init=False)
    _count: int = field(default=0, init=False)

    def feed(self, data: bytes) -> list[bytes]:
        """Add data and return the lines that it completes. Empty data marks the end of the stream.

        **Raises** NotText if the stream is UTF-16 or UTF-32, and the data is invalid.
        """
        at_eof = not data
        if self._head is not None:
            self._head += data
            if not at_eof and _is_too_short(self._head):
                return []
            data, self._head = self._head, None
            encoding = json.detect_encoding(data)
            if not encoding.startswith("utf-8"):
                self._decoder = codecs.getincrementaldecoder(encoding)()
        first, *others = self._as_utf8(data, at_eof).split(b"\n")
        self._line += first
        lines = []
        for start in others:
            lines.append(bytes(self._line))
            self._line = bytearray(start)
        if at_eof and self._line:
            # A carriage return ends a line only in a stream that has no line feed at all.
            lines += [bytes(self._line)] if self._count or lines else bytes(self._line).split(b"\r")
        self._count += len(lines)
        # Concatenated files can each start with a byte-order mark.
        return [line.removeprefix(codecs.BOM_UTF8) for line in lines]

    def _as_utf8(self, data: bytes, at_eof: bool) -> bytes:
        try:
            return self._decoder.decode(data, at_eof).encode() if self._decoder else data
        except UnicodeDecodeError as error:
            raise NotText(
                f"line {self._count + 1} or later: invalid {error.encoding.upper()} "
                f"({error.reason}); convert the input to UTF-8"
            ) from error


def _is_too_short(head: bytes) -> bool:
    """Check whether more bytes are needed to know the encoding.

    A short first line in UTF-8 is processed immediately, because more input may not arrive for a
    long time.
    """
    return len(head) < _HEAD_BYTES and (b"\0" in head or b"\n" not in head[1:])
