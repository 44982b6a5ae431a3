"""The requests with which `dledger site resend` learns what the promoted site has decided.

They extend RocketMQ's protocol, and their bodies are in MessagePack.
"""

from collections.abc import Mapping
from enum import IntEnum
from hashlib import blake2b
from typing import Final

from attrs import define, frozen
from msgspec import Struct, field, msgpack

from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request

NO_TOPIC: Final = "the topic does not exist"
READ_ONLY: Final = "the topic is read-only"
RESIZING: Final = "the topic is being resized"
CLOSED: Final = "the broker group is closed"
OBSTACLES: Final = frozenset({NO_TOPIC, READ_ONLY, RESIZING, CLOSED})
"""The reasons for skipping a message that the site may still want, but cannot accept at present."""


@frozen(kw_only=True)
class CheckLostMessages(Request[None]):
    """Ask whether a broker group still wants the messages of an export. The request body is a list
    of `ExportedMessage`, and the response body is a `CheckResult`. Code 59160.
    """

    code = RequestCode.CHECK_LOST_MESSAGES
    fork_position: int | None = None
    """Where the two logs diverge. The default is the latest promotion."""


@frozen(kw_only=True)
class ListFingerprints(Request[None]):
    """List what some topics have stored recently. The request body is a `FingerprintQuery`, and
    the response body is a `FingerprintPage`. Code 59161.
    """

    code = RequestCode.LIST_FINGERPRINTS


@define(kw_only=True)
class SendIfUnchanged(SendMessage):
    """Store a message, unless its queue has received its key since a log position. In that case,
    the response code is SYSTEM_BUSY. Code 59162.
    """

    code = RequestCode.SEND_IF_UNCHANGED
    since_position: int


class Decision(Struct, frozen=True, kw_only=True, rename="camel"):
    """What to do with one message."""

    skip_reason: str = ""
    queue_id: int
    replaces_value: bool = False
    """Whether the message would immediately replace the value of a key in a compacted topic."""
    needs_other_group: bool = False
    """Whether the broker group has left the topic's queue list."""
    records_key: bool = False
    """Whether the producer may still repeat the send with the message's idempotency key."""


class CheckResult(Struct, kw_only=True, rename="camel"):
    """The decision for each message, and the position that the decisions are based on."""

    fork_position: int
    decisions: list[Decision]


class FingerprintQuery(Struct, frozen=True, kw_only=True, rename="camel"):
    """Selects the messages of some topics from a position or a time, whichever is earlier."""

    topics: list[str]
    since_position: int | None = None
    since_ms: int | None = None
    """With a time, the query also covers the topics' timers and half messages."""
    cursor: tuple[str, int, int] | None = None
    """The topic, queue id and offset at which to continue."""


class Presence(IntEnum):
    """The form in which a site has a message. If it has several, the highest one counts."""

    ABSENT = 0
    ENDED_HALF = 1
    EXPIRED_HALF = 2
    PENDING_HALF = 3
    STORED = 4


class Fingerprint(Struct, frozen=True, array_like=True):
    """Describes a stored message without revealing its contents."""

    message: bytes
    """The result of `message_digest`."""
    key: bytes | None
    """The result of `key_digest`, if the message is in a compacted topic."""
    presence: Presence
    born_ms: int
    position: int
    queue_offset: int
    idempotency_key: bytes | None = None
    """The result of `idempotency_digest`."""


class FingerprintPage(Struct, kw_only=True, rename="camel"):
    """A part of a query's result."""

    end_position: int
    """The end of the log when the page was started."""
    fingerprints: list[Fingerprint] = field(default_factory=list)
    cursor: tuple[str, int, int] | None = None
    """The cursor for the next page, or None if this is the last one."""


def message_digest(topic: str, properties: Mapping[str, str], body: bytes) -> bytes:
    """Identify a message in all its forms. An id is not enough, because producers can reuse it."""
    labels = [properties.get(name) for name in (props.UNIQ_KEY, props.KEYS, props.TAGS)]
    return _digest(topic, labels, body)


def key_digest(topic: str, properties: Mapping[str, str]) -> bytes:
    """Identify a key of a compacted topic."""
    return _digest(topic, properties.get(props.KEYS))


def idempotency_digest(topic: str, properties: Mapping[str, str]) -> bytes | None:
    """Identify a message's idempotency key, if it has one."""
    key = properties.get(props.IDEMPOTENCY_KEY)
    return None if key is None or props.TRANSACTION_PREPARED in properties else _digest(topic, key)


def _digest(*parts: object) -> bytes:
    return blake2b(msgpack.encode(parts), digest_size=16).digest()
