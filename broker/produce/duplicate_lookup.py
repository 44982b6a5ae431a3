"""Detects resent messages, and responds to them as it did to the originals.

A client that gets no response resends its message, even though the original may already be stored
or in flight. A leader applies all entries from earlier terms before it serves clients, and keeps
track of its own proposals. It therefore needs to check only two local structures: the deduplication
cache and the pending messages in the put batch.

Invariants:

- Two messages are the same if they have the same topic, unique id, body, flag and producer-set
  properties. The queue may differ, because clients retry on another queue. If the identity hashes
  match but the contents differ, the message is stored as new.
- A send is compared only with the newest message that has its topic and unique id, because an
  application may change a message and then change it back.
- Our client and the gRPC clients give each call a new id, so every repeat of theirs is a retry.
  Other clients reuse ids. Only the second send of an id can be their retry, and only if
  `lost_responses` has evidence for it.
- Three kinds of message are never treated as duplicates: messages that an operator or a consumer is
  forwarding, messages sent to a retry or dead-letter topic, and messages without a unique id.
- A batch is a duplicate if all its messages appear consecutively in the log, in the same order.
- A half message is a duplicate only while the original is pending. Without this rule, the producer
  would continue a transaction that has already ended.
- If the original was recalled, the resent message is stored as a new message.
- The lookup ignores messages that were removed by retention or by a topic deletion, even if the
  topic has since been re-created.

See also: `deduplication_cache` locates stored messages, and `put_batch` tracks pending messages.
"""

from collections.abc import Callable, Sequence
from typing import Final, Protocol

from attrs import define, field, frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.produce.deduplication_cache import DeduplicationCache, PayloadLocation
from dledger_py.broker.produce.lost_responses import LostResponses
from dledger_py.broker.produce.message_identity import (
    STAGING_TOPICS,
    destination_topic,
    identified_records,
    identity_of,
    unique_id_in,
)
from dledger_py.broker.produce.put_batch import as_messages
from dledger_py.broker.state import names
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.store.message_lookup import confirm_record
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, decode_record, properties_of, record_size

_BROKER_PROPERTIES: Final = frozenset(
    {
        props.MSG_REGION,
        props.TRACE_ON,
        props.CLUSTER,
        props.REAL_TOPIC,
        props.REAL_QUEUE_ID,
        props.TIMER_OUT_MS,
        props.TIMER_ENQUEUE_MS,
        props.TIMER_DEQUEUE_MS,
        props.TRANSACTION_ID,
        props.TRANSACTION_CHECK_TIMES,
    }
)

_BROKER_ORIGIN_MARKER: Final = f"{props.MSG_REGION}\x01"


@frozen(kw_only=True)
class Original:
    """The original message's fields, used to respond to a duplicate.

    For a batch, they come from the first message.
    """

    unique_id: str | None = None
    """The original's unique id, if it may differ from that of the duplicate."""
    store_host: bytes
    queue_id: int
    """The destination queue, even if the message is still waiting in another queue."""
    deliver_ms: int | None
    """The explicit delivery time, if the message has one."""


Candidate = tuple[int, list[bytearray]]
"""A log position and the records that start there."""


class IncomingSend(Protocol):
    """A valid send that waits for a duplicate lookup, or for the check of its idempotency key."""

    may_reuse_id: bool
    """Whether the producer's client can give separate sends the same unique id."""
    is_one_way: bool

    @property
    def messages(self) -> Sequence[Message]:
        """The messages to store."""

    def create_missing(self) -> None:
        """Create any missing topic or consumer group."""

    def stored(self, replies: Sequence[MessageReply]) -> None:
        """Respond with the ids and queue offset of the stored messages."""

    def store(self, identity: int) -> None:
        """Store the messages as new, under this identity (0 means no identity)."""

    def respond_as_duplicate(self, replies: Sequence[MessageReply], original: Original) -> None:
        """Respond to a duplicate send with the outcome of the original."""

    def failed(self, error: Exception) -> None:
        """Fail the send, because the messages were not stored or the outcome is unknown."""


