"""Parses RocketMQ's message trace records, and combines the records of one message.

A client with tracing enabled sends ordinary messages to a trace topic. A body contains any number
of records. Each record ends with 0x02, and its fields are separated by 0x01. The first field is the
event type:

    Pub                   A send, with its producer, topic, duration and result.
    SubBefore, SubAfter   The start and the end of a delivery, linked by a request id.
    EndTransaction        A transaction was committed or rolled back.
    Recall                The producer recalled a delayed message.

The trailing fields differ between the Java client, the Go client and older clients. Any client may
write to the trace topic, so unreadable records are counted and skipped.

Invariants:
- This module does no I/O.
- `parse` accepts arbitrary bytes.

**Source**: RocketMQ's `TraceDataEncoder.java`, and `internal/trace.go` in rocketmq-client-go.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from attrs import define, field, frozen

RECORD_END: Final = "\x02"
FIELD_END: Final = "\x01"

NO_VALUE: Final = "null"  # The Java client writes this for a missing value.

KINDS: Final = ("normal", "half", "commit", "delay", "order")
"""The message kinds, indexed by RocketMQ's numeric code."""

OUTCOMES: Final = ("success", "time out", "exception", "returned null", "failed")
"""The delivery outcomes, indexed by RocketMQ's numeric code."""

_NUMBER = re.compile(r"-?[0-9]{1,18}", re.ASCII)


class _UnreadableRecord(Exception):
    """The record is malformed or has an unknown type."""


@frozen(kw_only=True)
class Sent:
    """One send attempt, as reported by the producer."""

    at_ms: int
    """The start time, according to the producer's clock."""
    region: str
    group: str
    topic: str
    message_id: str
    tags: str
    keys: str
    broker_address: str
    body_bytes: int
    cost_ms: int
    kind: str
    offset_message_id: str
    success: bool
    client_host: str
    """The producer's address, or empty if the record does not contain it."""


@frozen(kw_only=True)
class DeliveryStarted:
    """The start of a delivery."""

    at_ms: int
    region: str
    group: str
    request_id: str
    message_id: str
    retry_times: int
    keys: str
    client_host: str


@frozen(kw_only=True)
class DeliveryFinished:
    """The end of a delivery. The matching `DeliveryStarted` has the same request id."""

    request_id: str
    message_id: str
    cost_ms: int
    success: bool
    outcome: str
    at_ms: int
    """The end time, or 0 if the record does not contain it."""
    group: str
    """The consumer group, or empty if the record does not contain it."""


@frozen(kw_only=True)
class TransactionEnded:
    """The producer committed or rolled back a transaction."""

    at_ms: int
    group: str
    topic: str
    message_id: str
    broker_address: str
    transaction_id: str
    state: str
    """COMMIT_MESSAGE, ROLLBACK_MESSAGE or UNKNOW."""
    after_check: bool
    """Whether the transaction ended in response to a transaction check from the broker."""


@frozen(kw_only=True)
class Recalled:
    """The producer recalled a delayed message."""

    at_ms: int
    group: str
    topic: str
    message_id: str
    success: bool


Record = Sent | DeliveryStarted | DeliveryFinished | TransactionEnded | Recalled


@frozen(kw_only=True)
class Consumed:
    """One delivery to one consumer, including its result if that is known."""

    group: str
    started_ms: int
    """The start time, or 0 if only the end of the delivery is known."""
    client_host: str
    retry_times: int
    ended: bool
    success: bool
    outcome: str
    """The outcome, or empty if the end of the delivery is not known."""
    cost_ms: int


@frozen(kw_only=True)
class Trace:
    """All trace records of one message."""

    message_id: str
    sent: tuple[Sent, ...] = ()
    consumed: tuple[Consumed, ...] = ()
    transactions: tuple[TransactionEnded, ...] = ()
    recalled: tuple[Recalled, ...] = ()
    unreadable: int = 0
    """The number of unreadable records. They do not necessarily belong to this message."""
    more: bool = False
    """Whether older trace records were omitted."""

    @property
    def known(self) -> bool:
        """Whether any trace record was found."""
        return bool(self.sent or self.consumed or self.transactions or self.recalled)


@define
class ParseResult:
    """The records in a body, and the number of records that could not be read."""

    records: list[Record] = field(factory=list)
    unreadable: int = 0


def parse(body: bytes) -> ParseResult:
    """Parse the records in the body of a trace message."""
    parsed = ParseResult()
    for text in body.decode(errors="replace").split(RECORD_END):
        if not text:
            continue
        fields = text.split(FIELD_END)
        read = _READERS.get(fields[0])
        try:
            if read is None:
                raise _UnreadableRecord
            parsed.records.append(read(_Fields(fields)))
        except _UnreadableRecord:
            parsed.unreadable += 1
    return parsed


