"""The supported topic attributes, their legal values, and the rules for changing them.

A change is written as `+key=value` to add or modify an attribute, or as `-key` to remove it.
Several changes are separated by commas. Handlers parse the changes with `parse_changes`. When the
command is applied, `apply_changes` validates them against the topic's current attributes.

**Source**: RocketMQ's `TopicAttributes.java` and `AttributeUtil.java`.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from attrs import frozen

Attributes = tuple[tuple[str, str], ...]
"""(key, value) pairs, sorted by key so that equal sets of attributes compare equal."""

Change = tuple[str, str | None]
"""(key, new value) to set an attribute, or (key, None) to remove it."""

CHANGES_MAX: Final = 16  # There are only four keys, so a longer list must be a mistake.


class InvalidAttributes(ValueError):
    """Raised when a change is malformed or not allowed."""


@frozen(kw_only=True)
class Attribute:
    """The definition of one attribute."""

    default: str
    values: frozenset[str] = frozenset()
    """The legal values. The set is empty if the attribute is an integer."""
    changeable: bool


SUPPORTED_ATTRIBUTES: Mapping[str, Attribute] = {
    "queue.type": Attribute(
        default="SimpleCQ", values=frozenset({"SimpleCQ", "BatchCQ"}), changeable=False
    ),
    "cleanup.policy": Attribute(
        default="DELETE", values=frozenset({"DELETE", "COMPACTION"}), changeable=False
    ),
    "message.type": Attribute(
        default="NORMAL",
        values=frozenset({"NORMAL", "FIFO", "DELAY", "TRANSACTION", "MIXED", "UNSPECIFIED"}),
        changeable=True,
    ),
    "reserve.time": Attribute(default="-1", changeable=True),
}

_RESERVE_TIME_MIN = -1
_RESERVE_TIME_MAX = 2**63 - 1


def parse_changes(text: str) -> tuple[Change, ...]:
    """Parse a string of changes such as `+key=value,-key`, ignoring surrounding whitespace.

    **Raises** `InvalidAttributes` if the string is malformed or contains a key twice.
    """
    changes: dict[str, str | None] = {}
    for change in filter(None, (piece.strip() for piece in text.split(","))):
        sign, rest = change[0], change[1:]
        key, equals, value = rest.partition("=")
        key, value = key.strip(), value.strip()
        if sign not in "+-" or not key or bool(equals) != (sign == "+") or (equals and not value):
            raise InvalidAttributes(
                f"invalid attribute change {change!r}: expected +key=value or -key"
            )
        if key in changes:
            raise InvalidAttributes(f"attribute {key!r} is specified more than once")
        changes[key] = value if sign == "+" else None
    return tuple(changes.items())


def apply_changes(current: Attributes | None, changes: Sequence[Change]) -> Attributes:
    """Return the attributes with the changes applied. `current` is None for a new topic.

    **Raises** `InvalidAttributes` if a change has an unknown key or an illegal value, modifies an
    immutable attribute, or removes an attribute that is not set.
    """
    attributes = dict(current or ())
    if len(changes) > CHANGES_MAX:
        raise InvalidAttributes(
            f"too many attribute changes: {len(changes)} (at most {CHANGES_MAX} are allowed)"
        )
    for key, value in changes:
        attribute = SUPPORTED_ATTRIBUTES.get(key)
        if attribute is None:
            raise InvalidAttributes(f"unknown attribute {key!r}")
        if value is None:
            if key not in attributes:
                raise InvalidAttributes(f"cannot remove attribute {key!r}: not set")
            _check_change(attribute, key, attributes.pop(key), attribute.default)
            continue
        _check_value(attribute, key, value)
        if current is not None:
            _check_change(attribute, key, attributes.get(key, attribute.default), value)
        attributes[key] = value
    return tuple(sorted(attributes.items()))


def _check_value(attribute: Attribute, key: str, value: str) -> None:
    if attribute.values:
        if value not in attribute.values:
            expected = ", ".join(sorted(attribute.values))
            raise InvalidAttributes(
                f"invalid value {value!r} for attribute {key!r}: expected one of {expected}"
            )
        return
    try:
        number = int(value)
    except ValueError:
        raise InvalidAttributes(
            f"invalid value {value!r} for attribute {key!r}: expected a number"
        ) from None
    if not _RESERVE_TIME_MIN <= number <= _RESERVE_TIME_MAX:
        raise InvalidAttributes(
            f"invalid value {value!r} for attribute {key!r}: expected -1 or more"
        )


def _check_change(attribute: Attribute, key: str, old_value: str, new_value: str) -> None:
    if old_value != new_value and not attribute.changeable:
        raise InvalidAttributes(
            f"cannot change attribute {key!r} from {old_value!r} to {new_value!r}"
        )
