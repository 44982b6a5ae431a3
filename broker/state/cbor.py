"""Converts between typed values and canonical CBOR, the encoding of snapshots and most commands.

A class is encoded as an array of its fields, in definition order. Tuples and
NamedTuples are also encoded as arrays, without field names. The only other values are 64-bit
integers, strings, byte strings, booleans and null.

Invariants: Every value has exactly one encoding. The decoder re-encodes its result and compares the
bytes, so it rejects overlong integers, indefinite lengths, trailing bytes, tags and maps. The
fields of a stored class never change. Adding a field requires a new version of the command.
"""

from collections.abc import Callable, Iterable
from functools import partial
from operator import attrgetter
from types import GenericAlias, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    NamedTuple,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import attrs
import cbor2
import msgspec
from attrs import frozen

from dledger_py.broker.state.errors import MalformedCommand

Primitives = Any
"""Integers, strings, booleans, None, and lists or tuples of these."""

# The deepest value has five levels: command, configs, config, attributes, pair.
DEPTH_MAX: Final = 8

_INT64: Final = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]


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
class Converter[T]:
    """Converts values of one type to and from primitives.

    `from_primitives` raises `MalformedCommand` if the primitives do not match the type.
    """

    to_primitives: Callable[[T], Primitives]
    from_primitives: Callable[[Primitives], T]


def converter[T](kind: type[T]) -> Converter[T]:
    """Derive the converter for a type from its annotations.

    The supported types are `int`, `str`, `bytes`, `bool` and `X | None`, as well as tuples,
    NamedTuples and attrs classes whose fields have supported types.
    """
    shape, flatten, build = _layout(kind)
    # msgspec checks all fields in one call. It analyses a type only once if a Struct contains it.
    box: Any = msgspec.defstruct("Box", [("value", shape)], array_like=True)

    def to_primitives(value: T) -> Primitives:
        try:
            return msgspec.convert((flatten(value) if flatten else value,), box).value
        except msgspec.ValidationError as error:
            # If such a value reached the log, every member would crash whenever it replayed the
            # entry. An assertion failure here affects only the proposer.
            raise AssertionError(
                f"a field has the wrong type or exceeds 64 bits: {error}"
            ) from None

    def from_primitives(values: Primitives) -> T:
        try:
            # msgspec would also convert a set to a tuple, or a string to bytes.
            is_exact = msgspec.convert((values,), box).value == values
        except msgspec.ValidationError as error:
            raise MalformedCommand(f"invalid field: {error}") from error
        if not is_exact:
            raise MalformedCommand("invalid field: expected an array or a byte string")
        value: T = build(values) if build else values
        return value

    return Converter(to_primitives, from_primitives)


_Step = Callable[[Any], Any] | None
"""A conversion, or None if the value stays as it is."""


class _Layout(NamedTuple):
    """How the values of a type correspond to primitives."""

    shape: Any
    """The type of the primitives, which contains only scalars and plain tuples."""
    flatten: _Step = None
    """Replaces the instances of attrs classes with tuples."""
    build: _Step = None
    """Creates the NamedTuples and the instances of attrs classes from valid primitives."""


def _layout(kind: Any) -> _Layout:
    if kind is int:
        return _Layout(_INT64)
    if kind in (str, bytes, bool):
        return _Layout(kind)
    if attrs.has(kind):
        return _record(kind)
    if isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_fields"):
        shape, flatten, build = _row(get_type_hints(kind).values())
        # This is faster than a NamedTuple's constructor.
        return _Layout(shape, flatten, _chain(build, partial(tuple.__new__, kind)))
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is tuple and arguments[1:] == (...,):
        shape, flatten, build = _layout(arguments[0])
        return _Layout(GenericAlias(tuple, (shape, ...)), _each(flatten), _each(build))
    if origin is tuple:
        return _row(arguments)
    if origin in (UnionType, Union) and len(arguments) == 2 and arguments[1] is type(None):
        shape, flatten, build = _layout(arguments[0])
        return _Layout(shape | None, _unless_none(flatten), _unless_none(build))
    raise TypeError(f"cannot encode type {kind} as CBOR")


def _record(kind: Any) -> _Layout:
    hints, names = get_type_hints(kind), [field.name for field in attrs.fields(kind)]
    shape, flatten, build = _row(hints[name] for name in names)
    read = attrgetter(*names) if len(names) > 1 else partial(attrs.astuple, recurse=False)
    return _Layout(
        shape,
        _chain(read, flatten),
        _chain(build, lambda values: kind(**dict(zip(names, values, strict=True)))),
    )


def _row(kinds: Iterable[Any]) -> _Layout:
    shapes, flatteners, builders = zip(*map(_layout, kinds), strict=True)
    return _Layout(GenericAlias(tuple, shapes), _by_field(flatteners), _by_field(builders))


def _by_field(steps: Iterable[_Step]) -> _Step:
    numbered_steps = [(index, step) for index, step in enumerate(steps) if step]

    def convert(values: Iterable[Any]) -> tuple[Any, ...]:
        fields = [*values]
        for index, step in numbered_steps:
            fields[index] = step(fields[index])
        return tuple(fields)

    return convert if numbered_steps else None


def _each(step: _Step) -> _Step:
    return step and (lambda values: tuple(map(step, values)))


def _unless_none(step: _Step) -> _Step:
    return step and (lambda value: None if value is None else step(value))


def _chain(first: _Step, second: _Step) -> _Step:
    return (lambda value: second(first(value))) if first and second else first or second
