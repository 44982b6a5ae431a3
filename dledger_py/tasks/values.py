"""Encodes an argument or a result, and checks that it survives the trip through JSON."""

import dataclasses
from collections.abc import Mapping
from datetime import datetime
from functools import partial
from typing import Any, Final

import attrs
import msgspec

from dledger_py.worker.signatures import JsonDecoder


def encode_value(value: object, decode: JsonDecoder) -> bytes:
    """Return the JSON from which *decode* rebuilds *value*.

    **Raises** TypeError if it would build another value, and ValueError for a lone surrogate.
    """
    encoded = _encode(value)
    try:
        decoded = decode(encoded)
    except ValueError as error:
        raise TypeError(str(error)) from None
    if (path := _find_difference(value, decoded)) is not None:
        # The values are not shown, because a field that changes is often a secret.
        raise TypeError(
            f"the value{path and ' at ' + path} would change when it is rebuilt from JSON and its "
            "annotation; pass a value of exactly that type, which no alias, secret or validator "
            "changes"
        )
    return encoded


def _encode_model(value: Any) -> msgspec.Raw:
    if isinstance(value, type) or not hasattr(value, "model_dump_json"):
        raise TypeError(f"JSON cannot encode a value of type {type(value).__name__}")
    dump = partial(value.model_dump_json, by_alias=True, round_trip=True)
    # An unset None stays unset. Any other default is sent, because a worker's could differ.
    are_unset_none = dump(exclude_none=True) == dump(exclude_none=True, exclude_unset=True)
    return msgspec.Raw(dump(exclude_unset=are_unset_none))


_encode: Final = msgspec.json.Encoder(enc_hook=_encode_model).encode


def _find_difference(given: object, rebuilt: object) -> str | None:
    """Return where two values differ, as in `[0].name`. A tuple may become a list."""
    if type(given) in (str, int, float, bool, type(None)):
        return None if given == rebuilt else ""
    if isinstance(given, datetime) and isinstance(rebuilt, datetime) and given.tzinfo:
        # In the hour that a time zone repeats, a time equals no time of another zone.
        return None if rebuilt.tzinfo and given.timestamp() == rebuilt.timestamp() else ""
    (kind, parts), (rebuilt_kind, rebuilt_parts) = _parts(given), _parts(rebuilt)
    if parts is None:
        return None if given == rebuilt else ""
    if kind is not rebuilt_kind or rebuilt_parts is None or parts.keys() != rebuilt_parts.keys():
        return ""
    for key, part in parts.items():
        if (path := _find_difference(part, rebuilt_parts[key])) is not None:
            return (f"[{key!r:.40}]" if kind in (list, dict) else f".{key}") + path
    return None


def _parts(value: Any) -> tuple[type, Mapping[Any, object] | None]:
    """Return the kind of a value, and its items or fields if it has some."""
    kind = type(value)
    if isinstance(value, list | tuple):
        return list, dict(enumerate(value))
    if isinstance(value, Mapping):
        return dict, value
    if isinstance(value, msgspec.Struct):
        return kind, msgspec.structs.asdict(value)
    if dataclasses.is_dataclass(kind):
        return kind, {field.name: getattr(value, field.name) for field in dataclasses.fields(kind)}
    if attrs.has(kind):
        return kind, attrs.asdict(value, recurse=False)
    return kind, dict(value) if hasattr(value, "model_dump_json") else None
