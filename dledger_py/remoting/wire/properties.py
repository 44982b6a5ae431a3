"""Message properties, which are encoded as one string of repeated `key 0x01 value 0x02` pairs.

Decoding follows Java. The final 0x02 is optional, a key ends at the first 0x01, and pairs with an
empty key or value are dropped. If a key is repeated, its last value is used.

The constants name the properties that this project reads or writes. The broker's handlers decide
which of them a producer may set and which the broker adds.

Source: MessageDecoder.string2messageProperties, MessageConst.
"""

import re
from collections.abc import Mapping
from typing import Final

KEYS: Final = "KEYS"
TAGS: Final = "TAGS"
WAIT: Final = "WAIT"
DELAY: Final = "DELAY"
TIMER_DELAY_SEC: Final = "TIMER_DELAY_SEC"
TIMER_DELAY_MS: Final = "TIMER_DELAY_MS"
TIMER_DELIVER_MS: Final = "TIMER_DELIVER_MS"
START_DELIVER_TIME: Final = "__STARTDELIVERTIME"
TIMER_OUT_MS: Final = "TIMER_OUT_MS"
TIMER_ENQUEUE_MS: Final = "TIMER_ENQUEUE_MS"
TIMER_DEQUEUE_MS: Final = "TIMER_DEQUEUE_MS"
UNIQ_KEY: Final = "UNIQ_KEY"
IDEMPOTENCY_KEY: Final = "IDEMPOTENCY_KEY"  # An extension, which only SEND_ONCE interprets.
RETRY_TOPIC: Final = "RETRY_TOPIC"
CONSUMED_TOPIC: Final = "__CONSUMED_TOPIC"  # An extension; see `remoting.consumed_topics`.
ORIGIN_MESSAGE_ID: Final = "ORIGIN_MESSAGE_ID"
RESEND_PROOF: Final = "RESEND_PROOF"  # An extension; see `admin.messages.dead_letters`.
RESEND_KEYS: Final = "RESEND_KEYS"
"""The keys that link a resent copy to its dead letter. This property is an extension.

The name must end in `KEYS`, because that makes the key index include the property's words.
"""
RECONSUME_TIME: Final = "RECONSUME_TIME"
MAX_RECONSUME_TIMES: Final = "MAX_RECONSUME_TIMES"
REAL_TOPIC: Final = "REAL_TOPIC"
REAL_QUEUE_ID: Final = "REAL_QID"
TRANSACTION_PREPARED: Final = "TRAN_MSG"
PRODUCER_GROUP: Final = "PGROUP"
TRANSACTION_ID: Final = "__transactionId__"
CHECK_IMMUNITY_TIME_S: Final = "CHECK_IMMUNITY_TIME_IN_SECONDS"
TRANSACTION_CHECK_TIMES: Final = "TRANSACTION_CHECK_TIMES"
MIN_OFFSET: Final = "MIN_OFFSET"
MAX_OFFSET: Final = "MAX_OFFSET"
CONSUME_START_TIME: Final = "CONSUME_START_TIME"
MSG_REGION: Final = "MSG_REGION"
TRACE_ON: Final = "TRACE_ON"
CLUSTER: Final = "CLUSTER"
CORRELATION_ID: Final = "CORRELATION_ID"
REPLY_TO_CLIENT: Final = "REPLY_TO_CLIENT"
TTL: Final = "TTL"
MSG_TYPE: Final = "MSG_TYPE"
PUSH_REPLY_TIME: Final = "PUSH_REPLY_TIME"
POP_CK: Final = "POP_CK"
FIRST_POP_TIME: Final = "1ST_POP_TIME"
SHARDING_KEY: Final = "__SHARDINGKEY"
GRPC_BORN_HOST: Final = "__BORNHOST"  # A proxy adds it to every message from a gRPC producer.
PRIORITY: Final = "_SYS_MSG_PRIORITY_"
LITE_TOPIC: Final = "__LITE_TOPIC"
MULTI_DISPATCH: Final = "INNER_MULTI_DISPATCH"
MULTI_QUEUE_OFFSET: Final = "INNER_MULTI_QUEUE_OFFSET"
DEAD_LETTER_REASON: Final = "DEAD_LETTER_REASON"  # This property is an extension.
DEAD_LETTER_TRACEBACK: Final = "DEAD_LETTER_TRACEBACK"  # This property is an extension.
BROADCAST: Final = "DLEDGER_BROADCAST"  # An extension: the topic does not wait for a first reader.
LAST_ERROR: Final = "__LAST_ERROR"
"""The reason that a consumer gave for the failure that led to a retry. This is an extension."""
ATTEMPTS_MAX: Final = "__ATTEMPTS_MAX"  # on a retry whose consumer allows more than its group
CONSUMER_DEATHS: Final = "CONSUMER_DEATHS"
"""How many consumers in a row have died while they held the message. This is an extension."""

