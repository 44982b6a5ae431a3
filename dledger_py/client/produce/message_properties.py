"""Validates and encodes the properties of an outgoing message."""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Final

from dledger_py.client.bodies import checked_text
from dledger_py.client.messages import as_keys, not_a_string
from dledger_py.remoting.commands.lite_names import lite_name_error
from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire.properties import LITE_TOPIC, PRIORITY
from dledger_py.values.unix_times import check_not_timestamp

PRIORITY_MAX: Final = 2**31 - 1
"""The largest priority that clients in other languages can read."""

_SET_BY_ARGUMENTS = frozenset(
    {
        property_text.KEYS,
        property_text.TAGS,
        property_text.UNIQ_KEY,
        property_text.WAIT,
        property_text.SHARDING_KEY,
    }
)

DURATION_PROPERTIES = frozenset(
    {property_text.DELAY, property_text.TIMER_DELAY_SEC, property_text.TIMER_DELAY_MS}
)
"""The properties for a delay that starts when the message is stored."""

DELAY_PROPERTIES = DURATION_PROPERTIES | {property_text.TIMER_DELIVER_MS}

_ANY_DELAY = DELAY_PROPERTIES | {property_text.START_DELIVER_TIME}

_ARGUMENTS = {
    property_text.TAGS: "tag",
    property_text.KEYS: "keys",
    property_text.SHARDING_KEY: "group",
    property_text.IDEMPOTENCY_KEY: "idempotency_key",
}

_ADDED_BY_BROKERS = frozenset(
    {property_text.MSG_REGION, property_text.POP_CK, property_text.TRACE_ON, property_text.CLUSTER}
)

_RESENT_EXTRA_BYTES = 256
"""The number of extra property bytes allowed when a dead letter is resent with a new id.

If the properties would exceed the size limit, the broker omits some that it normally adds.
"""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


def render_properties(
    unique_id: str,
    tag: str | None,
    keys: Iterable[str],
    group: str | None,
    properties: Mapping[str, str] | None,
) -> str:
    """Return the encoded property string of an outgoing message.

    **Raises** ValueError for a reserved name, an empty value, or a value that contains a separator
    or a lone surrogate. Raises TypeError if a value is not a string.
    """
    text = f"UNIQ_KEY\x01{unique_id}\x02WAIT\x01true\x02"
    if tag is not None:
        text += _encode_property(property_text.TAGS, checked_tag(tag))
    if keys != () and (keys := as_keys(keys)):
        text += _encode_property(property_text.KEYS, " ".join(keys))
    if group is not None:
        if not isinstance(group, str):
            raise not_a_string("group", group)
        if not group:
            raise ValueError("group must not be empty; omit it if the message has no message group")
        text += _encode_property(property_text.SHARDING_KEY, group)
    if properties:
        if type(properties) is not dict and not isinstance(properties, Mapping):
            raise TypeError(
                f"properties must be a mapping such as a dict, not {type(properties).__name__}"
            )
        if group is not None or LITE_TOPIC in properties:
            properties = _without_stale_properties(properties)
        for name, value in properties.items():
            if name in _SET_BY_ARGUMENTS:
                raise ValueError(
                    f"property {name!r} is reserved for the client; use tag=, keys= or group= to "
                    "set the tag, keys or message group"
                )
            if not isinstance(name, str):
                raise not_a_string("a property name", name)
            if not isinstance(value, str):
                raise not_a_string(f"property {name!r}", value)
            text += _encode_property(name, value)
    if len(text) > property_text.PROPERTIES_SIZE_MAX or not text.isascii():
        _check_properties(text)
    return text


def _without_stale_properties(properties: Mapping[str, str]) -> Mapping[str, str]:
    """Remove what a broker removes from a single ordered send, but not from a batch.

    A forwarded message can then share a batch. A request keeps `CLUSTER`, which its reply needs.
    """
    stale: set[str] = set()
    if LITE_TOPIC not in properties:  # The broker rejects that combination.
        stale.add(PRIORITY)
    if property_text.MSG_REGION in properties or property_text.POP_CK in properties:
        stale |= _ADDED_BY_BROKERS
    if property_text.REPLY_TO_CLIENT in properties:
        stale.discard(property_text.CLUSTER)
    if stale.isdisjoint(properties):
        return properties
    return {name: value for name, value in properties.items() if name not in stale}


def _check_properties(text: str) -> None:
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        size = None
    if size is None:
        for part in text.split("\x02"):
            name, _, value = part.partition("\x01")
            checked_text("the property name", name)
            checked_text(_ARGUMENTS.get(name) or f"property {name!r}:", value)
    elif size > property_text.PROPERTIES_SIZE_MAX + _RESENT_EXTRA_BYTES * _is_resent(text):
        raise ValueError(
            f"total property size ({size} bytes) exceeds the limit of 32767 bytes; move large "
            "values to the body"
        )


