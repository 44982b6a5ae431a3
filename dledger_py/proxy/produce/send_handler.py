"""Handles SendMessage and RecallMessage.

Invariants:
- All messages in a request are validated before the first one is sent. Each message then succeeds
  or fails individually.
- Messages in the same message group or lite topic are stored in order. If one of them fails, the
  later ones in the same request are not stored.
- A message group or lite topic maps to the same queue as in RocketMQ's proxy.

Source: RocketMQ's SendMessageActivity.java, ProducerProcessor.java.
"""

from base64 import urlsafe_b64decode
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio
from attrs import define

from dledger_py.access.permissions import PUB
from dledger_py.client.transport.route_tables import DEFAULT_TOPIC, DEFAULT_TOPIC_QUEUES
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.messages import type_of
from dledger_py.proxy.metadata import MIXED, Topic
from dledger_py.proxy.produce.properties import milliseconds, properties_of
from dledger_py.proxy.produce.transactions import HalfMessageLocation, TransactionHandler
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import OK, ProxyError, common_status, to_proxy_error
from dledger_py.remoting.commands.send import RecallMessage
from dledger_py.remoting.wire import message as records
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import RequestCode

MESSAGES_MAX: Final = 1024  # per request, since each message may need a task
HANDLE_CHARS_MAX: Final = 2048  # the brokers' limit

_SEND_CODE: Final = int(RequestCode.SEND_MESSAGE_V2)
_DEFAULT_QUEUE_COUNT: Final = str(DEFAULT_TOPIC_QUEUES)
_SINGLE_OK_RESPONSE: Final = rpc.SendMessageResponse(
    status=OK, entries=[rpc.SendResultEntry(status=OK)]
).SerializeToString()
"""A serialised success response for one message. Parsing it is cheaper than building a new one."""


@define
class _Send:
    """A validated message, and its entry in the response."""

    body: bytes
    properties: dict[str, str]
    sys_flag: int
    born_ms: int
    entry: rpc.SendResultEntry

    @property
    def order_key(self) -> str | None:
        """The message group or lite topic within which the message is ordered, if any."""
        return self.properties.get(props.SHARDING_KEY) or self.properties.get(props.LITE_TOPIC)


