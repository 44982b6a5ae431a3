"""Validates a message from a producer, and builds the properties to store with it.

Invariant: no string from a client contains a property separator, so a client cannot inject reserved
properties.

Source: RocketMQ's SendMessageActivity.java, for the order of the checks and their error messages.

See also: `native/grpc_sends.c` accepts common messages without this module, so a new rule must also
be added there.
"""

import re
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp

from dledger_py.proxy.callers import Caller
from dledger_py.proxy.clocks import BrokerClocks
from dledger_py.proxy.messages import BORN_HOST, RESERVED, TRACE_CONTEXT
from dledger_py.proxy.names import check_lite_topic
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.wire import properties as props

USER_PROPERTIES_MAX: Final = 128
USER_BYTES_MAX: Final = 16 * 1024  # the total size of user properties, tag and keys
GROUP_BYTES_LIMIT: Final = 64  # A message group must be shorter than this.
ID_CHARS_MAX: Final = 255  # Clients generate ids of 34 characters.
TEXT_CHARS_MAX: Final = 8 * 1024  # for a trace context or a host name
RECOVERY_S_MAX: Final = 3600
DELAY_MS_MAX: Final = 100 * 365 * 86_400_000  # Brokers accept delays of up to a century.

SPECIAL_KEYS: Final = frozenset(
    key.encode() for key in (*RESERVED, TRACE_CONTEXT, props.SHARDING_KEY, props.MULTI_DISPATCH)
)
"""The user properties that are rejected or have a meaning, and that the compiled code declines."""

_TYPES: Final = frozenset(pb.MessageType.values())
_ENCODINGS: Final = frozenset(pb.Encoding.values())

_find_control: Final = re.compile("[\x00-\x1f\x7f-\x9f]").search


def properties_of(message: pb.Message, caller: Caller, clocks: BrokerClocks) -> dict[str, str]:
    """Validate a message, and return the properties to store with it.

    **Raises** ProxyError if the message is invalid or uses an unsupported feature.
    """
    system = message.system_properties
    properties = _user_properties(message, system)
    _check_supported(system, properties)
    message_id = system.message_id
    if not message_id.strip():
        raise ProxyError(pb.ILLEGAL_MESSAGE_ID, "message id cannot be empty")
    if system.message_type == pb.TRANSACTION:
        properties |= _transaction_properties(message)
    if system.HasField("delivery_timestamp"):
        properties[props.TIMER_DELIVER_MS] = _delivery_time(system.delivery_timestamp, clocks)
    if group := system.message_group:
        properties[props.SHARDING_KEY] = _message_group(group)
    if system.HasField("priority"):
        if system.priority < 0:
            raise ProxyError(pb.BAD_REQUEST, "priority cannot be negative")
        properties[props.PRIORITY] = str(system.priority)
    if lite_topic := system.lite_topic:
        check_lite_topic(lite_topic)
        properties[props.LITE_TOPIC] = lite_topic
    if trace := system.trace_context:
        properties[TRACE_CONTEXT] = _checked_bounded_text(
            trace, "trace context", pb.BAD_REQUEST, TEXT_CHARS_MAX
        )
    host = system.born_host.strip() or caller.address
    properties[BORN_HOST] = _checked_bounded_text(host, "born host", pb.BAD_REQUEST, TEXT_CHARS_MAX)
    # The id goes last, because brokers search for it from the end of the properties.
    properties[props.UNIQ_KEY] = _checked_bounded_text(
        message_id, "message id", pb.ILLEGAL_MESSAGE_ID, ID_CHARS_MAX
    )
    return properties


def milliseconds(timestamp: Timestamp) -> int:
    """Return milliseconds since the epoch. Unlike `ToMilliseconds`, this accepts any value."""
    return timestamp.seconds * 1000 + timestamp.nanos // 1_000_000


