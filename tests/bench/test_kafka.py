"""Tests the generator's Kafka protocol and the metadata requests against a fake broker."""

import json
import struct
from contextlib import asynccontextmanager, suppress
from io import BytesIO
from pathlib import Path

import pytest
import trio
from crc32c import crc32c

from bench.peers.kafka import Kafka, Metadata, request_metadata

DEADLINE_S = 60
NOT_LEADER, TOPIC_EXISTS = 6, 36


class Reader(BytesIO):
    def integer(self, size_bytes=4):
        return int.from_bytes(self.read(size_bytes), signed=True)

    def text(self):
        return self.read(max(0, self.integer(2))).decode()

    def varint(self):
        value = shift = 0
        while (byte := self.read(1)[0]) & 0x80:
            value |= (byte & 0x7F) << shift
            shift += 7
        value |= byte << shift
        return value >> 1 ^ -(value & 1)

    def partition(self):
        """Read a list that contains partition 0, and return its topic."""
        topic = self.text()
        assert (1, 0) == (self.integer(), self.integer())
        return topic


def text(value):
    return len(value).to_bytes(2) + value.encode()


def array(items):
    return len(items).to_bytes(4) + b"".join(items)


def values_of(batch):
    _, length, _, magic, crc, _, last_delta, count = struct.unpack_from(">qiibIhi30xi", batch)
    assert (len(batch) - 12, 2, crc32c(batch[21:]), count - 1) == (length, magic, crc, last_delta)
    records, values = Reader(batch[61:]), []
    for delta in range(count):
        record = Reader(records.read(records.varint()))
        assert [0, 0, delta, -1] == [record.varint() for _ in range(4)]
        values.append(record.read(record.varint()))
        assert b"\0" == record.read()
    assert b"" == records.read()
    return values


class FakeBroker:
    """Broker 1 of three."""

    def __init__(self, port):
        self.port, self.address = port, f"127.0.0.1:{port}"
        self.replicas, self.logs = {}, {}  # Each log is a list of (end offset, batch).
        self.requests = []  # The records per topic in each request, excluding the first messages.
        self.errors = {}  # The error codes for each topic's next batches.
        self.answers_sends = True
        self.appended, self.closed = trio.Event(), trio.Semaphore(0)

    async def serve(self, stream):
        handlers = {(0, 3): self.produce, (1, 4): self.fetch, (2, 1): self.list_offsets}
        handlers |= {(3, 1): self.metadata, (19, 2): self.create_topics}
        received = b""
        with suppress(trio.BrokenResourceError):
            async for part in stream:
                received += part
                while len(received) >= (end := 4 + int.from_bytes(received[:4])):
                    assert end <= 1 << 20
                    request, received = Reader(received[4:end]), received[end:]
                    handler = handlers[request.integer(2), request.integer(2)]
                    correlation_id, _client = request.read(4), request.text()
                    body = await handler(request)
                    if self.answers_sends or not self.requests:
                        await stream.send_all((4 + len(body)).to_bytes(4) + correlation_id + body)
        self.closed.release()

    def end(self, topic):
        return self.logs[topic][-1][0] if topic in self.logs else 0

    async def metadata(self, _request):
        brokers = [
            number.to_bytes(4) + text(host) + struct.pack(">ih", self.port, -1)
            for number, host in enumerate(["a.invalid", "127.0.0.1", "c.invalid"])
        ]
        topics = [
            bytes(2)
            + text(topic)
            + struct.pack(">bihii", 0, 1, 0, 0, replicas[0])
            + 2 * struct.pack(">4i", 3, *replicas)
            for topic, replicas in self.replicas.items()
        ]
        return array(brokers) + bytes(4) + array(topics)

    async def create_topics(self, request):
        answers = []
        for _ in range(request.integer()):
            topic = request.text()
            assert (-1, -1, 1, 0) == struct.unpack(">ihii", request.read(14))
            error = TOPIC_EXISTS if topic in self.replicas else 0
            self.replicas[topic] = [request.integer() for _ in range(request.integer())]
            assert 0 == request.integer(), "no settings"
            answers.append(text(topic) + struct.pack(">hh", error, -1))
        return bytes(4) + array(answers)

    async def produce(self, request):
        _transaction, acks, _timeout = request.text(), request.integer(2), request.integer()
        assert -1 == acks
        answers, counts = [], {}
        for _ in range(request.integer()):
            topic, batch = request.partition(), request.read(request.integer())
            values, base = values_of(batch), self.end(topic)
            error = (self.errors.get(topic) or [0]).pop(0)
            if not error:
                entry = (base + len(values), base.to_bytes(8) + batch[8:])
                self.logs.setdefault(topic, []).append(entry)
            if values != [b"first"]:
                counts[topic] = len(values)
            answers.append(text(topic) + struct.pack(">iihqq", 1, 0, error, base, -1))
        if counts:
            self.requests.append(counts)
        self.appended.set()
        self.appended = trio.Event()
        return array(answers[::-1]) + bytes(4)  # Kafka does not preserve the order of topics.

    async def list_offsets(self, request):
        request.read(8)
        topic = request.partition()
        offset = {-2: 0, -1: self.end(topic)}[request.integer(8)]
        return array([text(topic) + struct.pack(">iihqq", 1, 0, 0, -1, offset)])

    async def fetch(self, request):
        request.read(21)
        topic, offset, size_max = request.partition(), request.integer(8), request.integer()
        while self.end(topic) <= offset:
            await self.appended.wait()
        batches = b"".join(batch for end, batch in self.logs[topic] if end > offset)[:size_max]
        head = struct.pack(">iih16xii", 1, 0, 0, -1, len(batches))
        return bytes(4) + array([text(topic) + head + batches])


