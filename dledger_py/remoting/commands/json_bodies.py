"""Encodes and decodes JSON bodies according to the attrs classes that describe them.

    @frozen(kw_only=True)
    class TopicList:
        topic_list: tuple[str, ...] = ()
        broker_addr: str | None = None

    decode_body(TopicList, b'{"topicList":["T"]}')

The output is compact. It has no whitespace, because the Go client extracts broker addresses from
the raw text. Members are in alphabetical order as in Java, None values are omitted, and map keys
are quoted. The output is strict JSON, except for maps that are keyed by message queue. The keys of
those maps are unquoted objects, as in fastjson. The Go client and the Java client (5.5.0 and later)
do not accept quoted objects as keys.

The decoder accepts the dialects of all clients:
- Unknown members are ignored.
- A null or missing member gets its default value. If there is no default, `MalformedBody` is
  raised.
- Numbers may be encoded as strings, and strings as numbers.
- Enum members may be names or ordinals. An unknown value from a newer release is replaced with the
  default.
- Map keys may be unquoted numbers or objects, as in fastjson.

A body that is not strict JSON is rewritten token by token. Request bodies larger than
`DIALECT_BYTES_MAX` are not rewritten.
"""

import math
import re
from collections.abc import Callable, Mapping
from enum import IntEnum
from functools import cache
from typing import Any, Final, get_args, get_origin, get_type_hints

import attrs
from msgspec import DecodeError, Raw
from msgspec.json import Decoder
from msgspec.json import encode as json_encode

from dledger_py.remoting.wire.headers_json import text as java_text
from dledger_py.remoting.wire.schema import Int32, Malformed, other_wire_name, value_type, wire_name

_decode_json: Final = Decoder().decode

DIALECT_BYTES_MAX: Final = 1 << 20
"""The size limit for a body in fastjson's dialect. A body of this size takes 0.4 s to parse. Admin
tools can afford a higher limit, because they process only one response at a time.
"""

NESTING_MAX: Final = 32
"""The maximum nesting depth of an opaque JSON value. A retry policy, for example, has three levels.
The limit keeps the encoder from exhausting the stack.
"""


class MalformedBody(Malformed):
    """Raised when the body is not valid JSON, or a member is missing or invalid.

    The request has had no effect.
    """


def encode_body(body: object) -> bytes:
    """Encode an attrs instance as JSON."""
    return json_encode(_writer(type(body))(body))


def decode_body[BodyT](
    body_type: type[BodyT], body: bytes, *, dialect_bytes_max: int = DIALECT_BYTES_MAX
) -> BodyT:
    """Decode `body` as an instance of `body_type`.

    **Raises** MalformedBody if the body is invalid. The message names the class and the member.
    """
    return decode_parsed(body_type, parse(body, dialect_bytes_max))


def decode_parsed[BodyT](body_type: type[BodyT], value: Any) -> BodyT:
    """Convert a value that `parse` returned to an instance of `body_type`.

    **Raises** MalformedBody if a member is missing or invalid.
    """
    try:
        result: BodyT = _reader(body_type)(value, body_type.__name__)
    except RecursionError as error:  # `parse` accepts any depth that fits on the stack.
        raise MalformedBody(f"{body_type.__name__}: a member is nested too deeply") from error
    return result


