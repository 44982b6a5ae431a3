"""The JSON header, with a strict fast decoder and a tolerant fallback.

The fast decoder builds a `Frame` directly, and fails on any non-standard dialect. The fallback then
decodes the same bytes without a schema. It accepts unquoted numbers and booleans in extFields
(ali-ons and some C++ clients), null members (the Go client's empty header), a numeric language, and
numbers encoded as strings.

Source: RemotingCommand.decode with fastjson, which accepts all of these.
"""

from contextlib import suppress
from typing import Any, Final

from msgspec import DecodeError, ValidationError
from msgspec.json import Decoder
from msgspec.json import encode as json_encode

from dledger_py.remoting.wire.codes import LanguageCode
from dledger_py.remoting.wire.headers import Frame, FrameError

_decode_strict: Final = Decoder(Frame).decode
_decode_untyped: Final = Decoder().decode


def decode(header: bytes | memoryview) -> Frame:
    """Decode a JSON header into a frame without a body.

    **Raises** FrameError if the header is not a JSON object, or a number does not fit in 32 bits.
    """
    try:
        return _decode_strict(header)
    except ValidationError:
        return _decode_dialect(header)
    except (DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise FrameError(f"the frame header is not JSON: {error}") from error


def encode(frame: Frame) -> bytes:
    """Encode the header of `frame` with its members in Java's order, omitting absent members."""
    members: dict[str, Any] = {"code": frame.code}
    if frame.fields:
        members["extFields"] = frame.fields
    members |= {"flag": frame.flag, "language": frame.language, "opaque": frame.opaque}
    if frame.remark is not None:
        members["remark"] = frame.remark
    return json_encode(members | {"serializeTypeCurrentRPC": "JSON", "version": frame.version})


def _decode_dialect(header: bytes | memoryview) -> Frame:
    try:
        members = _decode_untyped(header)
    except (DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise FrameError(f"the frame header is not JSON: {error}") from error
    if not isinstance(members, dict):
        raise FrameError(f"the frame header is a JSON {type(members).__name__}, not an object")
    return Frame(
        code=_int32(members, "code"),
        flag=_int32(members, "flag"),
        opaque=_int32(members, "opaque"),
        version=_int32(members, "version"),
        language=_language(members.get("language")),
        remark=None if members.get("remark") is None else text(members["remark"]),
        fields=_fields(members.get("extFields")),
    )


def _int32(members: dict[str, Any], name: str) -> int:
    value = members.get(name)
    if value is None:
        return 0
    if isinstance(value, str) and len(value) <= 11:
        with suppress(ValueError):
            value = int(value)
    if isinstance(value, int) and not isinstance(value, bool) and -(2**31) <= value < 2**31:
        return value
    raise FrameError(f"header member {name} must be a 32-bit integer, not {str(value)[:40]!r}")


def _language(value: Any) -> str:
    """Return the name of a language given by name or number. As in Java, any value is accepted."""
    if isinstance(value, str):
        return value
    if isinstance(value, int) and 0 <= value < len(LanguageCode):
        return LanguageCode(value).name
    return LanguageCode.OTHER.name


def _fields(value: Any) -> dict[str, str]:
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise FrameError(f"header member extFields is a JSON {type(value).__name__}, not an object")
    return {key: text(item) for key, item in value.items() if item is not None}


def text(value: Any) -> str:
    """Convert a JSON value to a string as Java does, with `true` and `false` in lower case."""
    if isinstance(value, str):
        return value
    if value is True:
        return "true"
    if value is False:
        return "false"
    return json_encode(value).decode()
