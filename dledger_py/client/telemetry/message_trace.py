"""Records message events in a trace topic, as RocketMQ's clients do.

The records are sent as messages to `RMQ_SYS_TRACE_TOPIC`. They are indexed by the ids and keys of
the traced messages, so that `dledger admin queryTrace`, `mqadmin` and consoles can look them up.

Invariants:

* Tracing is enabled only by `connect(trace=True)`. It never delays or fails a call. Records that
  cannot be sent or queued are dropped, and the loss is logged.
* A send is recorded when it succeeds or fails. A delivery is recorded when it starts and again when
  it ends.

Source: docs/internals/protocol/messages.md. `dledger_py.admin.messages.traces` reads the records.
"""

import logging
import uuid
from collections import deque
from collections.abc import Callable, Iterable, Iterator

import anyio
import msgspec
from attrs import define, field, frozen

from dledger_py.client.errors import ClientError
from dledger_py.client.messages import Message, Receipt, Received
from dledger_py.client.produce.encoded_send import EncodedSend, parse_receipt
from dledger_py.client.produce.message_properties import DELAY_PROPERTIES, render_properties
from dledger_py.client.produce.producer import Producer
from dledger_py.client.queues import Queue
from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import (
    MalformedRecord,
    parse_offset_message_id,
    split_batch_body,
)

logger = logging.getLogger(__name__)

TOPIC = "RMQ_SYS_TRACE_TOPIC"
PRODUCER_GROUP = "_INNER_TRACE_PRODUCER"
REGION = "DefaultRegion"

FIELD_END = "\x01"
RECORD_END = "\x02"
NO_VALUE = "null"

NORMAL, HALF, DELAYED, ORDERED = 0, 1, 3, 4
"""RocketMQ's codes for message types."""

SUCCESS, FAILED = 0, 4
"""RocketMQ's codes for the result of consuming a message."""

FLUSH_INTERVAL_S = 1.0
"""How long records are buffered before they are sent. The Java clients wait up to 5 s."""

BATCH_RECORDS = 100
BATCH_CHARACTERS = 100_000
KEYS_CHARACTERS = 16_000
"""The maximum total length of a batch's keys. Message properties are limited to 32,767 bytes."""

QUEUED_MAX = 10_000
"""The maximum number of queued records. A full queue uses a few megabytes of memory."""

CLOSE_TIMEOUT_S = 1.0
SEND_TIMEOUT_S = 5.0


@frozen
class _Record:
    text: str
    keys: tuple[str, ...]


@frozen
class _Delivery:
    request_id: str
    started_s: float