def parse(body: bytes, dialect_bytes_max: int = DIALECT_BYTES_MAX) -> Any:
    """Parse JSON in any supported dialect into plain Python values.

    **Raises** MalformedBody if the body cannot be parsed.
    """
    try:
        try:
            return _decode_json(body)
        except DecodeError:
            if len(body) > dialect_bytes_max:
                raise
            return _decode_json(strict(body))
    except (DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedBody(f"the body is not JSON: {error}") from error


# --- writing -------------------------------------------------------------------------------------


_Writer = Callable[[Any], dict[str, Any]]


def plain(value: Any) -> Any:
    """Convert `value` to types that the JSON encoder supports.

    JSON cannot represent a map that is keyed by records, so such a map is returned already encoded,
    as `Raw`. `Raw` values are returned unchanged.
    """
    if value is None or isinstance(value, str | bool | float | Raw):
        return value
    if isinstance(value, IntEnum):
        return value.name
    if isinstance(value, int):
        return value
    if isinstance(value, Mapping):
        if attrs.has(type(next(iter(value), None))):
            return _map_of_records(value)
        return {_key(key): plain(item) for key, item in value.items()}
    if isinstance(value, tuple | list | frozenset | set):
        return [plain(item) for item in value]
    return _writer(type(value))(value)


def _key(key: Any) -> str:
    return key if isinstance(key, str) else str(int(key))


def _map_of_records(value: Mapping[Any, Any]) -> Raw:
    items = (encode_body(key) + b":" + json_encode(plain(item)) for key, item in value.items())
    return Raw(b"{" + b",".join(items) + b"}")


def _make_writer(body_type: type) -> _Writer:
    names = sorted((wire_name(field), field.name) for field in attrs.fields(body_type))

    def write(body: Any) -> dict[str, Any]:
        members = ((name, getattr(body, attribute)) for name, attribute in names)
        return {name: plain(value) for name, value in members if value is not None}

    return write


_writer: Final[Callable[[Any], _Writer]] = cache(_make_writer)
"""Returns the cached writer for a class, creating it on first use."""


# --- reading -------------------------------------------------------------------------------------

_Reader = Callable[[Any, str], Any]  # (value, path of the value for error messages)


def _make_reader(kind: Any) -> _Reader:
    kind, _is_optional = value_type(kind)
    origin = get_origin(kind)
    if origin is tuple:
        return _array_reader(get_args(kind)[0])
    if origin in (Mapping, dict) or (isinstance(origin, type) and issubclass(origin, Mapping)):
        return _map_reader(*get_args(kind))
    if kind in _SCALAR_READERS:
        return _SCALAR_READERS[kind]
    if isinstance(kind, type) and issubclass(kind, IntEnum):
        return _enum_reader(kind)
    return _record_reader(kind)


_reader: Final[Callable[[Any], _Reader]] = cache(_make_reader)
"""Returns the cached reader for a class or annotation, creating it on first use."""


def _record_reader(kind: type) -> _Reader:
    hints = get_type_hints(kind, include_extras=True)
    fields = [
        (
            field.name,
            wire_name(field),
            other_wire_name(field),
            field.default is attrs.NOTHING,
            _reader(hints[field.name]),
        )
        for field in attrs.fields(kind)
    ]

    def read(value: Any, path: str) -> Any:
        members = _object(value, path)
        arguments = {}
        for attribute, name, other_name, required, read_member in fields:
            member = members.get(name)
            if member is None and other_name:
                member = members.get(other_name)
            if member is not None:
                member = read_member(member, f"{path}.{name}")
            if member is not None:
                arguments[attribute] = member
            elif required:
                raise MalformedBody(f"{path}.{name} is missing")
        return kind(**arguments)

    return read


def _array_reader(kind: Any) -> _Reader:
    read_item = _reader(kind)

    def read(value: Any, path: str) -> tuple[Any, ...]:
        if not isinstance(value, list):
            raise MalformedBody(f"{path} must be an array")
        return tuple([read_item(item, path) for item in value if item is not None])

    return read


def _map_reader(key_kind: Any, value_kind: Any) -> _Reader:
    read_value = _reader(value_kind)
    read_key = _reader(key_kind)

    def read(value: Any, path: str) -> dict[Any, Any]:
        return {
            read_key(key, path): read_value(item, f"{path}[{key[:60]}]")
            for key, item in _object(value, path).items()
            if item is not None
        }

    return read


def _enum_reader(kind: type[IntEnum]) -> _Reader:
    values = frozenset(map(int, kind))

    def read(value: Any, path: str) -> IntEnum | None:
        """Return the enum member, or None if it is unknown, so that the default applies."""
        try:
            if isinstance(value, str) and not value.isdecimal():
                return kind.__members__.get(value)
            return kind(int(value)) if int(value) in values else None
        except (ValueError, TypeError, OverflowError) as error:
            raise MalformedBody(f"{path}: {value!r:.40} is not a valid {kind.__name__}") from error

    return read


def _object(value: Any, path: str) -> dict[str, Any]:
    if isinstance(value, str) and value.startswith("{"):
        value = parse(value.encode())  # a quoted message queue that is used as a map key
    if not isinstance(value, dict):
        raise MalformedBody(f"{path} must be an object")
    return value


def _read_int32(value: Any, path: str) -> int:
    number = _read_int(value, path)
    if not -(2**31) <= number < 2**31:
        raise MalformedBody(f"{path}: {number} does not fit in 32 bits")
    return number


def _read_int(value: Any, path: str) -> int:
    if isinstance(value, int):
        number = int(value)
    else:
        try:
            number = int(value) if isinstance(value, str) and len(value) <= 20 else int("")
        except ValueError as error:
            raise MalformedBody(f"{path}: {value!r:.40} is not an integer") from error
    if not -(2**63) <= number < 2**63:
        raise MalformedBody(f"{path}: {number} does not fit in 64 bits")
    return number


def _read_float(value: Any, path: str) -> float:
    try:
        number = float(value)
    except TypeError, ValueError, OverflowError:
        number = math.nan
    if not math.isfinite(number):
        raise MalformedBody(f"{path}: {value!r:.40} is not a number")
    return number


def _read_text(value: Any, path: str) -> str:
    return java_text(value)


def _read_bool(value: Any, path: str) -> bool:
    return java_text(value).lower() == "true"


def _read_any(value: Any, path: str, depth: int = 0) -> Any:
    if isinstance(value, dict | list):
        if depth >= NESTING_MAX:
            raise MalformedBody(f"{path} is nested more than {NESTING_MAX} levels deep")
        for item in value.values() if isinstance(value, dict) else value:
            _read_any(item, path, depth + 1)
    return value


_SCALAR_READERS: Final[dict[Any, _Reader]] = {
    str: _read_text,
    int: _read_int,
    Int32: _read_int32,
    float: _read_float,
    bool: _read_bool,
    Any: _read_any,
    object: _read_any,  # an opaque value that is stored unchanged
}


# --- fastjson's map keys -------------------------------------------------------------------------

# An unterminated string is matched as one token that extends to the end of the input. Otherwise,
# the rest of the input would be scanned again for every quote in it.
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"?|[{}\[\]:,]|[^\s{}\[\]:,"]+', re.DOTALL)


