"""Converts an argument or a result to JSON and back, and checks that it survives the trip.

Invariants:

* Errors name the place of a value but not the value, because that is often a secret.
* What `encode_value` accepts, `decode_value` accepts with the same annotation.
"""

import dataclasses
from collections import Counter
from collections.abc import Iterator, Mapping
from datetime import datetime, time
from functools import partial
from typing import Any, Final

import attrs
import msgspec

from dledger_py.worker.signatures import JsonDecoder

_EXACT_TYPE: Final = (
    "pass a value of exactly that type, which no alias, secret or validator changes"
)

type _Difference = tuple[str, str]
"""Where two values differ, as in `[0].name`, and what to pass instead."""


def encode_value(value: object, decode: JsonDecoder) -> bytes:
    """Return the JSON from which *decode* rebuilds *value*.

    **Raises** TypeError if it would build another value, and ValueError for a lone surrogate.
    """
    encoded = _encode(value)
    try:
        decoded = decode(encoded)
        if (difference := _find_difference(value, decoded)) is None:
            _check_complete(decoded, encoded)
            return encoded
    except ValueError as error:
        raise TypeError(str(error)) from None
    path, advice = difference
    raise TypeError(
        f"the value{path and ' at ' + path} would change when it is rebuilt from JSON and its "
        f"annotation; {advice}"
    )


def decode_value(encoded: bytes, decode: JsonDecoder) -> object:
    """Rebuild a stored value. **Raises** ValueError unless the annotation describes all of it."""
    value = decode(encoded)
    _check_complete(value, encoded)
    return value


def _encode_model(value: Any) -> msgspec.Raw:
    if isinstance(value, type) or not hasattr(value, "model_dump_json"):
        raise TypeError(f"JSON cannot encode a value of type {type(value).__name__}")
    dump = partial(value.model_dump_json, by_alias=True, round_trip=True)
    # An unset None stays unset. Any other default is sent, because a worker's could differ.
    are_unset_none = dump(exclude_none=True) == dump(exclude_none=True, exclude_unset=True)
    return msgspec.Raw(dump(exclude_unset=are_unset_none))


_encode: Final = msgspec.json.Encoder(enc_hook=_encode_model).encode


# --- what a decoder has ignored ------------------------------------------------------------------


def _check_complete(value: object, stored: bytes) -> None:
    """Raise ValueError if *value* lacks a part of *stored*. Decoders skip unknown fields."""
    if not stored.startswith((b"{", b"[")) or (rebuilt := _encode(value)) == stored:
        return
    # The paths are counted instead of compared in order, because a set has no order.
    had, has = (Counter(_paths(msgspec.json.decode(text))) for text in (stored, rebuilt))
    if lost := had - has:
        raise ValueError(
            f"the stored value has {next(iter(lost)):.200}, which its type in this release lacks"
        )


def _paths(value: object, path: str = "") -> Iterator[str]:
    """Yield the path of each field and item in plain JSON, as in `.lines[].price`."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield f"{path}.{key}"
            yield from _paths(item, f"{path}.{key}")
    elif isinstance(value, list):
        for item in value:
            yield f"{path}[]"
            yield from _paths(item, f"{path}[]")


# --- what JSON cannot carry ----------------------------------------------------------------------


def _find_difference(given: object, rebuilt: object) -> _Difference | None:
    """Compare two values, including what `==` ignores. A tuple may become a list."""
    if type(given) in (str, int, float, bool, type(None)):
        return None if given == rebuilt else ("", _EXACT_TYPE)
    if advice := _advice_on_lost_state(given, rebuilt):
        return "", advice
    (kind, parts), (rebuilt_kind, rebuilt_parts) = _parts(given), _parts(rebuilt)
    if parts is None:
        return None if given == rebuilt else ("", _EXACT_TYPE)
    if kind is not rebuilt_kind or rebuilt_parts is None or parts.keys() != rebuilt_parts.keys():
        return "", _EXACT_TYPE
    if kind is dict and (difference := _find_difference(set(parts), set(rebuilt_parts))):
        return difference
    for key, part in parts.items():
        if (difference := _find_difference(part, rebuilt_parts[key])) is not None:
            step = "" if kind is set else f"[{key!r:.40}]" if kind in (list, dict) else f".{key}"
            return step + difference[0], difference[1]
    return None


def _advice_on_lost_state(given: Any, rebuilt: Any) -> str | None:
    """Say what to pass instead if *given* has more to it than its items or fields."""
    kind = type(given)
    if isinstance(given, datetime | time):
        return _advice_on_time(given, rebuilt) if isinstance(rebuilt, datetime | time) else None
    if isinstance(given, tuple) and hasattr(given, "_fields"):
        return (
            f"a {kind.__name__} is stored without the names of its fields, which another release "
            "could mix up, so use a dataclass"
        )
    if isinstance(given, dict | list | tuple | set) and kind not in (dict, list, tuple, set):
        factories = [getattr(value, "default_factory", None) for value in (given, rebuilt)]
        if kind is not type(rebuilt) or factories[0] != factories[1]:
            base = next(base for base in (dict, list, tuple, set) if isinstance(given, base))
            return f"a {kind.__name__} keeps only its items, so pass {base.__name__}(value)"
    private = getattr(given, "__pydantic_private__", None)
    if private is not None and kind is type(rebuilt) and private != rebuilt.__pydantic_private__:
        return "private attributes are not stored, so make them fields or pass them separately"
    return None


def _advice_on_time(given: datetime | time, rebuilt: datetime | time) -> str | None:
    if given.tzinfo is None:
        if given.fold != rebuilt.fold:
            return "fold=1 is not stored, so add the time zone and convert with .astimezone(UTC)"
    elif given.tzinfo.utcoffset(None) is None and given.tzinfo != rebuilt.tzinfo:
        how = "convert with .astimezone(UTC)" if isinstance(given, datetime) else "remove tzinfo"
        return (
            f"the rules of the time zone {given.tzinfo} are not stored, so {how}, and pass the "
            "zone's name too if the task needs it"
        )
    return None


def _parts(value: Any) -> tuple[type, Mapping[Any, object] | None]:
    """Return the kind of a value, and its items or fields if it has some."""
    kind = type(value)
    if isinstance(value, list | tuple):
        return list, dict(enumerate(value))
    if isinstance(value, set | frozenset):
        return set, {item: item for item in value}
    if isinstance(value, Mapping):
        return dict, value
    if isinstance(value, msgspec.Struct):
        return kind, msgspec.structs.asdict(value)
    if dataclasses.is_dataclass(kind):
        return kind, {field.name: getattr(value, field.name) for field in dataclasses.fields(kind)}
    if attrs.has(kind):
        return kind, attrs.asdict(value, recurse=False)
    return kind, dict(value) if hasattr(value, "model_dump_json") else None
