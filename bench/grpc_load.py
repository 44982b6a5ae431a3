"""A lightweight gRPC load generator that sends the same headers as Apache's clients."""

import secrets
import socket
import ssl
import time
import uuid
from collections.abc import Iterator
from itertools import count, cycle
from typing import Final

import hpack
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from dledger_py.grpc import frames
from dledger_py.grpc.frames import encode_frame
from dledger_py.proxy.proto import definition_pb2 as definition
from dledger_py.proxy.proto import service_pb2 as service
from toolchain.children import ChildFailed

HOST: Final = "127.0.0.1"
IN_FLIGHT: Final = 64
BODY_BYTES: Final = 1024
HEADER_BLOCKS: Final = 2000  # The blocks are encoded in advance and then reused.
PREFIX_BYTES: Final = 5
MATCH_ALL: Final = {"type": definition.TAG, "expression": "*"}


class Channel:
    """A blocking HTTP/2 connection to a proxy."""

    def __init__(self, port: int, tls: ssl.SSLContext | None) -> None:
        sock = socket.create_connection((HOST, port), timeout=60)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = tls.wrap_socket(sock) if tls else sock
        self._client_id = f"bench@4711@0@{secrets.token_hex(5)}"
        self._encoder = hpack.Encoder()
        self._stream_ids = count(1, 2)
        self._window = frames.INITIAL_WINDOW_BYTES
        self._reader = frames.Http2FrameReader()
        list(self._reader.read(frames.PREFACE))  # A server does not send the preface.
        self._out = [
            frames.PREFACE,
            encode_frame(frames.SETTINGS, 0, 0),
            encode_frame(frames.WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4)),
        ]
        self._flush()

    def send_messages(self, topic: str, seconds: float) -> int:
        """Keep `IN_FLIGHT` sends in flight for `seconds`, and return the number of stored messages.

        **Raises** ChildFailed if a send fails.
        """
        blocks = cycle([self._headers("SendMessage") for _ in range(HEADER_BLOCKS)])
        request = _send_request(topic)
        properties = request.messages[0].system_properties
        responses: dict[int, bytes] = {}
        stored_count, until_s = 0, time.monotonic() + seconds
        while (is_sending := time.monotonic() < until_s) or responses:
            while is_sending and len(responses) < IN_FLIGHT and self._window > 2 * BODY_BYTES:
                properties.message_id = _message_id()
                responses[self._call(next(blocks), request, frames.END_STREAM)] = b""
            for kind, flags, stream_id, payload in self._exchange():
                if kind == frames.DATA:
                    responses[stream_id] += payload
                elif flags & frames.END_STREAM:
                    response = responses.pop(stream_id)[PREFIX_BYTES:]
                    _check(service.SendMessageResponse.FromString(response).status)
                    stored_count += 1
        return stored_count

    def send_one(self, topic: str, message_group: str = "") -> None:
        """Send one message, and wait for the response. Raise ChildFailed if it fails."""
        request = _send_request(topic)
        if message_group:
            properties = request.messages[0].system_properties
            properties.message_type, properties.message_group = definition.FIFO, message_group
        (response,) = self._call_and_wait("SendMessage", request)
        _check(service.SendMessageResponse.FromString(response).status)

    def receive_and_ack_one(self, topic: str, group: str) -> None:
        """Receive one message, and acknowledge it. Raise ChildFailed if either call fails."""
        receive = _receive_request(topic, group, "broker-a", batch_size=1)
        ack = service.AckMessageRequest(group={"name": group}, topic={"name": topic})
        for content in self._call_and_wait("ReceiveMessage", receive):
            response = service.ReceiveMessageResponse.FromString(content)
            if response.HasField("status"):
                _check(response.status)
            elif response.HasField("message"):
                fields = response.message.system_properties
                ack.entries.add(message_id=fields.message_id, receipt_handle=fields.receipt_handle)
        if not ack.entries:
            raise ChildFailed(f"a receive found no messages in topic {topic!r}")
        (content,) = self._call_and_wait("AckMessage", ack)
        _check(service.AckMessageResponse.FromString(content).status)

    def subscribe(self, topic: str, group: str) -> None:
        """Open a Telemetry stream with the settings of a simple consumer."""
        command = service.TelemetryCommand(settings={"client_type": definition.SIMPLE_CONSUMER})
        subscription = command.settings.subscription
        subscription.group.name = group
        subscription.subscriptions.add(topic={"name": topic}, expression=MATCH_ALL)
        self._call(self._headers("Telemetry"), command, 0)

    def start_consumer(self, topic: str, group: str, broker_name: str) -> None:
        """Open a Telemetry stream and start a ReceiveMessage call."""
        self.subscribe(topic, group)
        receive = _receive_request(topic, group, broker_name, batch_size=16)
        self._call(self._headers("ReceiveMessage"), receive, frames.END_STREAM)
        self._flush()

    def ping(self) -> None:
        self._out.append(encode_frame(frames.PING, 0, 0, bytes(8)))
        self._flush()

    def check_waiting(self) -> None:
        """Check that the consumer has received its settings and is still waiting for messages.

        Call `ping` first. This method reads frames until the settings and the ping response have
        arrived.

        **Raises** ChildFailed if a call has ended or returned an error.
        """
        missing_frames = {(frames.PING, 0), (frames.DATA, 1)}
        while missing_frames:
            for kind, flags, stream_id, payload in self._exchange():
                if (stream_id > 1 and kind == frames.DATA) or (
                    stream_id and flags & frames.END_STREAM
                ):
                    raise ChildFailed(f"a consumer's call ended early: {payload!r}")
                if kind == frames.DATA:
                    _check(service.TelemetryCommand.FromString(payload[PREFIX_BYTES:]).status)
                missing_frames.discard((kind, stream_id))
                if not missing_frames:
                    return

    def _headers(self, method: str) -> bytes:
        """Encode the headers as Go does, with Huffman coding and the HPACK dynamic table."""
        fields = {
            ":method": "POST",
            ":scheme": "http",
            ":path": f"/apache.rocketmq.v2.MessagingService/{method}",
            ":authority": HOST,
            "content-type": "application/grpc",
            "user-agent": "bench",
            "te": "trailers",
            "grpc-timeout": f"{59_990_000 + secrets.randbelow(10_000)}u",
            "x-mq-language": "GO",
            "x-mq-protocol": "v2",
            "x-mq-client-version": "5.1.4",
            "x-mq-client-id": self._client_id,
            "x-mq-namespace": "",
            "x-mq-date-time": time.strftime("%Y%m%dT%H%M%SZ"),
            "x-mq-request-id": str(uuid.uuid4()),
        }
        return self._encoder.encode(list(fields.items()))

    def _call(self, block: bytes, request: Message, flags: int) -> int:
        stream_id, content = next(self._stream_ids), request.SerializeToString()
        payload = len(content).to_bytes(PREFIX_BYTES) + content
        self._window -= len(payload)
        self._out.append(encode_frame(frames.HEADERS, frames.END_HEADERS, stream_id, block))
        self._out.append(encode_frame(frames.DATA, flags, stream_id, payload))
        return stream_id

    def _call_and_wait(self, method: str, request: Message) -> Iterator[bytes]:
        """Make a lone call, and yield the messages of its response."""
        call_id = self._call(self._headers(method), request, frames.END_STREAM)
        data, has_ended = b"", False
        while not has_ended:
            for kind, flags, stream_id, payload in self._exchange():
                if stream_id == call_id:
                    data += payload if kind == frames.DATA else b""
                    has_ended = bool(flags & frames.END_STREAM)
        if not data:
            raise ChildFailed(f"the call of {method} ended without a response")
        while data:
            end = PREFIX_BYTES + int.from_bytes(data[1:PREFIX_BYTES])
            yield data[PREFIX_BYTES:end]
            data = data[end:]

    def _flush(self) -> None:
        if self._out:
            self.socket.sendall(b"".join(self._out))
            self._out.clear()

    def _exchange(self) -> Iterator[frames.Frame]:
        """Flush the output, read from the socket once, and yield DATA, HEADERS and PING frames."""
        self._flush()
        data = b""
        if not self._reader.has_backlog and not (data := self.socket.recv(1 << 16)):
            raise ChildFailed("the proxy closed the connection")
        for kind, flags, stream_id, payload in self._reader.read(data):
            if kind in (frames.PING, frames.SETTINGS) and not flags & frames.ACK:
                ack_payload = payload if kind == frames.PING else b""
                self._out.append(encode_frame(kind, frames.ACK, 0, ack_payload))
            elif kind == frames.WINDOW_UPDATE and not stream_id:
                self._window += int.from_bytes(payload)
            elif kind in (frames.GOAWAY, frames.RST_STREAM):
                raise ChildFailed(f"the proxy ended stream {stream_id}: {payload!r}")
            elif kind in (frames.DATA, frames.HEADERS, frames.PING):
                yield kind, flags, stream_id, payload


