"""A load generator that keeps a fixed number of requests in flight.

The generator must use little CPU time, so that the results reflect the broker's speed. It therefore
uses blocking sockets, builds frames from a template in which only the request id changes, and reads
only the code and id of each response.
"""

import select
import socket
import struct
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Self

import msgspec

from bench.errors import LoadFailed
from bench.measure import percentile
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire import schema
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import encode_request

FIRST_OPAQUE = 1_000_000_000  # The id always has ten digits, so it can be overwritten in place.
NUMBER = str(FIRST_OPAQUE)  # A template replaces this placeholder with the id of each request.
RECEIVE_BYTES = 1 << 20
REJECTED_SENDS_MAX = 10  # The run is aborted after this many rejected sends.
RESPONSE_TIMEOUT_S = 60.0


class ResponseHeader(msgspec.Struct):
    """The fields of a response header that the generator reads."""

    code: int
    opaque: int
    remark: str | None = None
    ext: dict[str, str] = msgspec.field(name="extFields", default_factory=dict)

    def check(self) -> None:
        """Raise LoadFailed unless the request succeeded."""
        if self.code != 0:
            raise LoadFailed(f"a request was rejected with code {self.code}: {self.remark}")


_decode = msgspec.json.Decoder(ResponseHeader).decode
_PREFIX = struct.Struct(">II")


class Template:
    """An encoded request whose id can be changed in place."""

    def __init__(
        self, request: schema.Request[Any], body: bytes = b"", code: int | None = None
    ) -> None:
        frame = encode_request(
            code or request.code, FIRST_OPAQUE, schema.encode(request, code), body
        )
        self._parts = frame.split(b"%d" % FIRST_OPAQUE)

    def with_id(self, opaque: int) -> bytes:
        return (b"%d" % opaque).join(self._parts)


def send_request(topic: str, properties: Mapping[str, str], queue_id: int = 0) -> SendMessage:
    return SendMessage(
        producer_group="bench", topic=topic, queue_id=queue_id, properties=props.encode(properties)
    )


def numbered_send(
    topic: str,
    properties: Mapping[str, str] | None = None,
    *,
    body: bytes = NUMBER.encode(),
    queue_id: int = 0,
) -> Template:
    """Return a template for messages whose unique key, and by default body, is their `NUMBER`."""
    properties = {props.UNIQ_KEY: NUMBER.zfill(32), **(properties or {})}
    return Template(send_request(topic, properties, queue_id), body)


class BrokerConnection:
    """A blocking connection to a broker."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._buffer = bytearray()

    def __enter__(self) -> Self:
        """Limit the wait for a response. This costs a system call per read and per write."""
        self._socket.settimeout(RESPONSE_TIMEOUT_S)
        return self

    def __exit__(self, *_exception: object) -> None:
        self._socket.close()

    def fileno(self) -> int:
        return self._socket.fileno()

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def call(self, frame: bytes) -> ResponseHeader:
        """Send a lone request, and wait for its response. Raise LoadFailed if it is rejected."""
        self.send(frame)
        while not (responses := list(self.responses())):
            pass
        ((response, _size),) = responses
        response.check()
        return response

    def responses(self) -> Iterator[tuple[ResponseHeader, int]]:
        """Read from the socket once, and yield each complete response's header and body size."""
        data = self._socket.recv(RECEIVE_BYTES)
        if not data:
            raise ConnectionError("the broker closed the connection")
        buffer = self._buffer
        buffer += data
        position = 0
        while len(buffer) - position >= 8:
            length, kind = _PREFIX.unpack_from(buffer, position)
            if len(buffer) - position < length + 4:
                break
            body_start = position + 8 + (kind & 0xFFFFFF)
            yield _decode(buffer[position + 8 : body_start]), position + 4 + length - body_start
            position += 4 + length
        del buffer[:position]


