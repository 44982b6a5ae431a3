"""The binary ("ROCKETMQ") header, which has 21 fixed bytes, a remark and a map of strings.

The code field has 16 bits, so the pop-related codes arrive truncated. Unlike Java, this module
restores them with `TRUNCATED_CODES`. Empty strings are lost, as in Java: they are not written, and
a length of zero is read as null.

Source: RocketMQSerializable.
"""

from collections.abc import Iterator
from struct import Struct as Layout
from struct import error as StructError

from msgspec.json import decode as json_decode

from dledger_py.remoting.wire.codes import OUR_VERSION, TRUNCATED_CODES, LanguageCode
from dledger_py.remoting.wire.headers import Frame, FrameError

_FIXED = Layout(">hBhiii")  # code, language, version, opaque, flag, remark length
_LENGTH = Layout(">i")
_KEY_LENGTH = Layout(">h")
_LANGUAGES = {code.value: code.name for code in LanguageCode}
_LANGUAGE_CODES = {code.name: code.value for code in LanguageCode}
_OTHER = LanguageCode.OTHER

assert _FIXED.size + _LENGTH.size == 21


def decode(header: memoryview) -> Frame:
    """Decode a binary header into a frame without a body.

    **Raises** FrameError if the header is malformed.
    """
    try:
        code, language, version, opaque, flag, remark_size = _FIXED.unpack_from(header)
        position = _FIXED.size
        remark = str(_slice(header, position, remark_size), "utf-8") if remark_size else None
        position += remark_size
        (ext_size,) = _LENGTH.unpack_from(header, position)
        ext = _slice(header, position + 4, ext_size)
        fields = dict(_entries(ext))
    except (StructError, UnicodeDecodeError) as error:
        raise FrameError(f"malformed binary header: {error}") from error
    if not flag & 1:
        code = TRUNCATED_CODES.get(code, code)
    return Frame(code, flag, opaque, version, _LANGUAGES.get(language, "OTHER"), remark, fields)


def encode(code: int, flag: int, opaque: int, fields: bytes, remark: str | None) -> bytes:
    """Encode the header of an outgoing frame.

    `fields` is a serialised JSON object, in the format that the JSON header encoder accepts.
    """
    entries: dict[str, str] = json_decode(fields, type=dict[str, str]) if fields else {}
    return _encode(code, LanguageCode.PYTHON, OUR_VERSION, opaque, flag, remark, entries)


def encode_frame(frame: Frame) -> bytes:
    """Encode the header of `frame`, keeping its language and version."""
    language = _LANGUAGE_CODES.get(frame.language, _OTHER)
    return _encode(
        frame.code, language, frame.version, frame.opaque, frame.flag, frame.remark, frame.fields
    )


def _encode(
    code: int,
    language: int,
    version: int,
    opaque: int,
    flag: int,
    remark: str | None,
    fields: dict[str, str],
) -> bytes:
    remark_bytes = remark.encode() if remark else b""
    parts: list[bytes] = []
    for key, value in fields.items():
        if key and value:
            name, content = key.encode(), value.encode()
            parts += (_KEY_LENGTH.pack(len(name)), name, _LENGTH.pack(len(content)), content)
    ext = b"".join(parts)
    fixed_part = _FIXED.pack(
        _int16(code), language, _int16(version), opaque, flag, len(remark_bytes)
    )
    return b"".join((fixed_part, remark_bytes, _LENGTH.pack(len(ext)), ext))


def _int16(value: int) -> int:
    """Return the low 16 bits as a signed number, like Java's cast to short."""
    return (value & 0xFFFF) - ((value & 0x8000) << 1)


def _slice(header: memoryview, position: int, size: int) -> memoryview:
    if size < 0 or position + size > len(header):
        raise FrameError(
            f"malformed binary header: a field of {size} bytes at position {position} does not "
            f"fit in {len(header)} bytes"
        )
    return header[position : position + size]


def _entries(ext: memoryview) -> Iterator[tuple[str, str]]:
    position = 0
    while position < len(ext):
        (key_size,) = _KEY_LENGTH.unpack_from(ext, position)
        key = _slice(ext, position + 2, key_size)
        position += 2 + key_size
        (value_size,) = _LENGTH.unpack_from(ext, position)
        value = _slice(ext, position + 4, value_size)
        position += 4 + value_size
        if key_size and value_size:
            yield str(key, "utf-8"), str(value, "utf-8")