@define(eq=False)
class SendMessageHandler:
    """Sends and recalls messages. Failed calls raise ProxyError."""

    proxy: ProxyContext
    transactions: TransactionHandler

    async def send(
        self, caller: Caller, request: rpc.SendMessageRequest
    ) -> rpc.SendMessageResponse:
        """Store the messages, and respond once they are committed."""
        messages = request.messages
        if not messages:
            raise ProxyError(pb.MESSAGE_CORRUPTED, "no message to send")
        first_message = messages[0]
        topic = await self.proxy.metadata.topic(caller.topic(first_message.topic, PUB))
        if len(messages) > 1:
            return await self._send_all(caller, topic, messages)
        response = rpc.SendMessageResponse.FromString(_SINGLE_OK_RESPONSE)
        send = self._validate(caller, topic, first_message, response.entries[0])
        await self._store(caller, topic, send)
        return response

    async def recall(
        self, caller: Caller, request: rpc.RecallMessageRequest
    ) -> rpc.RecallMessageResponse:
        """Cancel the delivery of a delayed message."""
        topic = await self.proxy.metadata.topic(caller.topic(request.topic, PUB))
        topic.check_type("DELAY")
        broker = _parse_broker_name(request.recall_handle)
        if broker not in topic.queues:
            raise ProxyError(pb.INTERNAL_SERVER_ERROR, "recall handle is invalid")
        recall = RecallMessage(topic=topic.name, recall_handle=request.recall_handle)
        reply = await self.proxy.brokers.call(caller, broker, recall)
        return rpc.RecallMessageResponse(status=OK, message_id=reply.header.msg_id)

    async def _send_all(
        self, caller: Caller, topic: Topic, messages: Sequence[pb.Message]
    ) -> rpc.SendMessageResponse:
        if len(messages) > MESSAGES_MAX:
            raise ProxyError(pb.BAD_REQUEST, f"too many messages; the limit is {MESSAGES_MAX}")
        response = rpc.SendMessageResponse()
        sequences: dict[str | int, list[_Send]] = {}
        for number, message in enumerate(messages):
            if message.topic != messages[0].topic:
                raise ProxyError(pb.MESSAGE_CORRUPTED, "topic in message is not same")
            send = self._validate(caller, topic, message, response.entries.add(status=OK))
            sequences.setdefault(send.order_key or number, []).append(send)
        async with trio.open_nursery() as nursery:
            for sends in sequences.values():
                nursery.start_soon(self._store_in_order, caller, topic, sends)
        response.status.CopyFrom(common_status(entry.status for entry in response.entries))
        return response

    async def _store_in_order(self, caller: Caller, topic: Topic, sends: list[_Send]) -> None:
        for number, send in enumerate(sends):
            try:
                await self._store(caller, topic, send)
            except ProxyError as error:
                for failed_send in sends[number:]:
                    failed_send.entry.status.CopyFrom(error.status)
                return

    async def _store(self, caller: Caller, topic: Topic, send: _Send) -> None:
        broker, queue_id = self._choose_queue(topic, send.order_key)
        fields = {  # `commands.send` defines these single-letter keys.
            "a": topic.name,
            "b": topic.name,
            "c": DEFAULT_TOPIC,
            "d": _DEFAULT_QUEUE_COUNT,
            "e": str(queue_id),
            "f": str(send.sys_flag),
            "g": str(send.born_ms),
            "h": "0",
            "i": props.encode(send.properties),
        }
        is_half = send.sys_flag & records.TRANSACTION_PREPARED
        if is_half:
            self.proxy.sessions.add_topic(caller, topic.name)
        response = await self.proxy.brokers.exchange(caller, broker, _SEND_CODE, fields, send.body)
        if response.code:
            raise to_proxy_error(response)
        entry = send.entry
        entry.message_id = entry.transaction_id = send.properties[props.UNIQ_KEY]
        entry.offset = int(response.fields["queueOffset"])
        if handle := response.fields.get("recallHandle"):
            entry.recall_handle = handle
        if is_half:
            _host, _port, position = records.parse_offset_message_id(response.fields["msgId"])
            location = HalfMessageLocation(broker=broker, offset=entry.offset, position=position)
            self.transactions.remember(topic.name, entry.transaction_id, location)

    def _validate(
        self, caller: Caller, topic: Topic, message: pb.Message, entry: rpc.SendResultEntry
    ) -> _Send:
        body, system = message.body, message.system_properties
        if not body:
            raise ProxyError(pb.MESSAGE_BODY_EMPTY, "message body cannot be empty")
        if len(body) > topic.body_bytes_max:
            raise ProxyError(
                pb.MESSAGE_BODY_TOO_LARGE,
                f"message body cannot exceed the max {topic.body_bytes_max}",
            )
        properties = properties_of(message, caller, self.proxy.brokers.clocks)
        if topic.message_type != MIXED:
            topic.check_type(type_of(properties))
        if props.LITE_TOPIC in properties and topic.message_type != "LITE":
            raise ProxyError(
                pb.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
                f"topic {topic.name} has no lite topics, because its message type is not LITE",
            )
        sys_flag = records.COMPRESSED if system.body_encoding == pb.GZIP else 0
        if props.TRANSACTION_PREPARED in properties:
            sys_flag |= records.TRANSACTION_PREPARED
        return _Send(body, properties, sys_flag, milliseconds(system.born_timestamp), entry)

    def _choose_queue(self, topic: Topic, order_key: str | None) -> tuple[str, int]:
        queues = topic.writable
        if not queues:
            raise ProxyError(pb.FORBIDDEN, "no writable queue")
        if order_key:
            return queues[consistent_hash(records.tags_code(order_key), len(queues))]
        counter, has_leader = next(topic.round_robin_counter), self.proxy.brokers.has_leader
        if len(topic.queues) > 1 and not all(map(has_leader, topic.queues)):
            queues = tuple(queue for queue in queues if has_leader(queue[0])) or queues
        return queues[counter % len(queues)]


def consistent_hash(key: int, buckets: int) -> int:
    """Compute the jump consistent hash (Lamping and Veach, 2014), like Guava's `consistentHash`."""
    bucket = next_bucket = 0
    while next_bucket < buckets:
        bucket = next_bucket
        key = (key * 2862933555777941757 + 1) % 2**64
        next_bucket = int((bucket + 1) / (((key >> 33) + 1) / 2**31))
    return bucket


def _parse_broker_name(recall_handle: str) -> str:
    """Return the broker name in a recall handle, or an empty string if the handle is invalid."""
    if len(recall_handle) <= HANDLE_CHARS_MAX:
        with suppress(ValueError, IndexError):
            return urlsafe_b64decode(recall_handle).decode().split(" ")[2]
    return ""
