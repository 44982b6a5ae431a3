"""Detects a message that a producer sends again, and answers it as the first time.

A client that gets no answer sends the same message again, though the first one may have been stored
or be in flight. A leader that is ready has applied everything that earlier leaders can have put
into the log, and knows its own proposals. So the deduplication cache and the pending messages of
the put batch are all that has to be asked, and neither is replicated state.

Invariants:
- Two messages are the same if topic, unique id, body, flag and all properties set by the producer
  are equal. The queue may differ, as clients try another one. A message that only looks the same is
  stored.
- A message is never a duplicate if it has been in a broker before (an operator or a consumer sends
  it on), goes to a retry or dead-letter topic, or has no unique id of its own.
- A batch is a duplicate if all its messages are in the log, side by side and in this order. A half
  message is one only while the first one is pending: its producer would otherwise go on with a
  transaction that has ended. A recalled message has no duplicates.
- What retention or the deletion of a topic has removed is not found, even if a topic of that name
  exists again.

See also: where messages are found (`deduplication_cache`), what is pending (`put_batch`).
"""

from collections.abc import Sequence
from typing import Final, Protocol

from attrs import define, field, frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import NoLeader
from dledger_py.broker.produce.deduplication_cache import DeduplicationCache, Place
from dledger_py.broker.produce.message_identity import (
    STORED_FOR_ANOTHER,
    identified_records,
    identity_of,
    intended_topic,
    unique_id_in,
)
from dledger_py.broker.produce.put_batch import as_messages
from dledger_py.broker.state import names
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.store.message_lookup import confirmed
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, decode_record, record_size

