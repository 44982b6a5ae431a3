"""Converts gRPC messages and HTTP/2 frames with either implementation."""

import uuid
from itertools import count
from math import inf
from types import SimpleNamespace

import hpack

from dledger_py.grpc.calls import GrpcError
from dledger_py.grpc.frames import Http2Error, Http2FrameReader
from dledger_py.grpc.header_decoder import HeaderDecoder
from dledger_py.proxy import messages
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.metadata import Topic
from dledger_py.proxy.produce.send_handler import SendMessageHandler
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.commands.routes import QueueData
from tests.grpc import wire
from tests.proxy.harness import message

QUEUES = QueueData(broker_name="a", read_queue_nums=8, write_queue_nums=8, perm=6)
JAVA = {
    "message_id": "01" * 17,
    "tag": "paid",
    "keys": ["order-1", "订单"],
    "born_host": "client",
    "born_timestamp": {"seconds": 1_790_000_000, "nanos": 5_999_999},
    "message_type": pb.NORMAL,
    "body_encoding": pb.IDENTITY,
    "body_digest": {"type": pb.CRC32, "checksum": "AB"},
    "queue_id": 3,
}


def converted(data: bytes, earlier_pops: int | None = None) -> rpc.ReceiveMessageResponse:
    response = messages.encode_received_message(data, "orders", "0 1 2 handle", earlier_pops)
    return rpc.ReceiveMessageResponse.FromString(response)


def request(properties=None, topic="orders", body=b"x", **system):
    sent = message(topic, body, properties, **JAVA | system)
    return rpc.SendMessageRequest(messages=[sent]).SerializeToString()


def translate(data, message_type="MIXED"):
    topic = Topic(
        name="orders",
        queues={"a": QUEUES},
        listed={"a": QUEUES.write_queue_nums},
        exists=True,
        message_type=message_type,
        body_bytes_max=100,
        round_robin_counter=count(),
    )
    proxy = SimpleNamespace(
        metadata=SimpleNamespace(cached_topic={"orders": topic}.get),
        brokers=SimpleNamespace(clocks=SimpleNamespace(now_ms=int), has_leader=bool),
        sessions=SimpleNamespace(add_topic=lambda *_: None),
    )
    caller = Caller("client", {}, ("192.0.2.1", 1), inf, None, None)
    try:
        send = SendMessageHandler(proxy, None).translate(caller, data)
    except ProxyError as error:
        return error.status
    except GrpcError as error:
        return error.message
    return send and (send.fields, send.body, send.message_id, send.order_key, send.is_half)


def decode_all(blocks):
    """Return each block's result and the table after it, stopping at the first error."""
    decoder, results = HeaderDecoder(), []
    for block in blocks:
        try:
            results.append((decoder.decode(block), decoder._table[61:], decoder._table_bytes))
        except Http2Error as error:
            return [*results, str(error)]
    return results


def read_all(reads):
    reader, results = Http2FrameReader(), []
    try:
        for data in reads:
            results.extend(reader.read(data))
            results.append((reader.has_backlog, reader.held_bytes()))
    except Http2Error as error:
        results.append((str(error), error.code))
    return results


def java_blocks(count):
    encoder = hpack.Encoder()
    extras = (
        {"x-mq-request-id": str(uuid.UUID(int=number)), "grpc-timeout": f"{9_999_000 + number}u"}
        for number in range(count)
    )
    return [encoder.encode(wire.fields("/send", extra)) for extra in extras]