def _is_resent(text: str) -> bool:
    """Check whether these properties belong to a resent retry or dead letter."""
    names = (property_text.RETRY_TOPIC, property_text.ORIGIN_MESSAGE_ID)
    return any(property_text.find(text, name) for name in names)


def with_message_type(
    properties: Mapping[str, str] | None,
    priority: int | None,
    lite_topic: str | None,
    **conflicting: object,
) -> dict[str, str]:
    """Return *properties* with the priority or the lite topic added.

    *conflicting* holds the arguments of the send that must be None. A broker would otherwise reject
    the message or silently ignore its priority.

    **Raises** ValueError or TypeError if an argument is invalid.
    """
    if lite_topic is not None:
        argument, added = "lite_topic", {LITE_TOPIC: checked_lite_topic(lite_topic)}
        conflicting["priority"] = priority
    else:
        argument, added = "priority", {PRIORITY: str(_checked_priority(priority))}
    for name, value in conflicting.items():
        if value is not None:
            raise ValueError(f"{argument}= cannot be combined with {name}={value!r}; omit one")
    if delays := sorted(_ANY_DELAY.intersection(properties or ())):
        raise ValueError(f"{argument}= cannot be combined with the property {delays[0]}; omit one")
    return {**(properties or {}), **added}


def checked_lite_topic(name: str) -> str:
    """Return *name*, or raise ValueError or TypeError if it is not a valid lite topic name."""
    if not isinstance(name, str):
        raise not_a_string("a lite topic name", name)
    if error := lite_name_error(name):
        raise ValueError(error)
    return name


def _checked_priority(priority: object) -> int:
    if not isinstance(priority, int) or isinstance(priority, bool):
        raise TypeError(f"priority must be an int, not {priority!r:.80}")
    if not 0 <= priority <= PRIORITY_MAX:
        raise ValueError(f"priority must be between 0 and {PRIORITY_MAX}, got {priority}")
    return int(priority)


def with_delay(
    properties: Mapping[str, str], delay: float | timedelta | datetime
) -> dict[str, str]:
    """Return *properties* with *delay* in place of any delay, such as a forwarded message's."""
    others = {**properties}
    for name in _ANY_DELAY:
        others.pop(name, None)
    return others | delay_properties(delay)


def delay_properties(delay: float | timedelta | datetime) -> dict[str, str]:
    """Return the properties that delay a message.

    A duration is measured in milliseconds on the broker's clock, from the time the message is
    stored.

    **Raises** ValueError for a negative or infinite duration, a number that is a timestamp, or a
    datetime without a time zone, and TypeError for a value of another type.
    """
    if isinstance(delay, int | float) and not isinstance(delay, bool):
        try:
            duration = timedelta(seconds=delay)
        except OverflowError, ValueError:
            raise ValueError(f"delay is out of range, got {delay} s") from None
        check_not_timestamp("delay", delay)
        delay = duration
    if isinstance(delay, timedelta):
        if delay < timedelta():
            raise ValueError(f"delay must not be negative, got {delay.total_seconds():g} s")
        return {property_text.TIMER_DELAY_MS: str(-(-delay // _MILLISECOND))}
    if not isinstance(delay, datetime):
        raise TypeError(
            f"delay must be a number of seconds, a timedelta or a datetime, not {delay!r}"
        )
    if delay.tzinfo is None:
        raise ValueError(f"delay {delay} has no time zone; use .astimezone() or datetime.now(UTC)")
    return {property_text.TIMER_DELIVER_MS: str(-((_EPOCH - delay) // _MILLISECOND))}


def idempotency_properties(key: str) -> dict[str, str]:
    """Return the properties for an idempotency key. **Raises** ValueError or TypeError."""
    if not isinstance(key, str):
        raise not_a_string("idempotency_key", key)
    if not key:
        raise ValueError("idempotency_key must not be empty; omit it if the send has no key")
    return {property_text.IDEMPOTENCY_KEY: key}


def checked_tag(tag: str) -> str:
    """Return *tag*, or raise ValueError if no tag filter could ever match it."""
    if not isinstance(tag, str):
        raise not_a_string("tag", tag)
    if not tag or tag != tag.strip() or "||" in tag or tag == "*":
        raise ValueError(
            f"invalid tag {tag!r}; a tag cannot be empty or '*', and cannot contain '||' or "
            "leading or trailing whitespace"
        )
    return tag


def _encode_property(name: str, value: str) -> str:
    if not name or not value:
        raise ValueError(
            f"property {name!r}={value!r} has an empty name or value; omit the property, because "
            "consumers cannot receive it"
        )
    if "\x01" in name or "\x02" in name or "\x01" in value or "\x02" in value:
        raise ValueError(
            f"property {name!r} must not contain the characters 0x01 or 0x02, which the protocol "
            "uses as separators"
        )
    return f"{name}\x01{value}\x02"
