"""Text files in any common encoding are either read correctly or rejected with advice."""

import pytest

from dledger_py.readers.text_files import NotText, decode_text, read_text

TEXT = '# Größe 集群\nname = "Café"\n'


@pytest.mark.parametrize("ends", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    "encoding, mark",
    [
        ("utf-8", b""),
        ("utf-8", b"\xef\xbb\xbf"),
        ("utf-16-le", b""),
        ("utf-16-le", b"\xff\xfe"),
        ("utf-16-be", b""),
        ("utf-16-be", b"\xfe\xff"),
        ("utf-32-le", b"\xff\xfe\0\0"),
        ("utf-32-be", b""),
    ],
)
def test_file_is_read_the_same_in_every_unicode_encoding(encoding, mark, ends) -> None:
    assert TEXT == decode_text(mark + TEXT.replace("\n", ends).encode(encoding))


def test_empty_file_is_an_empty_string() -> None:
    assert "" == decode_text(b"") == decode_text(b"\xef\xbb\xbf") == decode_text(b"\xff\xfe")


def test_byte_order_marks_of_joined_files_are_removed() -> None:
    assert "a\nb\n" == decode_text("a\r\n".encode("utf-16") + "b\r\n".encode("utf-16"))


@pytest.mark.parametrize(
    "line, page",
    [
        ('name = "Café"', "cp1252"),
        ("name = “broker-a”", "cp1252"),
        ("# имя кластера", "cp1251"),
        ("# 消息队列集群的名字", "gbk"),
        ("# クラスタの名前", "cp932"),
        ("# 클러스터 이름", "cp949"),
    ],
)
def test_legacy_code_page_is_rejected_with_the_line_number(line, page) -> None:
    with pytest.raises(NotText) as refusal:
        decode_text(f"vip = true\r\n{line}\r\nnode = 'n0'\r\n".encode(page))

    assert str(refusal.value).startswith("line 2: invalid UTF-8; save the file as UTF-8")


@pytest.mark.parametrize(
    "data, reason",
    [
        (b"a = 1\nb = 2\n\0\0\0\0", "line 3: found a NUL byte"),
        (b"\0" * 512, "line 1: found a NUL byte"),
        (b"a = 1\nb\0 = 2\n", "line 2: found a NUL byte"),
        (b"a = 1\n" + "b = 2\n".encode("utf-16-le"), "line 2: found a NUL byte"),
        ("a = 1\nb\n".encode("utf-16")[:-1], "line 2: invalid UTF-16-LE"),
        (b"\xef\xbb\xbfa\rb\r\x81", "line 3: invalid UTF-8"),
    ],
)
def test_corrupt_file_is_rejected_with_the_position_of_the_error(data: bytes, reason: str) -> None:
    with pytest.raises(NotText) as refusal:
        decode_text(data)

    assert reason in str(refusal.value)


def test_oversized_file_is_not_read(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("dledger_py.readers.text_files.FILE_BYTES_MAX", 1 << 20)
    path = tmp_path / "log"
    path.write_bytes(b"a" * ((1 << 20) + 1))

    with pytest.raises(NotText, match="larger than 1 MiB"):
        read_text(path)
