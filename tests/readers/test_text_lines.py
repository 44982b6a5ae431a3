"""Lines are read as their author wrote them, whichever program saved the file."""

import pytest

from dledger_py.readers.text_files import NotText
from dledger_py.readers.text_lines import LineSplitter

LINES = ["first", "größe 订单 😀", "\u010a has the byte of a line feed"]
ENCODINGS = ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]


def split(data, chunk_bytes=1 << 16):
    splitter = LineSplitter()
    chunks = [data[at : at + chunk_bytes] for at in range(0, len(data), chunk_bytes)]
    lines = [line for chunk in (*chunks, b"") for line in splitter.feed(chunk)]
    return [line.rstrip(b"\r") for line in lines]


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_unicode_lines_become_utf8_without_a_byte_order_mark(encoding, mark):
    for line_end in ("\n", "\r\n", "\r"):
        for chunk_bytes in (1, 3, 1 << 16):
            data = (mark + line_end.join(LINES)).encode(encoding)
            assert [line.encode() for line in LINES] == split(data, chunk_bytes)


def test_byte_order_marks_of_concatenated_files_are_removed():
    assert [b"a", b"b"] == split("\ufeffa\n\ufeffb\n".encode())


@pytest.mark.parametrize(
    "lines",
    [
        ["größe".encode("latin-1"), "订单".encode("gbk")],
        [b"\xff", b"\xfe\x00\x01"],
        [b"ab\x00", b"cd\x00"],
        [b"10%\r100%", b"10%\r50%"],
    ],
)
def test_other_bytes_are_unchanged(lines):
    assert lines == split(b"\n".join(lines)) == split(b"\n".join(lines) + b"\n")


def test_a_short_first_line_is_not_held_back():
    assert [b"a"] == LineSplitter().feed(b"a\n")


@pytest.mark.parametrize("damage", [b"x", b"\x00\xd8x\x00\n\x00"])
def test_corrupt_utf16_is_rejected_after_the_preceding_lines_are_returned(damage):
    splitter = LineSplitter()

    assert [b"good"] == splitter.feed("\ufeffgood\nbad".encode("utf-16-le"))
    with pytest.raises(NotText, match="line 2 or later: invalid UTF-16-LE"):
        splitter.feed(damage) + splitter.feed(b"")
