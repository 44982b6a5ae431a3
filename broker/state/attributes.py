"""The supported topic attributes, their legal values, and the rules for changing them.

A change is written as `+key=value` to add or modify an attribute, or as `-key` to remove it.
Several changes are separated by commas. Handlers parse the changes with `parse_changes`. When the
command is applied, `apply_changes` validates them against the topic's current attributes.

See also: `group_attributes` defines the attributes of consumer groups.

**Source**: RocketMQ's `TopicAttributes.java` and `AttributeUtil.java`.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from attrs import evolve, frozen

from dledger_py.broker.state.feature_level import (
    ARCHIVE,
    LITE_TOPICS,
    PRIORITY_NUMBERS,
    FeatureLevel,
)
from dledger_py.remoting.commands.attribute_names import (
    CLEANUP_POLICY,
    LITE_EXPIRATION,
    MESSAGE_TYPE,
    PRIORITY_LOWEST,
    QUOTA_BYTES_ATTRIBUTE,
    QUOTA_MESSAGES_ATTRIBUTE,
    RESERVE_BYTES,
    RESERVE_MODE,
    RESERVE_TIME,
)
from dledger_py.remoting.commands.retention_rules import MODES

Attributes = tuple[tuple[str, str], ...]
"""(key, value) pairs, sorted by key so that equal sets of attributes compare equal."""

Change = tuple[str, str | None]
"""(key, new value) to set an attribute, or (key, None) to remove it."""

CHANGES_MAX: Final = 16  # There are fewer keys than this, so a longer list must be a mistake.


class InvalidAttributes(ValueError):
    """Raised when a change is malformed or not allowed."""


@frozen(kw_only=True)
class Attribute:
    """The definition of one attribute."""

    default: str
    values: frozenset[str] = frozenset()
    """The legal values, if the attribute is an enumeration."""
    length_max: int = 0
    """The maximum length, if the attribute is free text."""
    minimum: int = -1
    maximum: int = 2**63 - 1
    changeable: bool = True

    def expectation(self, value: str) -> str | None:
        """Return None if the value is legal, and otherwise a description of the legal values."""
        if self.values:
            return None if value in self.values else f"one of {', '.join(sorted(self.values))}"
        if self.length_max:
            is_legal = 0 < len(value) <= self.length_max
            return None if is_legal else f"1 to {self.length_max} characters"
        try:
            number = int(value)
        except ValueError:
            return "a number"
        if self.minimum <= number <= self.maximum:
            return None
        is_bounded = self.maximum < 2**63 - 1
        return f"{self.minimum} to {self.maximum}" if is_bounded else f"{self.minimum} or more"


_MESSAGE_TYPE: Final = Attribute(
    default="NORMAL",
    values=frozenset({"NORMAL", "FIFO", "DELAY", "TRANSACTION", "MIXED", "UNSPECIFIED"}),
)

_EARLY_ATTRIBUTES: Final[Mapping[str, Attribute]] = {
    "queue.type": Attribute(
        default="SimpleCQ", values=frozenset({"SimpleCQ", "BatchCQ"}), changeable=False
    ),
    CLEANUP_POLICY: Attribute(
        default="DELETE", values=frozenset({"DELETE", "COMPACTION"}), changeable=False
    ),
    MESSAGE_TYPE: _MESSAGE_TYPE,
    RESERVE_TIME: Attribute(default="-1"),
}
"""The topic attributes at feature levels 1 to 3."""

_LITE_ATTRIBUTES: Final[Mapping[str, Attribute]] = {
    **_EARLY_ATTRIBUTES,
    MESSAGE_TYPE: evolve(_MESSAGE_TYPE, values=_MESSAGE_TYPE.values | {"PRIORITY", "LITE"}),
    LITE_EXPIRATION: Attribute(default="-1", maximum=30 * 24 * 60),
}
"""The topic attributes at feature levels 4 and 5."""

QUOTA_ATTRIBUTES: Final[Mapping[str, Attribute]] = {
    QUOTA_MESSAGES_ATTRIBUTE: Attribute(default="", minimum=1),
    QUOTA_BYTES_ATTRIBUTE: Attribute(default="", minimum=1),
}

_ARCHIVE_ATTRIBUTES: Final[Mapping[str, Attribute]] = {
    **_LITE_ATTRIBUTES,
    RESERVE_BYTES: Attribute(default="-1"),
    RESERVE_MODE: Attribute(default=MODES[0], values=frozenset(MODES)),
    **QUOTA_ATTRIBUTES,
}
"""The topic attributes at feature levels 6 and 7."""

SUPPORTED_ATTRIBUTES: Final[Mapping[str, Attribute]] = {
    **_ARCHIVE_ATTRIBUTES,
    PRIORITY_LOWEST: Attribute(default="0", minimum=-1_000_000, maximum=1_000_000),
}


def topic_attributes(level: FeatureLevel) -> Mapping[str, Attribute]:
    """Return the definitions of the attributes that a topic may have at this feature level."""
    if level.has(PRIORITY_NUMBERS):
        return SUPPORTED_ATTRIBUTES
    if level.has(ARCHIVE):
        return _ARCHIVE_ATTRIBUTES
    return _LITE_ATTRIBUTES if level.has(LITE_TOPICS) else _EARLY_ATTRIBUTES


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


def apply_changes(
    current: Attributes | None, changes: Sequence[Change], definitions: Mapping[str, Attribute]
) -> Attributes:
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
        attribute = definitions.get(key)
        if attribute is None:
            raise InvalidAttributes(f"unknown attribute {key!r}")
        if value is None:
            if key not in attributes:
                raise InvalidAttributes(f"cannot remove attribute {key!r}: not set")
            _check_change(attribute, key, attributes.pop(key), attribute.default)
            continue
        if expected := attribute.expectation(value):
            raise InvalidAttributes(
                f"invalid value {value[:200]!r} for attribute {key!r}: expected {expected}"
            )
        if current is not None:
            _check_change(attribute, key, attributes.get(key, attribute.default), value)
        attributes[key] = value
    return tuple(sorted(attributes.items()))


def _check_change(attribute: Attribute, key: str, old_value: str, new_value: str) -> None:
    if old_value != new_value and not attribute.changeable:
        raise InvalidAttributes(
            f"cannot change attribute {key!r} from {old_value!r} to {new_value!r}"
        )
