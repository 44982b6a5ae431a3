"""Converts between typed values and canonical CBOR, the encoding of snapshots and most commands.

A class is encoded as an array of its fields, in definition order. Tuples and
NamedTuples are also encoded as arrays, without field names. The only other values are 64-bit
integers, strings, byte strings, booleans and null.

Invariants: Every value has exactly one encoding. The decoder re-encodes its result and compares the
bytes, so it rejects overlong integers, indefinite lengths, trailing bytes, tags and maps. The
fields of a stored class never change. Adding a field requires a new version of the command.
"""

from collections.abc import Callable
from functools import partial
from types import UnionType
from typing import Any, Final, Generic, TypeVar, Union, get_args, get_origin, get_type_hints

import attrs
import cbor2
from attrs import frozen

from dledger_py.broker.state.errors import MalformedCommand

Primitives = Any
"""Integers, strings, booleans, None, and lists or tuples of these."""

# The deepest value has five levels: command, configs, config, attributes, pair.
DEPTH_MAX: Final = 8

T = TypeVar("T")


def encode(value: Primitives) -> bytes:
    """Encode a value as canonical CBOR."""
    return cbor2.dumps(value, canonical=True)


def decode(data: bytes) -> Primitives:
    """Decode bytes that contain exactly one value. Arrays are returned as tuples.

    **Raises** `MalformedCommand` if `encode` could not have produced these bytes.
    """
    try:
        value = cbor2.loads(
            data,
            max_depth=DEPTH_MAX,
            allow_indefinite=False,
            allow_duplicate_keys=False,
            immutable=True,
        )
        canonical_bytes = cbor2.dumps(value, canonical=True)
    except (cbor2.CBORError, ValueError, TypeError, OverflowError) as error:
        raise MalformedCommand(f"invalid CBOR: {error}") from error
    if canonical_bytes != data:
        raise MalformedCommand("invalid CBOR: non-canonical encoding or trailing bytes")
    return value


@frozen
class Converter(Generic[T]):
    """Converts values of one type to and from primitives.

    `from_primitives` raises `MalformedCommand` if the primitives do not match the type.
    """

    to_primitives: Callable[[T], Primitives]
    from_primitives: Callable[[Primitives], T]


def converter(kind: type[T]) -> Converter[T]:
    """Derive the converter for a type from its annotations.

    The supported types are `int`, `str`, `bytes`, `bool` and `X | None`, as well as tuples,
    NamedTuples and attrs classes whose fields have supported types.
    """
    return _converter(kind)


def _converter(kind: Any) -> Converter[Any]:
    if kind in _SCALARS:
        return _SCALARS[kind]
    if attrs.has(kind):
        hints = get_type_hints(kind)
        return _record(
            kind, {field.name: _converter(hints[field.name]) for field in attrs.fields(kind)}
        )
    origin, arguments = get_origin(kind), get_args(kind)
    if _is_named_tuple(kind):
        return _row([_converter(hint) for hint in get_type_hints(kind).values()], kind)
    if origin is tuple and arguments[1:] == (...,):
        return _sequence(_converter(arguments[0]))
    if origin is tuple:
        return _row([_converter(argument) for argument in arguments])
    if origin in (UnionType, Union) and len(arguments) == 2 and arguments[1] is type(None):
        return _optional(_converter(arguments[0]))
    raise TypeError(f"cannot encode type {kind} as CBOR")


def _is_named_tuple(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_fields")


def _exact_type(kind: type[T]) -> Converter[T]:
    """Return a converter that accepts exactly this type, and none of its subclasses."""

    def check(value: Primitives) -> T:
        if type(value) is not kind:
            raise MalformedCommand(
                f"invalid field type: expected {kind.__name__}, found {type(value).__name__}"
            )
        return value

    return Converter(lambda value: value, check)


def _i64(value: int) -> int:
    # If a larger number reached the log, every member would crash whenever it replayed the entry.
    # An assertion failure here affects only the proposer.
    assert -(2**63) <= value < 2**63, f"{value} does not fit in 64 bits"
    return value


def _check_i64(value: Primitives) -> int:
    if type(value) is not int or not -(2**63) <= value < 2**63:
        raise MalformedCommand("invalid field value: expected a 64-bit integer")
    return value


_SCALARS: Final[dict[Any, Converter[Any]]] = {
    str: _exact_type(str),
    bytes: _exact_type(bytes),
    bool: _exact_type(bool),
    int: Converter(_i64, _check_i64),
}
_SCALAR_TYPES: Final = {scalar: kind for kind, scalar in _SCALARS.items()}


def _optional(item: Converter[T]) -> Converter[T | None]:
    return Converter(
        lambda value: None if value is None else item.to_primitives(value),
        lambda value: None if value is None else item.from_primitives(value),
    )


def _sequence(item: Converter[T]) -> Converter[tuple[T, ...]]:
    return Converter(
        lambda values: list(map(item.to_primitives, values)),
        lambda values: tuple(map(item.from_primitives, _array(values))),
    )


def _row(
    items: list[Converter[Any]], kind: type[tuple[Any, ...]] = tuple
) -> Converter[tuple[Any, ...]]:
    """Return a converter for tuples of a fixed length, which are decoded as instances of `kind`."""
    length = len(items)
    encoders = [(_SCALAR_TYPES.get(item), item.to_primitives) for item in items]
    decoders = [(_SCALAR_TYPES.get(item), item.from_primitives) for item in items]

    def from_primitives(values: Primitives) -> tuple[Any, ...]:
        # This is faster than a NamedTuple's constructor.
        return tuple.__new__(kind, _convert_fields(decoders, _array(values, length)))

    return Converter(partial(_convert_fields, encoders), from_primitives)


def _record(factory: Callable[..., T], fields: dict[str, Converter[Any]]) -> Converter[T]:
    row = _row(list(fields.values()))
    return Converter(
        lambda value: row.to_primitives(tuple([getattr(value, name) for name in fields])),
        lambda values: factory(**dict(zip(fields, row.from_primitives(values), strict=True))),
    )


def _convert_fields(
    conversions: list[tuple[Any, Callable[[Any], Any]]], values: tuple[Any, ...]
) -> list[Any]:
    """Convert each value with its function. A valid scalar stays as it is, which saves the call."""
    return [
        value
        if type(value) is kind and (kind is not int or -(2**63) <= value < 2**63)
        else convert(value)
        for (kind, convert), value in zip(conversions, values, strict=True)
    ]


def _array(values: Primitives, length: int | None = None) -> tuple[Primitives, ...]:
    if type(values) is not tuple:
        raise MalformedCommand(
            f"invalid field type: expected an array, found {type(values).__name__}"
        )
    if length is not None and len(values) != length:
        raise MalformedCommand(
            f"invalid array length: expected {length} fields, found {len(values)}"
        )
    return values