@asynccontextmanager
async def open_broker():
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    broker = FakeBroker(listener.socket.getsockname()[1])
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, broker.serve, [listener])
            yield broker
            nursery.cancel_scope.cancel()


async def run(generator, broker, args):
    """Return the results, or the error message if the run fails."""
    where = ["--dialect", "kafka", "--topic", "T", "--address", broker.address]
    done = await trio.run_process(
        [generator, *args.split(), *where], check=False, capture_stdout=True, capture_stderr=True
    )
    return done.stderr.decode() if done.returncode else json.loads(done.stdout)


@pytest.mark.parametrize(
    "count, options, requests",
    [
        (3, "--in-flight 1", [{"T": 1}] * 3),
        (130, "--in-flight 64", [{"T": 64}, {"T": 64}, {"T": 2}]),
        (512, "--in-flight 8 --batch 32", [{"T": 256}] * 2),
        (9, "--in-flight 7 --topics 3", [{"T-0": 2, "T-1": 3, "T-2": 2}, {"T-0": 1, "T-2": 1}]),
        (4, "--body-bytes 300000", [{"T": 3}, {"T": 1}]),
    ],
)
async def test_all_ready_sends_go_into_one_request(generator, count, options, requests):
    async with open_broker() as broker:
        sent = await run(generator, broker, f"send --count {count} {options}")

    assert (count, 0) == (sent["count"], sent["refused"])
    assert requests == broker.requests


async def test_at_most_five_requests_are_in_flight(generator):
    async with open_broker() as broker:
        broker.answers_sends = False
        error = await run(generator, broker, "send --count 9 --body-bytes 600000 --timeout 2")
        for _ in ("the connection that declares", "the one that sends"):
            await broker.closed.acquire()

    assert "accepted 0 requests" in error
    assert [{"T": 1}] * 5 == broker.requests


async def test_an_error_rejects_only_the_sends_of_its_topic(generator):
    async with open_broker() as broker:
        broker.errors = {"T-1": [0, NOT_LEADER]}
        sent = await run(generator, broker, "send --count 7 --topics 3")

    assert (7, 3) == (sent["count"], sent["refused"])
    assert 3 + 7 == sum(broker.end(topic) for topic in broker.logs)


async def test_prepare_waits_until_the_contacted_broker_is_the_leader(generator):
    async with open_broker() as broker:
        broker.errors = {"T": [NOT_LEADER] * 2}
        await run(generator, broker, "prepare")

    assert ({"T": [1, 0, 2]}, 1) == (broker.replicas, broker.end("T"))


async def test_a_drain_fetches_a_truncated_batch_again(generator):
    async with open_broker() as broker:
        await run(generator, broker, "send --count 300 --body-bytes 10000")
        drained = await run(generator, broker, "drain --count 301")

    assert (301, 3_000_005) == (drained["count"], drained["bytes"])


async def test_each_group_gets_each_message_once(generator):
    async with open_broker() as broker:
        await run(generator, broker, "prepare")
        figures = await run(generator, broker, "e2e --rate 20000 --seconds 0.01 --groups 3")

    assert (200, 600, 0) == (figures["count"], figures["delivered"], figures["duplicates"])


@pytest.mark.parametrize(
    "options, error",
    [
        ("", "rejected: topic T: error code 6 (not the leader)"),
        ("--replicas 4", "--replicas 4: there are 3 brokers"),
        ("--batch 2000", "Kafka accepts at most 1048576"),
    ],
)
async def test_a_failed_load_reports_an_error_instead_of_results(generator, options, error):
    async with open_broker() as broker:
        broker.errors = {"T": [0, NOT_LEADER]}

        assert error in await run(generator, broker, f"send --count 64 {options}")


async def test_metadata_names_the_leaders_of_topics_that_have_one():
    async with open_broker() as broker:
        broker.replicas = {"Leaderless": [-1, 0, 2], "T": [1, 0, 2]}
        metadata = await request_metadata(broker.address)

    assert ([0, 1, 2], {"T": broker.address}) == (list(metadata.brokers), metadata.leaders)


async def test_metadata_is_empty_if_the_broker_is_not_listening_yet():
    with trio.socket.socket() as reserved:
        await reserved.bind(("127.0.0.1", 0))
        metadata = await request_metadata(f"127.0.0.1:{reserved.getsockname()[1]}")

    assert Metadata(brokers={}, leaders={}) == metadata


def test_the_sync_variant_differs_only_in_its_flush_interval():
    default, synced = (Kafka(sync=sync, cache=Path("cache")) for sync in ("default", "always"))

    assert {"default.replication.factor": "3", "min.insync.replicas": "2"} == default.settings
    assert default.settings | {"log.flush.interval.messages": "1"} == synced.settings
    assert ("ours-async", "ours-sync") == (default.baseline_name, synced.baseline_name)