def strict(body: bytes) -> bytes:
    """Quote the map keys that fastjson leaves unquoted, as in `{0:…}` and `{{"queueId":0}:…}`.

    Any other invalid JSON is passed through for the parser to reject.

    **Raises** MalformedBody if objects used as keys are nested. No client sends such keys, and
    escaping their quotes would double the text at each level.
    """
    tokens: list[str] = []
    open_braces: list[tuple[str, int]] = []  # each open bracket and its index in `tokens`
    expects_key = within_key = False
    for token in _TOKEN.findall(body.decode(errors="replace")):
        if token in ("{", "["):
            # If this object is a key, record its start so that the whole object can be quoted
            # later.
            if expects_key and within_key:
                raise MalformedBody(
                    "the body is not JSON: objects used as map keys must not be nested"
                )
            within_key = within_key or expects_key
            open_braces.append(("key" if expects_key else token, len(tokens)))
            tokens.append(token)
            expects_key = token == "{"
        elif token in ("}", "]"):
            tokens.append(token)
            kind, start = open_braces.pop() if open_braces else ("", 0)
            if kind == "key":
                tokens[start:] = [json_encode("".join(tokens[start:])).decode()]
                within_key = False
            expects_key = False
        elif token == ",":
            tokens.append(token)
            expects_key = bool(open_braces) and open_braces[-1][0] != "["
        else:
            bare_key = expects_key and token != ":" and not token.startswith('"')
            tokens.append(f'"{token}"' if bare_key else token)
            expects_key = False
    return "".join(tokens).encode()