# A record stores the length of its properties as a signed 16-bit number.
PROPERTIES_SIZE_MAX: Final = 32767

REASON_BYTES_MAX: Final = 2048
"""The size limit of `DEAD_LETTER_REASON`, which is enough for an error and a short traceback."""

LAST_ERROR_BYTES_MAX: Final = 512
"""The size limit of `LAST_ERROR`. It is small, because every failed attempt writes one."""

TRACEBACK_BYTES_MAX: Final = 8192
"""The size limit of `DEAD_LETTER_TRACEBACK`, which is enough for about 50 frames."""

KEY_SEPARATOR: Final = " "  # separates the keys in KEYS

_KEY_END: Final = "\x01"
_PAIR_END: Final = "\x02"
_UNSAFE_IN_REASON: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff]")


def decode(text: str) -> dict[str, str]:
    """Decode all properties into a dictionary."""
    properties = {}
    for piece in text.split(_PAIR_END):
        key, _, value = piece.partition(_KEY_END)
        if key and value:
            properties[key] = value
    return properties


def encode(properties: Mapping[str, str]) -> str:
    """Encode *properties* as a string.

    Pairs with an empty key or value are omitted, because readers drop them.

    **Raises** ValueError if a key or value contains a separator character.
    """
    pieces = []
    for key, value in properties.items():
        if _PAIR_END in key or _PAIR_END in value or _KEY_END in key:
            raise ValueError(
                f"property {key!r} must not contain the separator characters 0x01 or 0x02"
            )
        if key and value:
            pieces.append(f"{key}{_KEY_END}{value}{_PAIR_END}")
    return "".join(pieces)


def append(text: str, key: str, value: str) -> str:
    """Return `text` with a property appended, which overrides any earlier value for the key."""
    if text and not text.endswith(_PAIR_END):
        text += _PAIR_END
    return f"{text}{key}{_KEY_END}{value}{_PAIR_END}"


def clean_reason(text: str, bytes_max: int = REASON_BYTES_MAX) -> str:
    """Return *text* as a valid value of `DEAD_LETTER_REASON`.

    Lone surrogates and control characters, which include the separators, become U+FFFD. Newlines
    and tabs are kept. A text that is too long is cut off with an ellipsis.
    """
    start = text.strip().replace("\r\n", "\n")[: bytes_max + 1]
    encoded = _UNSAFE_IN_REASON.sub("\ufffd", start).encode()
    if len(encoded) <= bytes_max:
        return encoded.decode()
    return encoded[: bytes_max - len("…".encode())].decode(errors="ignore") + "…"


def clean_traceback(text: str) -> str:
    """Like `clean_reason`, for `DEAD_LETTER_TRACEBACK`. A text that is too long loses its middle.

    A traceback starts with the first cause, and ends with the error.
    """
    if len(text) > 2 * TRACEBACK_BYTES_MAX:
        text = text[:TRACEBACK_BYTES_MAX] + text[-TRACEBACK_BYTES_MAX:]
    encoded = _UNSAFE_IN_REASON.sub("\ufffd", text.strip().replace("\r\n", "\n")).encode()
    if len(encoded) > TRACEBACK_BYTES_MAX:
        omission = "\n…\n".encode()
        half = (TRACEBACK_BYTES_MAX - len(omission)) // 2
        encoded = encoded[:half] + omission + encoded[-half:]
    return encoded.decode(errors="ignore")


def find(text: str, key: str) -> str | None:
    """Return one property without decoding the others.

    This takes 0.2 µs, whereas decoding five properties takes 1 µs.
    """
    position = text.rfind(f"{_PAIR_END}{key}{_KEY_END}")
    if position >= 0:
        start = position + len(key) + 2
    elif text.startswith(f"{key}{_KEY_END}"):
        start = len(key) + 1
    else:
        return None
    end = text.find(_PAIR_END, start)
    value = text[start:] if end < 0 else text[start:end]
    # An empty value counts as absent, so an earlier value for the same key may apply.
    return value or decode(text).get(key)