def trace_of(message_id: str, bodies: Iterable[bytes]) -> Trace:
    """Build the trace of one message from the bodies of trace messages, oldest first.

    Like any message, a trace message may be stored twice. Duplicate records are counted once.
    """
    unreadable = 0
    records: dict[Record, None] = {}  # An ordered set.
    for body in bodies:
        parsed = parse(body)
        unreadable += parsed.unreadable
        records.update(
            (record, None) for record in parsed.records if record.message_id == message_id
        )
    ends = {record.request_id: record for record in records if isinstance(record, DeliveryFinished)}
    starts = [record for record in records if isinstance(record, DeliveryStarted)]
    consumed = [_consumed(begin, ends.pop(begin.request_id, None)) for begin in starts]
    consumed += [_consumed(None, end) for end in ends.values()]
    return Trace(
        message_id=message_id,
        sent=_sorted_by_time(record for record in records if isinstance(record, Sent)),
        consumed=tuple(
            sorted(consumed, key=lambda delivery: (delivery.group, delivery.started_ms))
        ),
        transactions=_sorted_by_time(
            record for record in records if isinstance(record, TransactionEnded)
        ),
        recalled=_sorted_by_time(record for record in records if isinstance(record, Recalled)),
        unreadable=unreadable,
    )


def _sorted_by_time[TimedT: (Sent, TransactionEnded, Recalled)](
    records: Iterable[TimedT],
) -> tuple[TimedT, ...]:
    return tuple(sorted(records, key=lambda record: record.at_ms))


def _consumed(begin: DeliveryStarted | None, end: DeliveryFinished | None) -> Consumed:
    group = begin.group if begin is not None else end.group if end is not None else ""
    return Consumed(
        group=group,
        started_ms=begin.at_ms if begin is not None else 0,
        client_host=begin.client_host if begin is not None else "",
        retry_times=begin.retry_times if begin is not None else 0,
        ended=end is not None,
        success=end is not None and end.success,
        outcome=end.outcome if end is not None else "",
        cost_ms=end.cost_ms if end is not None else 0,
    )


# --- one record ----------------------------------------------------------------------------------


@frozen
class _Fields:
    """The fields of one record, accessed by position."""

    values: Sequence[str]

    def require_fields(self, count: int) -> None:
        if len(self.values) < count:
            raise _UnreadableRecord

    def text(self, index: int) -> str:
        """Return a field as text, or an empty string if it is missing or Java's null."""
        value = self.values[index] if index < len(self.values) else ""
        return "" if value == NO_VALUE else value

    def number(self, index: int) -> int:
        if not _NUMBER.fullmatch(self.values[index]):
            raise _UnreadableRecord
        return int(self.values[index])

    def flag(self, index: int) -> bool:
        value = self.values[index].lower()
        if value not in ("true", "false"):
            raise _UnreadableRecord
        return value == "true"

    def enum_name(self, index: int, values: Sequence[str]) -> str:
        number = self.number(index)
        return values[number] if 0 <= number < len(values) else str(number)


def _sent(fields: _Fields) -> Sent:
    fields.require_fields(13)
    # Clients before 4.4 omit the offset message id. The Go client appends its host address.
    has_id = len(fields.values) > 13
    return Sent(
        at_ms=fields.number(1),
        region=fields.text(2),
        group=fields.text(3),
        topic=fields.text(4),
        message_id=fields.text(5),
        tags=fields.text(6),
        keys=fields.text(7),
        broker_address=fields.text(8),
        body_bytes=fields.number(9),
        cost_ms=fields.number(10),
        kind=fields.enum_name(11, KINDS),
        offset_message_id=fields.text(12) if has_id else "",
        success=fields.flag(13 if has_id else 12),
        client_host=fields.text(14),
    )


def _delivery_started(fields: _Fields) -> DeliveryStarted:
    fields.require_fields(8)
    return DeliveryStarted(
        at_ms=fields.number(1),
        region=fields.text(2),
        group=fields.text(3),
        request_id=fields.text(4),
        message_id=fields.text(5),
        retry_times=fields.number(6),
        keys=fields.text(7),
        client_host=fields.text(8),
    )


def _delivery_finished(fields: _Fields) -> DeliveryFinished:
    fields.require_fields(6)
    success = fields.flag(4)
    has_outcome = len(fields.values) > 6  # Older clients write neither the outcome nor the time.
    return DeliveryFinished(
        request_id=fields.text(1),
        message_id=fields.text(2),
        cost_ms=fields.number(3),
        success=success,
        outcome=fields.enum_name(6, OUTCOMES)
        if has_outcome
        else "success"
        if success
        else "failed",
        at_ms=fields.number(7) if len(fields.values) > 7 else 0,
        group=fields.text(8),
    )


def _transaction_ended(fields: _Fields) -> TransactionEnded:
    fields.require_fields(13)
    return TransactionEnded(
        at_ms=fields.number(1),
        group=fields.text(3),
        topic=fields.text(4),
        message_id=fields.text(5),
        broker_address=fields.text(8),
        transaction_id=fields.text(10),
        state=fields.text(11),
        after_check=fields.flag(12),
    )


def _recalled(fields: _Fields) -> Recalled:
    fields.require_fields(7)
    return Recalled(
        at_ms=fields.number(1),
        group=fields.text(3),
        topic=fields.text(4),
        message_id=fields.text(5),
        success=fields.flag(6),
    )


_READERS: Final[Mapping[str, Callable[[_Fields], Record]]] = {
    "Pub": _sent,
    "SubBefore": _delivery_started,
    "SubAfter": _delivery_finished,
    "EndTransaction": _transaction_ended,
    "Recall": _recalled,
}
