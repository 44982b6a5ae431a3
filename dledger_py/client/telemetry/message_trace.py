"""Message trace: records what became of each message in a trace topic, as RocketMQ's clients do.

The records are messages of the topic `RMQ_SYS_TRACE_TOPIC`. Their keys are the ids and keys of the
messages they describe; `dledger admin queryTrace`, `mqadmin` and consoles find them by those.

Invariants:

* Tracing is off unless `connect(trace=True)`. No call waits for a trace or fails because of one:
  records that cannot be sent, or are too many, are dropped, and the loss is logged.
* A send is recorded when it has ended, also by an error; a delivery when it is handed out, and
  again when it ends.

Source: docs/development/protocol/messages.md. `dledger_py.admin.traces` reads the records.
"""

import logging
import uuid
from collections import deque
from collections.abc import Callable, Iterable, Iterator

import anyio
import msgspec
from attrs import frozen

from dledger_py.client.errors import ClientError
from dledger_py.client.messages import Message, Receipt, Received, render_properties
from dledger_py.client.produce.producer import EncodedSend, Producer, receipt_of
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
"""Kinds of messages, by RocketMQ's numbers."""

SUCCESS, FAILED = 0, 4
"""How consuming ended, by RocketMQ's numbers."""

FLUSH_S = 1.0
"""How long a record waits for others; in Java's clients up to 5 s."""

BATCH_RECORDS = 100
BATCH_CHARACTERS = 100_000
KEYS_CHARACTERS = 16_000
"""Properties hold 32767 bytes, and the keys are most of them here."""

QUEUED_MAX = 10_000
"""Records that may wait to be sent: some megabytes."""

CLOSE_S = 1.0
SEND_S = 5.0

_DELAYS = frozenset(
    {
        property_text.DELAY,
        property_text.TIMER_DELAY_SEC,
        property_text.TIMER_DELAY_MS,
        property_text.TIMER_DELIVER_MS,
    }
)


@frozen
class _Record:
    text: str
    keys: tuple[str, ...]


@frozen
class _Delivery:
    request_id: str
    began_s: float


class Tracer:
    """Collects the trace records of one client, and sends them."""

    def __init__(
        self,
        producer: Producer,
        producer_group: str,
        new_id: Callable[[], str],
        now_s: Callable[[], float],
    ) -> None:
        """*producer* sends the trace, and is not traced."""
        self._producer = producer
        self._group = producer_group
        self._new_id = new_id
        self._now_s = now_s
        self._records: deque[_Record] = deque()
        self._deliveries: dict[int, _Delivery] = {}
        self._news = anyio.Event()
        self._full = anyio.Event()
        self._warned = False

    # --- what happens ----------------------------------------------------------------------------

    def sent(self, encoded: EncodedSend, began_s: float, receipt: Receipt | None) -> None:
        """Record a send that has ended; without *receipt* it was not confirmed."""
        cost_ms = int((anyio.current_time() - began_s) * 1000)
        offset_ids = receipt.offset_message_id.split(",") if receipt is not None else [""]
        for place, (properties, size) in enumerate(_parts(encoded)):
            offset_id = offset_ids[min(place, len(offset_ids) - 1)]
            keys = properties.get(property_text.KEYS)
            unique_id = properties.get(property_text.UNIQ_KEY, encoded.unique_id)
            self._add(
                (unique_id, *(keys or "").split()),
                "Pub",
                int(began_s * 1000),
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

    def ended(self, topic: str, unique_id: str, state: str, offset_id: str, asked: bool) -> None:
        """Record that the broker was told the outcome of a transaction."""
        self._add(
            (unique_id,),
            "EndTransaction",
            self._now_ms(),
            REGION,
            self._group,
            topic,
            unique_id,
            None,
            None,
            _host(offset_id),
            HALF,
            unique_id,
            state,
            _flag(asked),
        )

    def recalled(self, receipt: Receipt, success: bool) -> None:
        """Record that a delayed message was recalled, or could not be."""
        words = (self._now_ms(), REGION, self._group, receipt.topic, receipt.message_id)
        self._add((receipt.message_id,), "Recall", *words, _flag(success))

    def handed_out(self, message: Message, group: str) -> None:
        """Record that a consumer got *message*."""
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

    def delivery_ended(self, message: Received, group: str, success: bool) -> None:
        """Record that *message* was acknowledged or failed."""
        delivery = self._deliveries.pop(id(message), None)
        if delivery is None:
            return
        self._add(
            (message.message_id, *message.keys),
            "SubAfter",
            delivery.request_id,
            message.message_id,
            int((anyio.current_time() - delivery.began_s) * 1000),
            _flag(success),
            " ".join(message.keys) or None,
            SUCCESS if success else FAILED,
            self._now_ms(),
            group,
        )

    def _add(self, keys: Iterable[str], *words: str | int | None) -> None:
        if len(self._records) >= QUEUED_MAX:
            self._warn(f"more than {QUEUED_MAX} records wait")
            return
        text = FIELD_END.join(NO_VALUE if word is None else str(word) for word in words)
        self._records.append(_Record(text + RECORD_END, tuple(dict.fromkeys(keys))))
        self._news.set()
        if len(self._records) >= BATCH_RECORDS:
            self._full.set()

    def _now_ms(self) -> int:
        return int(self._now_s() * 1000)

    # --- sending ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Send what has been collected, periodically. Ends with the client."""
        while True:
            await self._news.wait()
            with anyio.move_on_after(FLUSH_S):
                await self._full.wait()
            self._news, self._full = anyio.Event(), anyio.Event()
            await self.flush()

    async def close(self) -> None:
        """Send what is left, for up to `CLOSE_S`."""
        with anyio.move_on_after(CLOSE_S, shield=True):
            await self.flush()

    async def flush(self) -> None:
        """Send all records."""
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
                await self._producer.send(encoded, SEND_S)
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

    def _warn(self, why: str) -> None:
        level = logging.DEBUG if self._warned else logging.WARNING
        self._warned = True
        logger.log(level, "message trace is lost: %s", why)


class TracedProducer(Producer):
    """A producer that records its sends. It is a class of its own so that the plain one need not
    check."""

    tracer: Tracer

    async def send(self, encoded: EncodedSend, timeout_s: float) -> tuple[Frame, Queue]:
        began_s = anyio.current_time()
        try:
            frame, queue = await super().send(encoded, timeout_s)
        except ClientError:
            self.tracer.sent(encoded, began_s, None)
            raise
        self.tracer.sent(encoded, began_s, receipt_of(encoded, frame, queue))
        return frame, queue


def _parts(encoded: EncodedSend) -> Iterator[tuple[dict[str, str], int]]:
    """The properties and size of each message in a send."""
    if encoded.code == RequestCode.SEND_BATCH_MESSAGE:
        for item in split_batch_body(encoded.body):
            yield property_text.decode(item.properties.decode()), len(item.body)
    else:
        properties = msgspec.json.decode(encoded.properties, type=str)
        yield property_text.decode(properties), len(encoded.body)


def _kind(properties: dict[str, str]) -> int:
    if property_text.TRANSACTION_PREPARED in properties:
        return HALF
    if not _DELAYS.isdisjoint(properties):
        return DELAYED
    return ORDERED if property_text.SHARDING_KEY in properties else NORMAL


def _host(offset_message_id: str) -> str | None:
    """The address of the broker that stored a message; None if the id does not contain one."""
    try:
        host, port, _ = parse_offset_message_id(offset_message_id)
    except MalformedRecord:
        return None
    return f"{host}:{port}"


def _flag(value: bool) -> str:
    return "true" if value else "false"