@define(eq=False)
class DuplicateLookup:
    """Checks sends for duplicates. Each member has a single instance."""

    broker: BrokerContext
    cache: DeduplicationCache
    lost_responses: LostResponses = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.lost_responses = LostResponses(self.broker, self.cache)

    def is_checked(self, topic: str) -> bool:
        """Check whether messages that producers send to this topic are deduplicated."""
        return not (names.is_retry_topic(topic) or names.is_dead_letter_topic(topic))

    def covers(self, request: SendMessage) -> bool:
        """Check whether the leader looks for the original when a follower repeats this send."""
        return (
            not request.batch
            and _BROKER_ORIGIN_MARKER not in request.properties
            and bool(props.find(request.properties, props.UNIQ_KEY))
            and self.is_checked(request.topic)
        )

    def identity_of(self, request: SendMessage, message: Message) -> int:
        """Return the identity of a send's first message, or 0 if the send is not deduplicated."""
        record, sent_properties = message.record, request.properties
        if request.batch:  # The properties of messages in a batch are stored unchanged.
            sent_properties = properties_of(record, 0, len(record))
        if _BROKER_ORIGIN_MARKER in sent_properties or props.UNIQ_KEY not in sent_properties:
            return 0
        destination = destination_topic(record, 0, len(record), message.topic)
        if destination is None or not self.is_checked(destination):
            return 0
        return identity_of(record, 0, len(record), destination)

    def remaining_identities(self, messages: Sequence[Message]) -> Sequence[int]:
        """Return the identities of all but the first message of a deduplicated batch."""
        topic = messages[0].topic
        return self.cache.identities_of(topic, [message.record for message in messages[1:]])

    def look_up(self, identity: int, send: IncomingSend) -> None:
        """Check for a duplicate, and report the result through `send`, possibly asynchronously."""
        pending_send = self.broker.put_batch.pending.get(identity)
        location = self.cache.find(identity) if pending_send is None else None
        if send.may_reuse_id and (pending_send is not None or location is not None):
            is_reused = identity in self.cache.reused
            self.cache.mark_reused(identity)
            if is_reused or send.is_one_way:
                send.store(identity)
                return
        if pending_send is not None:
            self._join_pending(identity, as_messages(pending_send), send)
        elif location is not None:
            self._compare(identity, send, location)
        else:
            send.store(identity)

    def _compare(self, identity: int, send: IncomingSend, location: PayloadLocation) -> None:
        """If the entry contains the send's original, respond as to that. Otherwise, store it."""
        candidate = self._candidate(location, identity, send.messages)
        originals = None if candidate is None else self._confirm(candidate, send.messages)
        if originals is None or not _is_retry(send, originals[0], self.lost_responses.has_missed):
            send.store(identity)
        else:
            self.broker.rates.put_duplicates.total += len(send.messages)
            replies = [(record.queue_offset, record.physical_offset) for record in originals]
            send.respond_as_duplicate(replies, _original(originals[0]))

    def _join_pending(
        self, identity: int, pending_messages: Sequence[Message], send: IncomingSend
    ) -> None:
        """If the send duplicates the pending messages, wait for them. Otherwise, store it."""
        originals = [decode_record(message.record) for message in pending_messages]
        if not (
            _are_same(originals, send.messages)
            and _is_retry(send, originals[0], self.lost_responses.has_given_up)
        ):
            send.store(identity)
            return

        def completed(replies: Sequence[MessageReply]) -> None:
            if not isinstance(replies[0], Reason):
                self.broker.rates.put_duplicates.total += len(send.messages)
            send.respond_as_duplicate(replies, _original(originals[0]))

        self.broker.put_batch.join(identity, completed, send.failed)

    def _read(self, location: PayloadLocation) -> bytes:
        """Read an entry, which is empty if retention has removed it.

        This blocks, because later sends would overtake one that waited for a thread. The entry was
        written or indexed within the window, so it is almost always in the page cache.
        """
        try:
            return bytes(self.broker.log_reader.read_bytes(*location))
        except LookupError:
            return b""

    def _candidate(
        self, location: PayloadLocation, identity: int, messages: Sequence[Message]
    ) -> Candidate | None:
        """Return the entry's newest records that may be these messages, unless newer ones exist."""
        payload, pending = self._read(location), self.broker.put_batch.pending
        others = self.remaining_identities(messages) if len(messages) > 1 else ()
        if not payload or any(
            other in pending or self.cache.find(other) not in (None, location) for other in others
        ):
            return None
        first = messages[0].record
        found = identified_records(payload, unique_id_in(first, 0, len(first)))
        offsets = [offset for record_identity, offset in found if record_identity == identity]
        occurrences = 1 + others.count(identity)
        if len(offsets) < occurrences:
            return None
        start = offset = offsets[-occurrences]
        records: list[bytearray] = []
        while len(records) < len(messages) and offset < len(payload):
            end = offset + record_size(payload, offset)
            records.append(bytearray(payload[offset:end]))
            offset = end
        return location[0] + start, records

    def _confirm(self, candidate: Candidate, messages: Sequence[Message]) -> list[Record] | None:
        """Return the original messages from the candidate, if they are present and still valid."""
        state = self.broker.state
        position, records = candidate
        originals: list[Record] = []
        for index, data in enumerate(records):
            stored_record = confirm_record(self.broker.queues, position, data)
            if stored_record is None:
                return None
            record = decode_record(stored_record)
            if index and (record.queue_id, record.queue_offset) != (
                originals[0].queue_id,
                originals[0].queue_offset + index,
            ):
                return None
            originals.append(record)
            position += record.size
        if not _are_same(originals, messages):
            return None
        first = originals[0]
        if state.deletions.deleted_after(_destination_topic(first) or "", first.physical_offset):
            return None
        if (
            first.topic == names.HALF_TOPIC
            and state.transactions.get(first.physical_offset) is None
        ):
            return None
        return None if self._was_recalled(first) else originals

    def _was_recalled(self, first: Record) -> bool:
        if first.topic != names.TIMER_TOPIC:
            return False
        deliver_ms = int(first.property(props.TIMER_OUT_MS) or 0)
        unique_id = first.property(props.UNIQ_KEY) or ""
        return self.broker.state.moves.recalled(
            _destination_topic(first) or "", unique_id, deliver_ms
        )