@define(eq=False)
class Tracer:
    """Collects and sends one client's trace records."""

    _producer: Producer
    """Sends the records. It must not itself be traced."""
    _group: str
    _new_id: Callable[[], str]
    _now_s: Callable[[], float]
    _records: deque[_Record] = field(factory=deque, init=False)
    _deliveries: dict[int, _Delivery] = field(factory=dict, init=False)
    _has_records: anyio.Event = field(factory=anyio.Event, init=False)
    _full: anyio.Event = field(factory=anyio.Event, init=False)
    _flushing: anyio.Lock = field(factory=anyio.Lock, init=False)
    _warned: bool = field(default=False, init=False)

    # --- recording events ------------------------------------------------------------------------

    def record_send(self, encoded: EncodedSend, started_s: float, receipt: Receipt | None) -> None:
        """Record a finished send. *receipt* is None if the send was not confirmed."""
        cost_ms = int((anyio.current_time() - started_s) * 1000)
        offset_ids = receipt.offset_message_id.split(",") if receipt is not None else [""]
        for index, (properties, size) in enumerate(_parts(encoded)):
            offset_id = offset_ids[min(index, len(offset_ids) - 1)]
            keys = properties.get(property_text.KEYS)
            unique_id = properties.get(property_text.UNIQ_KEY, encoded.unique_id)
            self._add(
                (unique_id, *(keys or "").split()),
                "Pub",
                self._now_ms() - cost_ms,
                REGION,
                self._group,
                encoded.topic,
                unique_id,
                properties.get(property_text.TAGS),
                keys,
                _host(offset_id),
                size,
                cost_ms,
                _kind(properties),
                offset_id,
                _flag(receipt is not None),
            )

    def record_transaction_end(
        self, half: Receipt | Message, state: str, *, from_check: bool
    ) -> None:
        """Record that the outcome of a *half* message was reported to the broker."""
        self._add(
            (half.message_id,),
            "EndTransaction",
            self._now_ms(),
            REGION,
            self._group,
            half.topic,
            half.message_id,
            None,
            None,
            _host(half.offset_message_id),
            HALF,
            half.message_id,
            state,
            _flag(from_check),
        )

    def record_recall(self, topic: str, message_id: str, success: bool) -> None:
        """Record an attempt to recall a delayed message."""
        values = (self._now_ms(), REGION, self._group, topic, message_id)
        self._add((message_id,), "Recall", *values, _flag(success))

    def record_delivery(self, message: Message, group: str) -> None:
        """Record that *message* was delivered to the application."""
        if message.properties.get(property_text.TRACE_ON) == "false":
            return
        delivery = _Delivery(uuid.uuid4().hex, anyio.current_time())
        self._deliveries[id(message)] = delivery
        self._add(
            (message.message_id, *message.keys),
            "SubBefore",
            self._now_ms(),
            message.properties.get(property_text.MSG_REGION, REGION),
            group,
            delivery.request_id,
            message.message_id,
            message.reconsume_times,
            " ".join(message.keys) or None,
        )

    def completed(self, message: Received, group: str, *, success: bool) -> None:
        """Record whether *message* was handled successfully."""
        delivery = self._deliveries.pop(id(message), None)
        if delivery is None:
            return
        self._add(
            (message.message_id, *message.keys),
            "SubAfter",
            delivery.request_id,
            message.message_id,
            int((anyio.current_time() - delivery.started_s) * 1000),
            _flag(success),
            " ".join(message.keys) or None,
            SUCCESS if success else FAILED,
            self._now_ms(),
            group,
        )

    def _add(self, keys: Iterable[str], *values: str | int | None) -> None:
        if len(self._records) >= QUEUED_MAX:
            self._warn(f"more than {QUEUED_MAX} records are queued")
            return
        text = FIELD_END.join(NO_VALUE if word is None else str(word) for word in values)
        self._records.append(_Record(text + RECORD_END, tuple(dict.fromkeys(keys))))
        self._has_records.set()
        if len(self._records) >= BATCH_RECORDS:
            self._full.set()

    def _now_ms(self) -> int:
        return int(self._now_s() * 1000)

    # --- sending ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Send the collected records periodically until the client closes."""
        while True:
            await self._has_records.wait()
            with anyio.move_on_after(FLUSH_INTERVAL_S):
                await self._full.wait()
            self._has_records, self._full = anyio.Event(), anyio.Event()
            await self.flush()

    async def close(self) -> None:
        """Send the remaining records, waiting at most `CLOSE_TIMEOUT_S`."""
        with anyio.move_on_after(CLOSE_TIMEOUT_S, shield=True):
            await self.flush()

    async def flush(self) -> None:
        """Send all records, after any batch that is already in flight."""
        async with self._flushing:
            await self._send_batches()

    async def _send_batches(self) -> None:
        while self._records:
            text, keys = self._batch()
            unique_id = self._new_id()
            encoded = EncodedSend(
                RequestCode.SEND_MESSAGE_V2,
                TOPIC,
                unique_id,
                msgspec.json.encode(render_properties(unique_id, None, keys, None, None)),
                text.encode(),
                None,
                None,
            )
            try:
                await self._producer.send(encoded, SEND_TIMEOUT_S)
            except ClientError as error:
                self._warn(str(error))

    def _batch(self) -> tuple[str, tuple[str, ...]]:
        texts: list[str] = []
        keys: dict[str, None] = {}
        characters = keys_characters = 0
        while self._records and len(texts) < BATCH_RECORDS:
            record = self._records[0]
            characters += len(record.text)
            keys_characters += sum(len(key) + 1 for key in record.keys)
            if texts and (characters > BATCH_CHARACTERS or keys_characters > KEYS_CHARACTERS):
                break
            self._records.popleft()
            texts.append(record.text)
            keys.update(dict.fromkeys(record.keys))
        return "".join(texts), tuple(keys)

    def _warn(self, reason: str) -> None:
        level = logging.DEBUG if self._warned else logging.WARNING
        self._warned = True
        logger.log(level, "message trace records were lost: %s", reason)


class TracedProducer(Producer):
    """A producer that traces its sends. Using a subclass keeps untraced sends fast."""

    tracer: Tracer

    async def send(self, encoded: EncodedSend, timeout_s: float) -> tuple[Frame, Queue]:
        started_s = anyio.current_time()
        try:
            frame, queue = await super().send(encoded, timeout_s)
        except ClientError:
            self.tracer.record_send(encoded, started_s, None)
            raise
        self.tracer.record_send(encoded, started_s, parse_receipt(encoded, frame, queue))
        return frame, queue


def _parts(encoded: EncodedSend) -> Iterator[tuple[dict[str, str], int]]:
    """Yield the properties and body size of each message in a send."""
    if encoded.code == RequestCode.SEND_BATCH_MESSAGE:
        for item in split_batch_body(encoded.body):
            yield property_text.decode(item.properties.decode()), len(item.body)
    else:
        properties = msgspec.json.decode(encoded.properties, type=str)
        yield property_text.decode(properties), len(encoded.body)


def _kind(properties: dict[str, str]) -> int:
    if property_text.TRANSACTION_PREPARED in properties:
        return HALF
    if not DELAY_PROPERTIES.isdisjoint(properties):
        return DELAYED
    return ORDERED if property_text.SHARDING_KEY in properties else NORMAL


def _host(offset_message_id: str) -> str | None:
    """Return the broker address in an offset message id, or None if the id is malformed."""
    try:
        host, port, _ = parse_offset_message_id(offset_message_id)
    except MalformedRecord:
        return None
    return f"{host}:{port}"


def _flag(value: bool) -> str:
    return "true" if value else "false"