def unverified_tls_context() -> ssl.SSLContext:
    """Return a TLS context that accepts any certificate, as the Java and Go clients do."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    return context


def _message_id() -> str:
    return f"01{secrets.token_hex(16).upper()}"


def _send_request(topic: str) -> service.SendMessageRequest:
    request = service.SendMessageRequest()
    message = request.messages.add(topic={"name": topic}, body=secrets.token_bytes(BODY_BYTES))
    properties = message.system_properties
    properties.message_type, properties.body_encoding = definition.NORMAL, definition.IDENTITY
    properties.tag, properties.born_host, properties.message_id = "TagA", "bench", _message_id()
    properties.born_timestamp.GetCurrentTime()
    return request


def _receive_request(topic: str, group: str, broker_name: str, *, batch_size: int) -> Message:
    return service.ReceiveMessageRequest(
        group={"name": group},
        message_queue={"topic": {"name": topic}, "id": -1, "broker": {"name": broker_name}},
        filter_expression=MATCH_ALL,
        batch_size=batch_size,
        invisible_duration=Duration(seconds=30),
        long_polling_timeout=Duration(seconds=30),
    )


def _check(status: definition.Status) -> None:
    if status.code != definition.OK:
        raise ChildFailed(f"the proxy responded with {status.code}: {status.message}")