def _is_retry(
    send: IncomingSend, original: Record, is_response_lost: Callable[[Record, Record], bool]
) -> bool:
    """Check whether a send that equals this original is a retry of it."""
    return not send.may_reuse_id or is_response_lost(
        original, decode_record(send.messages[0].record)
    )


def _are_same(originals: Sequence[Record], messages: Sequence[Message]) -> bool:
    return len(originals) == len(messages) and all(
        _is_same(original, decode_record(message.record))
        for original, message in zip(originals, messages, strict=True)
    )


def _is_same(original: Record, record: Record) -> bool:
    return (
        original.body == record.body
        and original.flag == record.flag
        and original.reconsume_times == record.reconsume_times
        and _destination_topic(original) == _destination_topic(record)
        and _producer_properties(original) == _producer_properties(record)
    )


def _destination_topic(record: Record) -> str | None:
    if record.topic not in STAGING_TOPICS:
        return record.topic
    return record.property(props.REAL_TOPIC)


def _producer_properties(record: Record) -> dict[str, str]:
    properties = props.decode(record.properties)
    return {key: value for key, value in properties.items() if key not in _BROKER_PROPERTIES}


def _original(record: Record) -> Original:
    queue_id, deliver_ms = record.queue_id, None
    if record.topic in STAGING_TOPICS:
        queue_id = int(record.property(props.REAL_QUEUE_ID) or 0)
    if record.topic == names.TIMER_TOPIC:
        deliver_ms = record.property(props.TIMER_OUT_MS)
    return Original(
        store_host=record.store_host,
        queue_id=queue_id,
        deliver_ms=None if deliver_ms is None else int(deliver_ms),
    )
