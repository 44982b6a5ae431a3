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
        request = service.SendMessageRequest()
        message = request.messages.add(topic={"name": topic}, body=secrets.token_bytes(BODY_BYTES))
        properties = message.system_properties
        properties.message_type, properties.body_encoding = definition.NORMAL, definition.IDENTITY
        properties.tag, properties.born_host = "TagA", "bench"
        properties.born_timestamp.GetCurrentTime()
        responses: dict[int, bytes] = {}
        stored_count, until_s = 0, time.monotonic() + seconds
        while (is_sending := time.monotonic() < until_s) or responses:
            while is_sending and len(responses) < IN_FLIGHT and self._window > 2 * BODY_BYTES:
                properties.message_id = f"01{secrets.token_hex(16).upper()}"
                responses[self._call(next(blocks), request, frames.END_STREAM)] = b""
            for kind, flags, stream_id, payload in self._exchange():
                if kind == frames.DATA:
                    responses[stream_id] += payload
                elif flags & frames.END_STREAM:
                    response = responses.pop(stream_id)[PREFIX_BYTES:]
                    _check(service.SendMessageResponse.FromString(response).status)
                    stored_count += 1
        return stored_count

    def start_consumer(self, topic: str, group: str, broker_name: str) -> None:
        """Open a Telemetry stream and start a ReceiveMessage call."""
        duration, match_all = Duration(seconds=30), {"type": definition.TAG, "expression": "*"}
        command = service.TelemetryCommand(settings={"client_type": definition.SIMPLE_CONSUMER})
        subscription = command.settings.subscription
        subscription.group.name = group
        subscription.subscriptions.add(topic={"name": topic}, expression=match_all)
        self._call(self._headers("Telemetry"), command, 0)
        receive = service.ReceiveMessageRequest(
            group={"name": group},
            message_queue={"topic": {"name": topic}, "id": -1, "broker": {"name": broker_name}},
            filter_expression=match_all,
            batch_size=16,
            invisible_duration=duration,
            long_polling_timeout=duration,
        )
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


def _check(status: definition.Status) -> None:
    if status.code != definition.OK:
        raise ChildFailed(f"the proxy responded with {status.code}: {status.message}")