def send(address: str, topic: str, in_flight: int, count: int, body_bytes: int) -> dict[str, float]:
    """Run a closed loop of unbatched sends. Raise LoadFailed if too many are rejected."""
    connection = BrokerConnection(address)
    body = b"x" * body_bytes
    templates = [
        Template(
            SendMessage(
                producer_group="bench",
                topic=topic,
                queue_id=queue_id,
                default_topic="TBW102",
                born_timestamp=int(time.time() * 1000),
                # Give each message a unique id, as Apache's clients do (except for Node.js).
                properties=f"UNIQ_KEY\x01{'0' * 22}{FIRST_OPAQUE}\x02TAGS\x01bench\x02",
            ),
            body,
        )
        for queue_id in range(4)
    ]
    connection.call(templates[0].with_id(FIRST_OPAQUE))  # This creates the topic.
    start_times: dict[int, float] = {}
    latencies: list[float] = []
    rejected_count = 0
    opaque = FIRST_OPAQUE
    clock = time.perf_counter

    def next_requests(number: int) -> bytes:
        nonlocal opaque
        now = clock()
        parts = []
        for _ in range(number):
            opaque += 1
            start_times[opaque] = now
            parts.append(templates[opaque & 3].with_id(opaque))
        return b"".join(parts)

    start, cpu = clock(), time.process_time()
    connection.send(next_requests(min(in_flight, count)))
    while len(latencies) < count:
        response_count = 0
        now = clock()
        for response, _size in connection.responses():
            now = now if response_count else clock()
            latencies.append(now - start_times.pop(response.opaque))
            response_count += 1
            if response.code != 0:
                rejected_count += 1
                if rejected_count > REJECTED_SENDS_MAX:
                    raise LoadFailed(f"sends are being rejected: {response.code} {response.remark}")
        send_count = min(response_count, count - (opaque - FIRST_OPAQUE))
        if send_count > 0:
            connection.send(next_requests(send_count))
    return summarize(latencies, clock() - start, time.process_time() - cpu) | {
        "refused": rejected_count
    }


def send_all(address: str, templates: Sequence[Template], count: int, in_flight: int) -> None:
    """Send `count` requests, rotating through the templates. The ids start at `FIRST_OPAQUE`.

    **Raises** LoadFailed if a request is rejected.
    """
    sent = confirmed = 0
    with BrokerConnection(address) as connection:
        while confirmed < count:
            numbers = range(sent, min(count, confirmed + in_flight))
            connection.send(
                b"".join(templates[n % len(templates)].with_id(FIRST_OPAQUE + n) for n in numbers)
            )
            sent += len(numbers)
            for response, _size in connection.responses():
                response.check()
                confirmed += 1


def send_paced(
    connection: BrokerConnection,
    templates: Sequence[Template],
    ids: Iterable[int],
    rate_per_s: float,
) -> list[float]:
    """Send each request on schedule, and return the latencies in seconds.

    **Raises** LoadFailed if a request is rejected.
    """
    sent_at: dict[int, float] = {}
    latencies_s: list[float] = []

    def receive() -> None:
        for response, _size in connection.responses():
            response.check()
            latencies_s.append(time.monotonic() - sent_at.pop(response.opaque))

    start_s = time.monotonic()
    for number, opaque in enumerate(ids):
        due_s = start_s + number / rate_per_s
        while select.select([connection], [], [], max(0, due_s - time.monotonic()))[0]:
            receive()
        sent_at[opaque] = time.monotonic()
        connection.send(templates[number % len(templates)].with_id(opaque))
    while sent_at:
        receive()
    return latencies_s


def drain(address: str, topic: str, queues: int) -> dict[str, float]:
    """Read all queues from the start, with one pull in flight per queue."""
    connection = BrokerConnection(address)
    offsets = dict.fromkeys(range(queues), 0)

    def pull(queue_id: int) -> bytes:
        request = PullMessage(
            consumer_group="bench-drain",
            topic=topic,
            queue_id=queue_id,
            queue_offset=offsets[queue_id],
            max_msg_nums=32,
            sys_flag=CARRIES_SUBSCRIPTION,
            subscription="*",
        )
        return encode_request(RequestCode.PULL_MESSAGE, queue_id + 1, schema.encode(request))

    clock = time.perf_counter
    messages = body_bytes = 0
    latencies = []
    start_times = dict.fromkeys(offsets, clock())
    start, cpu = clock(), time.process_time()
    connection.send(b"".join(pull(queue_id) for queue_id in offsets))
    open_queues = set(offsets)
    while open_queues:
        for response, size in list(connection.responses()):
            queue_id = response.opaque - 1
            latencies.append(clock() - start_times[queue_id])
            if response.code != 0:
                open_queues.discard(queue_id)
                continue
            next_offset = int(response.ext["nextBeginOffset"])
            messages += next_offset - offsets[queue_id]
            body_bytes += size
            offsets[queue_id] = next_offset
            start_times[queue_id] = clock()
            connection.send(pull(queue_id))
    seconds = clock() - start
    results = summarize(latencies, seconds, time.process_time() - cpu)
    return results | {"count": messages, "per_s": messages / seconds, "bytes": body_bytes}


def summarize(latencies: list[float], seconds: float, cpu_s: float) -> dict[str, float]:
    """Return the rate and the latency percentiles of a run."""
    return {
        "count": len(latencies),
        "seconds": seconds,
        "per_s": len(latencies) / seconds,
        "p50_ms": percentile(latencies, 0.5) * 1000,
        "p99_ms": percentile(latencies, 0.99) * 1000,
        "p999_ms": percentile(latencies, 0.999) * 1000,
        "client_cpu_s": cpu_s,
    }
