"""Maps Kombu's names and messages to topics, consumer groups, tags and message bodies.

Invariant: The topic, consumer group and body of a work queue never change, because the queue may
contain messages from an earlier release.
"""

import re
import time
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, Final
from urllib.parse import quote

from kombu.compression import decompress
from kombu.utils import json

type Payload = dict[str, Any]
"""A message as Kombu's virtual transports represent it."""

TAG_CHARACTERS_MAX: Final = 200
"""Tags are truncated to this length, so that a long name cannot exceed the limit on properties."""

TOPIC_CHARACTERS_MAX: Final = 127
GROUP_CHARACTERS_MAX: Final = 120
"""The brokers' limits on names."""

HASH_CHARACTERS: Final = 16
"""A name that is too long ends with this many hexadecimal digits of its hash."""

_GROUP_SUFFIX: Final = "-workers"
_EXPIRES_AT: Final = "dledger_expires_at"
_STALE_AT: Final = "dledger_stale_at"
_GENERATED_NAME: Final = re.compile(r"(amq\.gen-)?[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def queue_topic(namespace: str, queue: str) -> str:
    """Return the topic of a work queue. Characters that topics do not allow are replaced."""
    name = quote(queue.replace(".", "|"), safe="|%").replace("~", "%7E")
    return _shortened(f"{namespace}%{name}" if namespace else name, TOPIC_CHARACTERS_MAX)


def exchange_topic(namespace: str, exchange: str) -> str:
    """Return the topic that carries an exchange's messages for temporary queues."""
    return queue_topic(namespace, f"{exchange or 'default'}-exchange")


def worker_group(topic: str) -> str:
    """Return the consumer group that pops from the topic of a work queue."""
    return _shortened(topic, GROUP_CHARACTERS_MAX - len(_GROUP_SUFFIX)) + _GROUP_SUFFIX


def bindings_topic(namespace: str) -> str:
    """Return the topic that stores the bindings."""
    return queue_topic(namespace, "exchange-bindings")


def _shortened(name: str, length_max: int) -> str:
    """Keep the beginning of a long name, because access policies match prefixes."""
    if len(name) <= length_max:
        return name
    digest = sha256(name.encode()).hexdigest()[:HASH_CHARACTERS]
    return f"{name[: length_max - HASH_CHARACTERS - 1]}-{digest}"


def is_generated_name(queue: str) -> bool:
    """Check whether a queue is named with a UUID, as the reply queues of `rpc://` are."""
    return _GENERATED_NAME.fullmatch(queue) is not None


def as_tag(text: str) -> str:
    """Convert any text to a valid tag or key."""
    return quote(text, safe="", errors="replace")[:TAG_CHARACTERS_MAX] or "-"


def routing_tag(routing_key: str) -> str:
    """Return a tag for the first word of a routing key, by which the broker can filter."""
    return as_tag(routing_key.partition(".")[0])


def is_task(message: Payload) -> bool:
    """Check whether a message whose body has not been Base64-encoded yet is a Celery task."""
    headers, body = message["headers"], message["body"]
    if "task" in headers:
        return True
    if not {"correlation_id", "reply_to"} <= message["properties"].keys():
        return False
    # Version 1 of Celery's protocol has no headers. Every serialiser leaves this key legible.
    if "compression" in headers:
        body = decompress(body, headers["compression"])
    return "taskset" in body if isinstance(body, str) else b"taskset" in body


def is_result(message: Payload) -> bool:
    """Check whether a message, before its Base64 encoding, is a result of Celery's `rpc://`."""
    if "correlation_id" not in message["properties"]:
        return False
    body = message["body"]  # Every serialiser leaves these keys legible.
    keys = ("task_id", "traceback", "children")
    return all((key if isinstance(body, str) else key.encode()) in body for key in keys)


def due_time(payload: Payload) -> datetime | None:
    """Return a task's `eta` if it is in the future. As in Celery, the default time zone is UTC."""
    try:
        due = datetime.fromisoformat(payload["headers"]["eta"])
    except KeyError, TypeError, ValueError:
        return None
    due = due if due.tzinfo else due.replace(tzinfo=UTC)
    return due if due > datetime.now(UTC) else None


def start_expiry(payload: Payload) -> None:
    """Record when a message expires, if it has Kombu's property `expiration`."""
    if (expiration_ms := payload["properties"].get("expiration")) is not None:
        payload[_EXPIRES_AT] = time.time() + int(expiration_ms) / 1000


def is_expired(payload: Payload) -> bool:
    """Check whether the time that `start_expiry` recorded has passed."""
    expires_at = payload.get(_EXPIRES_AT)
    return isinstance(expires_at, float) and expires_at < time.time()


def with_queue_ttl(payload: Payload, ttl_ms: int | None, arrival: datetime | None) -> Payload:
    """Return the payload for a queue with this `x-message-ttl`. By default, it arrives now."""
    if ttl_ms is None:
        return payload
    return payload | {_STALE_AT: (arrival.timestamp() if arrival else time.time()) + ttl_ms / 1000}


def is_stale(payload: Payload) -> bool:
    """Check whether the time that `with_queue_ttl` recorded has passed."""
    stale_at = payload.get(_STALE_AT)
    return isinstance(stale_at, float) and stale_at < time.time()


def encode(payload: Payload) -> bytes:
    """Return the message body for a payload."""
    text: str = json.dumps(payload)
    return text.encode()


def decode(body: bytes) -> Payload:
    """Return the payload in a message body. **Raises** ValueError if Kombu did not write it."""
    try:
        payload: Payload = json.loads(body)
        is_valid = (
            isinstance(payload["properties"]["delivery_info"]["routing_key"], str)
            and isinstance(payload["headers"], dict)
            and isinstance(payload["body"], str | bytes)
        )
    except ArithmeticError, AttributeError, KeyError, RecursionError, TypeError, ValueError:
        is_valid = False
    if not is_valid:
        raise ValueError("the body is not a Kombu message")
    return payload
