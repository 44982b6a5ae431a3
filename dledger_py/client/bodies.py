"""Converts text and JSON values to message bodies and back, and compresses bodies.

Pydantic models are recognised by their methods, so this module never imports pydantic.
"""

from collections.abc import Callable
from enum import Enum
from functools import lru_cache
from json import JSONEncoder
from typing import Any, Final

import msgspec

from dledger_py.client.errors import UnsupportedCompression
from dledger_py.remoting.wire import compression as formats
from dledger_py.remoting.wire.compression import Compression

BODY_BYTES_MAX: Final = 4 * 1024 * 1024
"""The maximum size of a body before compression, or of a batch. This is RocketMQ's default."""

INFLATED_BYTES_MAX: Final = 64 * 1024 * 1024
"""The maximum size of a decompressed body. This limit prevents a small malicious message from
exhausting memory.
"""

_SECRET_MASK: Final = '"**********"'
"""What pydantic writes instead of a `SecretStr` or `SecretBytes`."""


class _Omitted(Enum):
    NO_JSON = "NO_JSON"

    def __repr__(self) -> str:
        return self.name


NO_JSON: Final = _Omitted.NO_JSON
"""The default of `json=`. It cannot be None, because None is the JSON value `null`."""


def encode_body(body: bytes | str | None, json: object = NO_JSON) -> bytes:
    """Return the bytes of a message that was given either *body* or *json*.

    **Raises** TypeError if it has neither or both, or if a value has an unsupported type. Raises
    ValueError if the result is too large, if text contains a lone surrogate, or if a number is NaN
    or infinite.
    """
    if json is not NO_JSON:
        if body is not None:
            raise TypeError("a message cannot have both a body and json=; pass only one of them")
        body = _encode_json(json)
    elif type(body) is not bytes:
        body = _as_bytes(body)
    if len(body) > BODY_BYTES_MAX:
        raise ValueError(
            f"message body size ({len(body)} bytes) exceeds the limit of {BODY_BYTES_MAX} bytes"
        )
    return body


def _as_bytes(body: object) -> bytes:
    if isinstance(body, str):
        return checked_text("the message body", body).encode()
    if isinstance(body, bytes | bytearray | memoryview):
        return bytes(body)
    if body is None:
        raise TypeError("the message has no body; pass bytes, a str or json=")
    raise TypeError(
        f"the message body must be bytes or a str, not {type(body).__name__}; use json= to send "
        "other values as JSON"
    )


def checked_text(what: str, text: str) -> str:
    """Return *text*, or raise ValueError if it cannot be encoded as UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        excerpt = text[max(0, error.start - 40) : error.start + 40]
        raise ValueError(
            f"{what} {excerpt!r} contains the lone surrogate U+{ord(text[error.start]):04X} at "
            f"index {error.start}, which UTF-8 cannot encode. The usual cause is a truncated "
            "emoji, or a file name or argument in another encoding. Decode the source with the "
            "correct encoding, or remove the character"
        ) from None
    return text


def _encode_model(value: Any) -> msgspec.Raw:
    if isinstance(value, type) or not hasattr(value, "model_dump_json"):
        raise TypeError(
            f"json= cannot encode a value of type {type(value).__name__}; use dicts, lists, "
            "dataclasses, or attrs, msgspec or pydantic objects"
        )
    # By default, a model is validated by its aliases.
    text = value.model_dump_json(by_alias=True)
    if _SECRET_MASK in text and _has_secret(value.model_dump()):
        raise TypeError(
            f"json= would send a secret in {type(value).__name__} as {_SECRET_MASK}; exclude that "
            "field, or reveal it with a field_serializer that calls get_secret_value()"
        )
    return msgspec.Raw(text)


def _has_secret(value: object) -> bool:
    if isinstance(value, dict):
        return _has_secret([*value.items()])
    if isinstance(value, list | tuple | set | frozenset):
        return any(map(_has_secret, value))
    return hasattr(value, "get_secret_value")


def _fields_of_model(value: Any) -> object:
    """Return a model's fields, unless its settings say how to write NaN and infinity."""
    is_model = hasattr(value, "model_dump")
    return value.model_dump() if is_model and "ser_json_inf_nan" not in value.model_config else None


_ENCODER: Final = msgspec.json.Encoder(enc_hook=_encode_model)
_STRICT_ENCODER: Final = JSONEncoder(allow_nan=False, skipkeys=True, check_circular=False)


def _encode_json(value: object) -> bytes:
    body = _ENCODER.encode(value)
    if b"null" in body:  # msgspec and pydantic also write this for NaN and infinity.
        plain_value = msgspec.to_builtins(value, enc_hook=_fields_of_model)
        try:
            _STRICT_ENCODER.encode(plain_value)
        except ValueError:
            raise ValueError(
                "json= cannot encode NaN or infinity, because JSON has no such numbers; replace "
                "them with None or with text"
            ) from None
    return body


def decode_json(body: bytes, kind: Any) -> Any:
    """Parse *body* as a value of type *kind*.

    **Raises** ValueError if the body is not such a value, and TypeError if *kind* is unsupported.
    """
    decode = _decoder(kind)
    try:
        return decode(body)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        name = kind.__name__ if isinstance(kind, type) else kind
        raise ValueError(f"invalid {'JSON' if kind is Any else name}: {error}") from error


@lru_cache(maxsize=256)  # Building a decoder inspects the whole type.
def _decoder(kind: Any) -> Callable[[bytes], Any]:
    if hasattr(kind, "model_validate_json"):
        validate: Callable[[bytes], Any] = kind.model_validate_json
        return validate
    return msgspec.json.Decoder(kind, dec_hook=_decode_model).decode


def _decode_model(kind: Any, value: object) -> object:
    if not hasattr(kind, "model_validate_json"):
        raise NotImplementedError(f"cannot decode JSON as {kind!r}")
    # A strict model accepts a date as a string only if its input is JSON.
    return kind.model_validate_json(msgspec.json.encode(value))


def compress_bodies(bodies: list[bytes], compression: Compression) -> tuple[list[bytes], int]:
    """Return the bodies of one request as they will be stored, and the request's `sys_flag`.

    The messages of a batch share the flag, so either all bodies are compressed or none is. None is
    compressed if that would not save space.

    **Raises** ValueError if the format is unknown or its package is not installed.
    """
    compressed_bodies = [formats.compress(body, compression) for body in bodies]
    if sum(map(len, compressed_bodies)) >= sum(map(len, bodies)):
        return bodies, 0
    return compressed_bodies, formats.sys_flag_of(compression)


def decompress_body(body: bytes, sys_flag: int) -> bytes:
    """Return the content of a compressed body, or raise UnsupportedCompression."""
    try:
        return formats.decompress(body, sys_flag, INFLATED_BYTES_MAX)
    except formats.CompressionError as error:
        raise UnsupportedCompression(str(error)) from error
