"""A team's connection over remoting or gRPC. Both kinds have the same methods.

Unlike real clients, these never retry, so a test sees each refusal as the exception `Refusal`.
"""

import uuid
from itertools import count

import trio

from dledger_py.client import ResponseError
from dledger_py.grpc.calls import GrpcStatus
from dledger_py.proxy.methods import PATH
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.commands.heartbeats import (
    Heartbeat,
    HeartbeatData,
    ProducerData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.pop import ChangeInvisibleTime, Handle, Origin
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, MAY_SUSPEND, PullMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import decode_records
from tests.broker.pop.pop_harness import pop
from tests.broker.transaction.transaction_requests import half_send
from tests.grpc import wire
from tests.polling import PATIENCE_S, Changes, wait_until
from tests.proxy.consumers import queue, receiving
from tests.proxy.harness import message, publishing

HOUR_S = 3600


class Refusal(Exception):
    """A server refused a request. `code` is the name of the protocol's response code."""

    def __init__(self, code, text):
        super().__init__(f"{code}: {text}")
        self.code = code


class RemotingConnection:
    def __init__(self, connection):
        self._connection = connection

    async def call(self, request, body=b"", accept=(0,)):
        try:
            return await self._connection.call(request, body, timeout_s=PATIENCE_S, accept=accept)
        except ResponseError as error:
            raise Refusal(ResponseCode(error.code).name, error.remark) from None

    async def register(self, client_id):
        producers = (ProducerData(group_name="producers"),)
        data = HeartbeatData(client_id=client_id, producer_data_set=producers)
        await self.call(Heartbeat(), encode_heartbeat(data))

    async def send(self, topic, body=b"x", properties=None):
        request = SendMessage(
            producer_group="producers",
            topic=topic,
            queue_id=0,
            default_topic="TBW102",
            default_topic_queue_nums=1,
            properties=props.encode(properties or {}),
        )
        await self.call(request, body)

    async def begin_transaction(self, topic):
        await self.call(half_send(topic, 0, UNIQ_KEY=uuid.uuid4().hex), b"x")

    async def pull(self, group, topic, wait_s=0):
        """Return the messages from offset 0."""
        request = PullMessage(
            consumer_group=group,
            topic=topic,
            queue_id=0,
            queue_offset=0,
            max_msg_nums=32,
            sys_flag=CARRIES_SUBSCRIPTION | (MAY_SUSPEND if wait_s else 0),
            subscription="*",
            suspend_timeout_millis=1000 * wait_s,
        )
        reply = await self.call(request, accept=(0, ResponseCode.PULL_NOT_FOUND))
        return decode_records(reply.body)

    async def pop(self, group, topic, wait_s=0):
        """Return the next message with the header of its response, or None."""
        request = pop(consumer_group=group, topic=topic, max_msg_nums=1, poll_time=1000 * wait_s)
        reply = await self.call(request, accept=(0, ResponseCode.POLLING_TIMEOUT))
        return (reply.header, *decode_records(reply.body)) if reply.body else None

    async def nack(self, group, topic, popped, delay_s, **extensions):
        header, record = popped
        offset = record.queue_offset
        times = (header.pop_time, header.invisible_time)
        handle = Handle(offset, *times, header.revive_qid, Origin.TOPIC, "broker-a", 0, offset)
        request = ChangeInvisibleTime(
            consumer_group=group,
            topic=topic,
            queue_id=0,
            extra_info=handle.encode(),
            offset=offset,
            invisible_time=1000 * delay_s,
            **extensions,
        )
        await self.call(request)

    async def dead_letter(self, group, topic, popped):
        _header, record = popped
        await self.call(SendBack(offset=record.physical_offset, group=group, delay_level=-1))


class GrpcConnection:
    """Makes concurrent calls on one HTTP/2 connection."""

    def __init__(self, site, user, client):
        self._metadata, self._client = site.client(user, user=user).metadata, client
        self._stream_ids, self._sending, self._changes = count(1, 2), trio.Lock(), Changes()
        site.nursery.start_soon(self._read)

    async def _read(self):
        while await self._client.read():
            self._changes.notify()

    async def call(self, request, client_id=None):
        """Return the responses to a request. A Telemetry stream stays open after its first one."""
        is_telemetry = isinstance(request, rpc.TelemetryCommand)
        name = "Telemetry" if is_telemetry else type(request).__name__.removesuffix("Request")
        metadata = self._metadata | ({"x-mq-client-id": client_id} if client_id else {})
        async with self._sending:
            stream = next(self._stream_ids)
            await self._client.send(
                wire.window(0, 1 << 16),
                wire.opening(stream, PATH + name, metadata),
                wire.data(stream, wire.prefixed(request.SerializeToString())),
                b"" if is_telemetry else wire.end(stream),
            )
        headers, received = self._client.headers[stream], self._client.data
        await wait_until(
            lambda: "grpc-status" in headers or (is_telemetry and received[stream]),
            f"the response to {name}",
            changes=self._changes,
            interval_s=PATIENCE_S,
        )
        if status := int(headers.get("grpc-status", 0)):
            raise Refusal(GrpcStatus(status).name, headers.get("grpc-message"))
        kind = getattr(rpc, f"{name}Response", rpc.TelemetryCommand)
        responses = [kind.FromString(data) for data in _split(received[stream])]
        if (status := responses[0].status).code not in (pb.OK, pb.MESSAGE_NOT_FOUND):
            raise Refusal(pb.Code.Name(status.code), status.message)
        return responses

    async def register(self, client_id):
        await self.call(rpc.TelemetryCommand(settings=publishing()), client_id)

    async def send(self, topic, body=b"x", properties=None, **system):
        request = rpc.SendMessageRequest(messages=[message(topic, body, properties, **system)])
        (response,) = await self.call(request)
        return response.entries[0]

    async def begin_transaction(self, topic, body=b"x"):
        return (await self.send(topic, body, message_type=pb.TRANSACTION)).transaction_id

    async def pull(self, group, topic, wait_s=0):
        """Return the messages from offset 0."""
        request = rpc.PullMessageRequest(
            group={"name": group},
            message_queue=queue(topic=topic),
            batch_size=32,
            long_polling_timeout={"seconds": wait_s},
        )
        return _messages(await self.call(request))

    async def pop(self, group, topic, wait_s=0, **fields):
        """Return the next message, or None."""
        place = {"group": {"name": group}, "message_queue": queue(topic=topic)}
        found = _messages(await self.call(receiving(wait_s, batch_size=1, **place, **fields)))
        return found[0] if found else None

    async def ack(self, group, topic, popped):
        fields = _receipt(group, topic, popped)
        entries = [{"receipt_handle": fields.pop("receipt_handle")}]
        await self.call(rpc.AckMessageRequest(**fields, entries=entries))

    async def nack(self, group, topic, popped, delay_s):
        fields = _receipt(group, topic, popped) | {"invisible_duration": {"seconds": delay_s}}
        await self.call(rpc.ChangeInvisibleDurationRequest(**fields))

    async def dead_letter(self, group, topic, popped):
        await self.call(
            rpc.ForwardMessageToDeadLetterQueueRequest(**_receipt(group, topic, popped))
        )


def _receipt(group, topic, popped):
    handle = popped.system_properties.receipt_handle
    return {"group": {"name": group}, "topic": {"name": topic}, "receipt_handle": handle}


def _messages(responses):
    return [response.message for response in responses if response.HasField("message")]


def _split(data):
    while data:
        end = 5 + int.from_bytes(data[1:5])
        yield data[5:end]
        data = data[end:]