_SET_BY_BROKERS: Final = frozenset(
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

_CAME_FROM_A_BROKER: Final = f"{props.MSG_REGION}\x01"


@frozen(kw_only=True)
class Original:
    """What the answer to a duplicate takes from the message that was stored; of a batch, from its
    first message."""

    store_host: bytes
    queue_id: int
    """The queue it is meant for, even while it waits in another one."""
    deliver_ms: int | None
    """Its delivery time, if it has one of its own."""


Candidate = tuple[int, list[bytearray]]
"""A log position, and the records from there on."""


class IncomingSend(Protocol):
    """The send of some messages, which learns from the lookup how to go on."""

    @property
    def messages(self) -> Sequence[Message]:
        """What is to be stored."""

    def store(self, identity: int) -> None:
        """They are new: store them under this identity; 0 for none."""

    def answer_duplicate(self, replies: Sequence[MessageReply], original: Original) -> None:
        """They are duplicates: answer with what became of the first ones."""

    def failed(self, error: Exception) -> None:
        """Whether they are duplicates cannot be found out."""


@define(eq=False)
class DuplicateLookup:
    """One instance serves all sends of a member."""

    broker: BrokerContext
    cache: DeduplicationCache
    _ignored_topics: frozenset[str] = field(init=False)
    """Topics in which every message counts as new."""

    def __attrs_post_init__(self) -> None:
        self._ignored_topics = frozenset(self.broker.config.deduplication_not_in)

    def is_checked(self, topic: str) -> bool:
        """Whether duplicates are looked for among the messages that producers send to a topic."""
        return not (
            topic in self._ignored_topics
            or names.is_retry_topic(topic)
            or names.is_dead_letter_topic(topic)
        )

    def covers(self, topic: str, sent_properties: str) -> bool:
        """Whether duplicates are looked for when a producer sends such a message."""
        return (
            _CAME_FROM_A_BROKER not in sent_properties
            and bool(props.find(sent_properties, props.UNIQ_KEY))
            and self.is_checked(topic)
        )

    def identity_of(self, message: Message, sent_properties: str) -> int:
        """The identity of a message, or of the first one of a batch; 0 if its duplicates are not
        looked for. `sent_properties` are those that it came with."""
        if _CAME_FROM_A_BROKER in sent_properties or props.UNIQ_KEY not in sent_properties:
            return 0
        topic, _queue_id, _code, record = message
        intended = intended_topic(record, 0, len(record), topic)
        if intended is None or not self.is_checked(intended):
            return 0
        return identity_of(record, 0, len(record), intended)

    def identities_behind(self, messages: Sequence[Message]) -> Sequence[int]:
        """The identities of a batch's messages behind the first, which has one."""
        topic = messages[0][0]
        return self.cache.identities_of(topic, [message[3] for message in messages[1:]])

    def look_up(self, identity: int, send: IncomingSend, *, not_in: Place | None = None) -> None:
        """Let the send go on: calls one of its methods, now or later. The entry `not_in` is known
        to hold no duplicate."""
        broker = self.broker
        pending = broker.put_batch.pending.get(identity)
        if pending is not None:
            self._join_pending(identity, as_messages(pending), send)
            return
        place = self.cache.find(identity)
        if place is None or place == not_in:
            send.store(identity)
            return

        def found(candidates: Sequence[Candidate]) -> None:
            originals = next(
                filter(None, (self._confirm(each, send.messages) for each in candidates)), None
            )
            if originals is not None:
                broker.rates.put_duplicates.total += len(send.messages)
                places = [(each.queue_offset, each.physical_offset) for each in originals]
                send.answer_duplicate(places, _original(originals[0]))
            elif not broker.leadership.leads:  # reading has waited for a disk
                send.failed(NoLeader())
            else:
                self.look_up(identity, send, not_in=place)

        try:
            candidates = self._read(place, identity, send.messages, nowait=True)
        except BlockingIOError:
            broker.cold_reads.submit(
                lambda: self._read(place, identity, send.messages), found, send.failed
            )
        else:
            found(candidates)

    def _join_pending(self, identity: int, pending: Sequence[Message], send: IncomingSend) -> None:
        """Let the send wait for the reply to pending messages, if it is their duplicate."""
        originals = [decode_record(message[3]) for message in pending]
        if not _are_same(originals, send.messages):
            send.store(0)
            return

        def completed(replies: Sequence[MessageReply]) -> None:
            if not isinstance(replies[0], Reason):
                self.broker.rates.put_duplicates.total += len(send.messages)
            send.answer_duplicate(replies, _original(originals[0]))

        self.broker.put_batch.join(identity, completed, send.failed)

    def _read(
        self, place: Place, identity: int, messages: Sequence[Message], *, nowait: bool = False
    ) -> list[Candidate]:
        """The records of this identity in an entry, the newest first, each with as many records
        behind it as there are messages. **Blocks** unless `nowait`."""
        position, size = place
        try:
            payload = bytes(self.broker.log_reader.read_bytes(position, size, nowait=nowait))
        except LookupError:  # retention has removed it
            return []
        first = messages[0][3]
        unique_id = unique_id_in(first, 0, len(first))
        found = []
        for other, at in identified_records(payload, unique_id):
            if other == identity:
                records = []
                begin = at
                for _ in messages:
                    if at >= size:
                        break
                    end = at + record_size(payload, at)
                    records.append(bytearray(payload[at:end]))
                    at = end
                found.append((position + begin, records))
        return found[::-1]

    def _confirm(self, candidate: Candidate, messages: Sequence[Message]) -> list[Record] | None:
        """The original messages, if the candidate holds them and they still count."""
        state = self.broker.state
        position, records = candidate
        originals: list[Record] = []
        for number, each in enumerate(records):
            stored = confirmed(self.broker.queues, position, each)
            if stored is None:
                return None
            record = decode_record(stored)
            if number and (record.queue_id, record.queue_offset) != (
                originals[0].queue_id,
                originals[0].queue_offset + number,
            ):
                return None
            originals.append(record)
            position += record.size
        if not _are_same(originals, messages):
            return None
        first = originals[0]
        if state.deletions.is_void(_topic(first) or "", first.physical_offset):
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
        return self.broker.state.moves.recalled(_topic(first) or "", unique_id, deliver_ms)


def _are_same(originals: Sequence[Record], messages: Sequence[Message]) -> bool:
    return len(originals) == len(messages) and all(
        _is_same(original, decode_record(message[3]))
        for original, message in zip(originals, messages, strict=True)
    )


def _is_same(original: Record, record: Record) -> bool:
    return (
        original.body == record.body
        and original.flag == record.flag
        and original.reconsume_times == record.reconsume_times
        and _topic(original) == _topic(record)
        and _properties_of_producer(original) == _properties_of_producer(record)
    )


def _topic(record: Record) -> str | None:
    if record.topic not in STORED_FOR_ANOTHER:
        return record.topic
    return record.property(props.REAL_TOPIC)


def _properties_of_producer(record: Record) -> dict[str, str]:
    found = props.decode(record.properties)
    return {key: value for key, value in found.items() if key not in _SET_BY_BROKERS}


def _original(record: Record) -> Original:
    queue_id, deliver = record.queue_id, None
    if record.topic in STORED_FOR_ANOTHER:
        queue_id = int(record.property(props.REAL_QUEUE_ID) or 0)
    if record.topic == names.TIMER_TOPIC:
        deliver = record.property(props.TIMER_OUT_MS)
    return Original(
        store_host=record.store_host,
        queue_id=queue_id,
        deliver_ms=None if deliver is None else int(deliver),
    )