def _user_properties(message: pb.Message, system: pb.SystemProperties) -> dict[str, str]:
    user_properties, properties, size = message.user_properties, {}, 0
    if len(user_properties) > USER_PROPERTIES_MAX:
        raise ProxyError(
            pb.MESSAGE_PROPERTIES_TOO_LARGE,
            f"too many user properties, max is {USER_PROPERTIES_MAX}",
        )
    for key in sorted(user_properties) if user_properties else ():
        value = properties[key] = user_properties[key]
        _check_property(key, value)
        size += len(key.encode()) + len(value.encode())
    if tag := system.tag:
        if "|" in tag:
            raise ProxyError(pb.ILLEGAL_MESSAGE_TAG, "tag cannot contain '|'")
        properties[props.TAGS] = _checked_text(tag, "tag", pb.ILLEGAL_MESSAGE_TAG)
        size += len(tag.encode())
    keys = system.keys[: USER_BYTES_MAX + 1]  # Any more keys would exceed the size limit.
    for key in keys:
        size += len(_checked_text(key, "key", pb.ILLEGAL_MESSAGE_KEY).encode()) or 1
    if size > USER_BYTES_MAX:
        raise ProxyError(
            pb.MESSAGE_PROPERTIES_TOO_LARGE,
            f"the total size of user property is too large, max is {USER_BYTES_MAX}",
        )
    if keys:
        properties[props.KEYS] = props.KEY_SEPARATOR.join(keys)
    return properties


def _check_supported(system: pb.SystemProperties, user_properties: dict[str, str]) -> None:
    """Reject a message that uses a feature that the broker would silently ignore."""
    message_type = system.message_type
    if message_type not in _TYPES:
        reason = (
            f"unknown message type {message_type};"
            " use NORMAL, FIFO, DELAY, TRANSACTION, PRIORITY or LITE"
        )
    elif system.body_encoding not in _ENCODINGS:
        reason = f"unknown body encoding {system.body_encoding}; use IDENTITY or GZIP"
    elif user_properties.get(props.MULTI_DISPATCH):
        reason = "INNER_MULTI_DISPATCH is not supported; send the message to each topic"
    else:
        return
    raise ProxyError(pb.NOT_IMPLEMENTED, reason)


def _check_property(key: str, value: str) -> None:
    if key in RESERVED:
        reason = f"property is used by system: {key}"
    elif _find_control(key):
        reason = "the key of property cannot contain control character"
    elif _find_control(value):
        reason = "the value of property cannot contain control character"
    else:
        return
    raise ProxyError(pb.ILLEGAL_MESSAGE_PROPERTY_KEY, reason)


def _transaction_properties(message: pb.Message) -> dict[str, str]:
    system = message.system_properties
    properties = {props.TRANSACTION_PREPARED: "true", props.PRODUCER_GROUP: message.topic.name}
    if system.HasField("orphaned_transaction_recovery_duration"):
        recovery_s = system.orphaned_transaction_recovery_duration.seconds
        if recovery_s > RECOVERY_S_MAX:
            raise ProxyError(
                pb.BAD_REQUEST,
                "the max transaction recovery time of message is too large,"
                f" max is {RECOVERY_S_MAX}",
            )
        properties[props.CHECK_IMMUNITY_TIME_S] = str(recovery_s)
    return properties


def _delivery_time(timestamp: Timestamp, clocks: BrokerClocks) -> str:
    due_ms = max(milliseconds(timestamp), 0)
    if due_ms - clocks.now_ms() > DELAY_MS_MAX:
        raise ProxyError(
            pb.ILLEGAL_DELIVERY_TIME,
            f"the max delay time of message is too large, max is {DELAY_MS_MAX}",
        )
    return str(due_ms)


def _message_group(group: str) -> str:
    if len(group.encode()) >= GROUP_BYTES_LIMIT:
        raise ProxyError(
            pb.ILLEGAL_MESSAGE_GROUP, f"message group exceed the max size {GROUP_BYTES_LIMIT}"
        )
    return _checked_text(group, "message group", pb.ILLEGAL_MESSAGE_GROUP)


def _checked_bounded_text(text: str, label: str, code: pb.Code, chars_max: int) -> str:
    if len(text) > chars_max:
        raise ProxyError(code, f"{label} exceeds {chars_max} characters")
    return _checked_text(text, label, code)


def _checked_text(text: str, label: str, code: pb.Code) -> str:
    if text.isspace():
        raise ProxyError(code, f"{label} cannot be the char sequence of whitespace")
    if not text.isprintable() and _find_control(text):
        raise ProxyError(code, f"{label} cannot contain control character")
    return text
