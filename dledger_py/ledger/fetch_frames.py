"""PURE. Requests and answers on the fetch channel, byte by byte.

Frames are those of `peer_frames`: after the hello, which names the channel "fetch", the dialling
member sends requests and gets one answer to each, in order, on the same connection. A header is one
canonical CBOR array of integers, a tag first; everything that is not a number is in the body.

    request                                     answer
    DescribeLog ()                              LogDescribed (…), body: a configuration
    ReadLog (position, max bytes)               LogRead (position), body: log bytes
    ReadSnapshot (index, offset, max bytes)     SnapshotRead (index, offset, crc), body: a piece
    any of them                                 Unavailable (), body: the reason, for a log line

Invariants: log bytes are those of committed entries only, exactly as they are on every member's
disk, and may end anywhere; so a reader can go on at any byte, at any member, and verifies them by
the chain of the entries. A piece of a snapshot has its own CRC, the whole body another one.
Encoding and decoding are inverse, and lengths are checked before they are used.

See also: the answering side (`fetch_server`), the asking side (`fetch_client`).
"""

from __future__ import annotations

from typing import Any, TypeAlias

from attrs import fields, frozen
from crc32c import crc32c

from dledger_py.ledger.peer_frames import (
    FrameReader,
    PeerFrameError,
    are_integers,
    decode_array,
    encode_array,
)
from dledger_py.storage.formats import End

PIECE_MAX_BYTES = 256 << 10
"""Largest part of the log or of a snapshot in one answer: a millisecond of work for either side."""

REASON_MAX_BYTES = 512
"""A reason is one line."""

REFUSAL_MAX_BYTES = REASON_MAX_BYTES + 64
"""A reason, and the lengths and the tag before it."""


@frozen(kw_only=True)
class DescribeLog:
    """Asks what the member can send."""


@frozen(kw_only=True)
class ReadLog:
    """Asks for committed log bytes from a position on."""

    position: int
    max_bytes: int


@frozen(kw_only=True)
class ReadSnapshot:
    """Asks for a piece of a snapshot's body."""

    index: int
    offset: int
    max_bytes: int


@frozen(kw_only=True)
class LogDescribed:
    """What a member can send at this moment.

    The first four fields are the entry before the first one kept (zeros: the log was never
    trimmed). Then come the last entry known to be committed, and the position behind it. Then the
    newest snapshot (zeros: none), with the CRC of its last entry and of its body. `configuration`
    is the newest committed one as it is in the log, and its index; 0 with no bytes stands for the
    initial members.
    """

    start_index: int
    start_term: int
    start_position: int
    start_crc: int
    commit_index: int
    commit_term: int
    commit_position: int
    snapshot_index: int
    snapshot_term: int
    snapshot_position: int
    snapshot_entry_crc: int
    snapshot_bytes: int
    snapshot_crc: int
    configuration_index: int
    configuration: bytes

    @property
    def start(self) -> End:
        """The entry before the first one kept."""
        return End(self.start_index, self.start_term, self.start_position, self.start_crc)


@frozen(kw_only=True)
class LogRead:
    """Bytes of the log, at least one, from this position on."""

    position: int
    raw: bytes


@frozen(kw_only=True)
class SnapshotRead:
    """A piece of a snapshot's body, at least one byte."""

    index: int
    offset: int
    crc: int
    piece: bytes


@frozen(kw_only=True)
class Unavailable:
    """The answer is not available here, or not at the moment. On either channel it also tells why a
    connection is refused."""

    reason: str


Request: TypeAlias = DescribeLog | ReadLog | ReadSnapshot
Answer: TypeAlias = LogDescribed | LogRead | SnapshotRead | Unavailable

_REQUESTS: dict[int, type[Request]] = {1: DescribeLog, 2: ReadLog, 3: ReadSnapshot}
_ANSWERS: dict[int, type[Answer]] = {11: LogDescribed, 12: LogRead, 13: SnapshotRead}
_UNAVAILABLE_TAG = 14
# Numbers are on the wire and are never reused for another meaning.
_TAGS: dict[type[Request | Answer], int] = {
    kind: tag for tag, kind in (*_REQUESTS.items(), *_ANSWERS.items())
}
_NUMBERS = {kind: tuple(each.name for each in fields(kind) if each.type == "int") for kind in _TAGS}
_BODIES: dict[type[Request | Answer], str] = {
    kind: each.name for kind in _TAGS for each in fields(kind) if each.type == "bytes"
}


def encode_request(request: Request) -> bytes:
    """The whole frame: a request has no body."""
    kind = type(request)
    return encode_array([_TAGS[kind], *(getattr(request, name) for name in _NUMBERS[kind])])


def decode_request(header: bytes, body: bytes) -> Request:
    """**Raises** FrameError."""
    values = _numbers(header)
    kind = _REQUESTS.get(values[0])
    if kind is None or body or len(values) != 1 + len(_NUMBERS[kind]):
        raise PeerFrameError(
            f"no request of the fetch channel: {values!r:.80}, {len(body)} bytes behind"
        )
    return kind(**dict(zip(_NUMBERS[kind], values[1:], strict=True)))


def encode_answer(answer: Answer) -> tuple[bytes, bytes]:
    """Head and body of the frame, separate so that the body is not copied."""
    if isinstance(answer, Unavailable):
        reason = answer.reason.encode()[:REASON_MAX_BYTES]
        return encode_array([_UNAVAILABLE_TAG], len(reason)), reason
    kind = type(answer)
    body: bytes = getattr(answer, _BODIES[kind])
    numbers = [_TAGS[kind], *(getattr(answer, name) for name in _NUMBERS[kind])]
    return encode_array(numbers, len(body)), body


def decode_answer(header: bytes, body: bytes) -> Answer:
    """**Raises** FrameError, also where a piece of a snapshot does not match its CRC."""
    values = _numbers(header)
    if values == [_UNAVAILABLE_TAG]:
        return Unavailable(reason=body[:REASON_MAX_BYTES].decode(errors="replace"))
    kind = _ANSWERS.get(values[0])
    if kind is None or len(values) != 1 + len(_NUMBERS[kind]):
        raise PeerFrameError(f"no answer of the fetch channel: {values!r:.80}")
    # Any: numbers and bytes side by side.
    named: dict[str, Any] = dict(zip(_NUMBERS[kind], values[1:], strict=True))
    named[_BODIES[kind]] = body
    answer = kind(**named)
    if isinstance(answer, LogRead | SnapshotRead) and not 0 < len(body) <= PIECE_MAX_BYTES:
        raise PeerFrameError(
            f"{len(body)} bytes in one answer: 1 to {PIECE_MAX_BYTES} are possible"
        )
    if isinstance(answer, SnapshotRead) and crc32c(body) != answer.crc:
        raise PeerFrameError(f"a piece of snapshot {answer.index} at {answer.offset}: wrong crc")
    return answer


def encode_refusal(reason: str) -> bytes:
    """What a listener sends before it closes a connection that it refuses."""
    return b"".join(encode_answer(Unavailable(reason=reason)))


def decode_refusal(content: bytes) -> str:
    """The reason in the last bytes of a connection; empty if there is none. Never raises."""
    try:
        frames = FrameReader(REFUSAL_MAX_BYTES, first=False).feed(memoryview(content))
        answer = decode_answer(*frames[0]) if frames else None
    except PeerFrameError:
        return ""
    return answer.reason if isinstance(answer, Unavailable) else ""


def _numbers(header: bytes) -> list[int]:
    values = decode_array(header)
    if not values or not are_integers(values):
        raise PeerFrameError(f"a tag and integers were expected, not {values!r:.80}")
    return values
