"""Handles SendMessage and RecallMessage.

Invariants:
- All messages in a request are validated before the first one is sent. Each message then succeeds
  or fails individually.
- Messages in the same message group or lite topic are stored in order. If one of them fails, the
  later ones in the same request are not stored.
- A message group or lite topic maps to the same queue as in RocketMQ's proxy. If that queue's
  broker group is down, the send waits for it until the call's deadline.

Source: RocketMQ's SendMessageActivity.java, ProducerProcessor.java.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import ClassVar, Final

import trio
from attrs import define

from dledger_py import native
from dledger_py.access.permissions import PUB
from dledger_py.client.produce.queue_choice import consistent_hash
from dledger_py.client.transport.route_tables import DEFAULT_TOPIC, DEFAULT_TOPIC_QUEUES
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.messages import type_of
from dledger_py.proxy.metadata import MIXED, Topic
from dledger_py.proxy.methods import decode
from dledger_py.proxy.produce.properties import SPECIAL_KEYS, milliseconds, properties_of
from dledger_py.proxy.produce.transactions import HalfMessageLocation, TransactionHandler
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import OK, ProxyError, common_status, to_proxy_error
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.commands.send import RecallMessage
from dledger_py.remoting.commands.topic_permissions import PERM_WRITE
from dledger_py.remoting.wire import message as records
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import Frame

MESSAGES_MAX: Final = 1024  # per request, since each message may need a task
ORDER_KEYS_MAX: Final = 4096  # the number of message groups whose queue is cached

_DEFAULT_QUEUE_COUNT: Final = str(DEFAULT_TOPIC_QUEUES)
_SINGLE_OK_RESPONSE: Final = rpc.SendMessageResponse(
    status=OK, entries=[rpc.SendResultEntry(status=OK)]
).SerializeToString()
"""A serialised success response for one message. Parsing it is cheaper than building a new one."""


@define(eq=False)
class _Send:
    """A validated message, and the request that stores it. It implements `Translation`."""

    code: ClassVar[int] = int(RequestCode.SEND_MESSAGE_V2)

    transactions: TransactionHandler
    body: bytes
    message_id: str
    order_key: str | None
    """The message group or lite topic within which the message is ordered, if any."""
    is_half: bool
    fields: dict[str, str]
    broker: str = ""
    """The broker group. This and the queue id in `fields` are set just before the send."""

    def respond(self, outcome: Frame | ProxyError) -> rpc.SendMessageResponse:
        """Return the response to a call that has only this message."""
        if isinstance(outcome, ProxyError):
            raise outcome
        response = rpc.SendMessageResponse.FromString(_SINGLE_OK_RESPONSE)
        self.record(outcome, response.entries[0])
        return response

    def record(self, response: Frame, entry: rpc.SendResultEntry) -> None:
        """Fill in the message's entry. **Raises** ProxyError if the broker reported an error."""
        if response.code:
            raise to_proxy_error(response)
        fields = response.fields
        entry.message_id = entry.transaction_id = self.message_id
        entry.offset = offset = int(fields["queueOffset"])
        if handle := fields.get("recallHandle"):
            entry.recall_handle = handle
        if self.is_half:
            _host, _port, position = records.parse_offset_message_id(fields["msgId"])
            location = HalfMessageLocation(broker=self.broker, offset=offset, position=position)
            self.transactions.remember(self.fields["b"], self.message_id, location)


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
        send = self._validate(caller, topic, first_message)
        return send.respond(await self._store(caller, topic, send))

    def translate(self, caller: Caller, data: bytes) -> _Send | None:
        """Prepare a call that has one message, if the topic is cached. See `Unary.translate`."""
        compiled, cached_topic = native.compiled, self.proxy.metadata.cached_topic
        if compiled and (parsed := compiled.read_grpc_send(data, SPECIAL_KEYS)):
            name, body, message_id, group, sys_flag, born_ms, properties = parsed
            if (topic := cached_topic(name)) is None:
                return None
            caller.topic_named(name, PUB)
            _check_body(topic, body)
            topic.check_type("FIFO" if group else "NORMAL")
            fields = _fields(topic, sys_flag, born_ms, properties)
            send = _Send(self.transactions, body, message_id, group, False, fields)
        else:
            messages = decode(rpc.SendMessageRequest, data).messages
            if len(messages) != 1 or (topic := cached_topic(messages[0].topic.name)) is None:
                return None
            caller.topic_named(topic.name, PUB)
            send = self._validate(caller, topic, messages[0])
        self._address(caller, topic, send)
        return send

    async def recall(
        self, caller: Caller, request: rpc.RecallMessageRequest
    ) -> rpc.RecallMessageResponse:
        """Cancel the delivery of a delayed message."""
        topic = await self.proxy.metadata.topic(caller.topic(request.topic, PUB))
        topic.check_type("DELAY")
        try:
            broker = RecallHandle.decode(request.recall_handle).broker_name
        except ValueError:
            broker = ""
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
        sequences: dict[str | int, list[tuple[_Send, rpc.SendResultEntry]]] = {}
        for number, message in enumerate(messages):
            if message.topic != messages[0].topic:
                raise ProxyError(pb.MESSAGE_CORRUPTED, "topic in message is not same")
            send = self._validate(caller, topic, message)
            entry = response.entries.add(status=OK)
            sequences.setdefault(send.order_key or number, []).append((send, entry))
        async with trio.open_nursery() as nursery:
            for sends in sequences.values():
                nursery.start_soon(self._store_in_order, caller, topic, sends)
        response.status.CopyFrom(common_status(entry.status for entry in response.entries))
        return response

    async def _store_in_order(
        self, caller: Caller, topic: Topic, sends: list[tuple[_Send, rpc.SendResultEntry]]
    ) -> None:
        for number, (send, entry) in enumerate(sends):
            try:
                send.record(await self._store(caller, topic, send), entry)
            except ProxyError as error:
                for _, failed_entry in sends[number:]:
                    failed_entry.status.CopyFrom(error.status)
                return

    async def _store(self, caller: Caller, topic: Topic, send: _Send) -> Frame:
        self._address(caller, topic, send)
        brokers = self.proxy.brokers
        return await brokers.exchange(caller, send.broker, send.code, send.fields, send.body)

    def _address(self, caller: Caller, topic: Topic, send: _Send) -> None:
        """Choose the queue for a message that is about to be sent."""
        send.broker, queue_id = self._choose_queue(topic, send.order_key)
        send.fields["e"] = str(queue_id)
        if send.is_half:
            self.proxy.sessions.add_topic(caller, topic.name)

    def _validate(self, caller: Caller, topic: Topic, message: pb.Message) -> _Send:
        body, system = message.body, message.system_properties
        _check_body(topic, body)
        properties = properties_of(message, caller, self.proxy.brokers.clocks)
        if topic.message_type != MIXED:
            topic.check_type(type_of(properties))
        if props.LITE_TOPIC in properties and topic.message_type != "LITE":
            raise ProxyError(
                pb.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
                f"topic {topic.name} has no lite topics, because its message type is not LITE",
            )
        sys_flag = records.COMPRESSED if system.body_encoding == pb.GZIP else 0
        if is_half := props.TRANSACTION_PREPARED in properties:
            sys_flag |= records.TRANSACTION_PREPARED
        fields = _fields(
            topic, sys_flag, milliseconds(system.born_timestamp), props.encode(properties)
        )
        order_key = properties.get(props.SHARDING_KEY) or properties.get(props.LITE_TOPIC)
        message_id = properties[props.UNIQ_KEY]
        return _Send(self.transactions, body, message_id, order_key, is_half, fields)

    def _choose_queue(self, topic: Topic, order_key: str | None) -> tuple[str, int]:
        queues = topic.writable
        if not queues:
            raise ProxyError(pb.FORBIDDEN, "no writable queue")
        if order_key:
            broker, queue_id = topic.key_queues[_queue_number(order_key, len(topic.key_queues))]
            if broker in topic.queues and not topic.queues[broker].perm & PERM_WRITE:
                raise ProxyError(
                    pb.FORBIDDEN,
                    f"the message group's broker group {broker} is closed to producers",
                )
            return broker, queue_id
        counter, has_leader = next(topic.round_robin_counter), self.proxy.brokers.has_leader
        if len(topic.queues) > 1 and not all(map(has_leader, topic.queues)):
            queues = tuple(queue for queue in queues if has_leader(queue[0])) or queues
        return queues[counter % len(queues)]


def _check_body(topic: Topic, body: bytes) -> None:
    if not body:
        raise ProxyError(pb.MESSAGE_BODY_EMPTY, "message body cannot be empty")
    if len(body) > topic.body_bytes_max:
        raise ProxyError(
            pb.MESSAGE_BODY_TOO_LARGE, f"message body cannot exceed the max {topic.body_bytes_max}"
        )


def _fields(topic: Topic, sys_flag: int, born_ms: int, properties: str) -> dict[str, str]:
    return {  # `commands.send` defines these single-letter keys.
        "a": topic.name,
        "b": topic.name,
        "c": DEFAULT_TOPIC,
        "d": _DEFAULT_QUEUE_COUNT,
        "e": "",
        "f": str(sys_flag),
        "g": str(born_ms),
        "h": "0",
        "i": properties,
    }


@lru_cache(maxsize=ORDER_KEYS_MAX)
def _queue_number(order_key: str, queues: int) -> int:
    return consistent_hash(records.tags_code(order_key), queues)
