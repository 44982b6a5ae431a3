"""Tests that the C load generator counts what a client reads, and that it never hangs.

These tests only use our own brokers. The RabbitMQ and NATS protocols are exercised by the
benchmarks themselves, and Kafka's by test_kafka.py.
"""

import json
import re
import signal
import struct
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from dledger_py.client import Client, Message, NoRoute, Queue, connect
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.wire.frame import Framer
from dledger_py.remoting.wire.signatures import compute_signature
from tests.polling import wait_next_poll

DEADLINE_S = 180
DIALECTS = ("remoting", "amqp", "nats", "kafka")


def load_args(load: str, topic: str, *addresses: str, **options: object) -> list[str]:
    options = {"dialect": "remoting"} | options
    named = [
        word
        for name, value in options.items()
        for word in (f"--{name.replace('_', '-')}", str(value))
    ]
    return [load, "--topic", topic, "--address", ",".join(addresses), *named]


async def measure(generator: Path, *arguments: str) -> dict[str, Any]:
    """Run the generator and return its results."""
    done = await trio.run_process([generator, *arguments], capture_stdout=True)
    figures: dict[str, Any] = json.loads(done.stdout)
    return figures


async def run_failing(generator: Path, *arguments: str) -> str:
    """Run the generator, expect it to fail, and return its error message."""
    done = await trio.run_process(
        [generator, *arguments], check=False, capture_stdout=True, capture_stderr=True
    )
    assert (1, b"") == (done.returncode, done.stdout)
    return done.stderr.decode()


@asynccontextmanager
async def client_of(cluster: LocalCluster) -> AsyncIterator[tuple[str, Client]]:
    """Yield the leader's address and a client."""
    leader = await cluster.wait_leader()
    async with connect(cluster.namesrv_address, timeout_s=60) as mq:
        yield cluster.members[leader].address, mq


async def queues_of(mq: Client, topic: str) -> tuple[Queue, ...]:
    """Wait for the topic's queues. The broker registers them after it has accepted messages."""
    while True:
        try:
            return await mq.queues(topic)
        except NoRoute:
            await wait_next_poll()


async def stored(mq: Client, topic: str) -> list[Message]:
    found: list[Message] = []
    for queue in await queues_of(mq, topic):
        offset, end = 0, await mq.max_offset(topic, queue.queue_id)
        while offset < end:
            result = await mq.pull(topic, queue.queue_id, offset)
            found += result.messages
            assert result.next_offset > offset
            offset = result.next_offset
    return found


async def stored_count(mq: Client, topic: str) -> int:
    queues = await queues_of(mq, topic)
    return sum([await mq.max_offset(topic, queue.queue_id) for queue in queues])


@pytest.mark.e2e
async def test_a_stall_counts_towards_the_latency_of_every_message_that_was_due(
    generator: Path, tmp_path: Path
) -> None:
    """A client that postponed its sends would see the stall in only one message."""
    figures: dict[str, Any] = {}

    async def publish(address: str) -> None:
        e2e_args = load_args("e2e", "Stalled", address, rate=100, seconds=4)
        figures.update(await measure(generator, *e2e_args))

    with trio.fail_after(DEADLINE_S):
        async with (
            LocalCluster(tmp_path, nodes=1).running() as cluster,
            client_of(cluster) as (address, mq),
        ):
            await measure(generator, *load_args("prepare", "Stalled", address))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(publish, address)
                while await stored_count(mq, "Stalled") < 10:
                    await wait_next_poll()
                (node,) = cluster.members
                cluster.pause(node)
                await trio.sleep(1)  # This sleep is the stall itself.
                cluster.resume(node)

    assert 400 == figures["delivered"]
    assert figures["p99_ms"] > 300


@pytest.mark.e2e
async def test_the_gap_ends_when_a_new_leader_is_elected(generator: Path, tmp_path: Path) -> None:
    with trio.fail_after(DEADLINE_S):
        async with LocalCluster(tmp_path).running() as cluster:
            leader = await cluster.wait_leader()
            nodes = sorted(cluster.members, key=lambda node: node != leader)  # The leader is first.
            addresses = [cluster.members[node].address for node in nodes]
            sending = load_args("gap", "Survivors", *addresses, seconds=8, in_flight=1)
            process = await trio.lowlevel.open_process(
                [generator, *sending], stdout=subprocess.PIPE, stderr=subprocess.PIPE
            )
            assert process.stdout is not None
            assert process.stderr is not None
            assert b"ready\n" == await process.stderr.receive_some()
            await cluster.kill(leader)
            figures = json.loads(b"".join([part async for part in process.stdout]))
            assert 0 == await process.wait()
            async with connect(cluster.namesrv_address, timeout_s=60) as mq:
                count = await stored_count(mq, "Survivors")

    assert figures["lost_connections"] >= 1
    assert 0 < figures["gap_ms"] < 7500  # The gap has ended.
    assert 0 < figures["count"] <= count


@pytest.mark.parametrize("dialect", DIALECTS)
@pytest.mark.parametrize("load", ("send", "drain", "e2e", "gap", "prepare"))
async def test_a_silent_server_is_reported(generator: Path, load: str, dialect: str) -> None:
    async def say_nothing(stream: trio.SocketStream) -> None:
        async for _ in stream:
            pass

    options = {"dialect": dialect, "timeout": 0.3}
    if load in {"send", "drain"}:
        options["count"] = 1
    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, say_nothing, [listener])
        address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        with trio.fail_after(DEADLINE_S):
            error = await run_failing(generator, *load_args(load, "T", address, **options))
        nursery.cancel_scope.cancel()

    assert address in error
    assert "no response" in error or "no progress for 0.3 s" in error


async def test_sends_are_signed(generator: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This covers every length within a SHA-1 block.

    It also covers the send that replaces a rejected one, which is not signed in advance.
    """
    frames = []

    async def refuse_one(stream: trio.SocketStream) -> None:
        framer = Framer()
        async for data in stream:
            for frame in framer.feed(data):
                frames.append(frame)
                header = b'{"code":%d,"flag":1,"opaque":%d}' % (len(frames) == 2, frame.opaque)
                await stream.send_all(struct.pack(">II", 4 + len(header), len(header)) + header)

    monkeypatch.setenv("DLEDGER_SECRET_KEY", "secret")
    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, refuse_one, [listener])
        address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        with trio.fail_after(DEADLINE_S):
            for how in [{"batch": 2}, *({"body_bytes": size + 1} for size in range(64))]:
                sending = load_args(
                    "send", "T", address, count=4, connections=2, in_flight=1, **how
                )
                await measure(generator, *sending, "--access-key", "alice")
        nursery.cancel_scope.cancel()

    assert {(310, "alice"), (320, "alice")} == {(f.code, f.fields["AccessKey"]) for f in frames}
    for frame in frames:
        assert compute_signature(b"secret", frame.fields, frame.body) == frame.fields["Signature"]


async def test_a_server_that_falls_silent_is_reported(generator: Path) -> None:
    async def answer_first(stream: trio.SocketStream) -> None:
        request = await stream.receive_some()
        opaque = re.search(rb'"opaque":(\d+)', request)
        assert opaque is not None
        header = b'{"code":0,"flag":1,"opaque":%b}' % opaque[1]
        await stream.send_all(struct.pack(">II", 4 + len(header), len(header)) + header)
        async for _ in stream:
            pass

    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, answer_first, [listener])
        address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        sending = load_args("send", "T", address, count=10, in_flight=3, timeout=2.5)
        with trio.fail_after(DEADLINE_S):
            error = await run_failing(generator, *sending)
        nursery.cancel_scope.cancel()

    assert f"load: {address}: no progress for 2.5 s; accepted 1 requests" in error


@pytest.mark.parametrize("dialect", DIALECTS)
async def test_the_error_names_a_server_that_closes_the_connection(
    generator: Path, dialect: str
) -> None:
    async def close(stream: trio.SocketStream) -> None:
        await stream.receive_some()

    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, close, [listener])
        address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        with trio.fail_after(DEADLINE_S):
            error = await run_failing(
                generator, *load_args("send", "T", address, count=1, dialect=dialect)
            )
        nursery.cancel_scope.cancel()

    assert f"load: {address}: the server closed the connection\n" == error


@pytest.mark.parametrize(
    "arguments, expected",
    [
        (load_args("send", "T", "127.0.0.1:1"), "--count are required"),
        (load_args("send", "T", "127.0.0.1:1", count=0), "--count 0: expected a number from 1 to"),
        (load_args("send", "T", "127.0.0.1:1", count=1.5), "--count 1.5: expected a whole number"),
        (
            load_args("send", "a.b", "127.0.0.1:1", count=1),
            "--topic a.b: expected 1 to 100 letters",
        ),
        (load_args("send", "T", "here", count=1), "an address must be HOST:PORT, not 'here'"),
        (
            load_args("send", "T", "127.0.0.1:1", count=1, dialect="http"),
            "--dialect http: expected",
        ),
        (load_args("e2e", "T", "127.0.0.1:1", body_bytes=8), "--body-bytes 8: must be at least 24"),
        (load_args("e2e", "T", "127.0.0.1:1", batch=8), "--batch: only `load send` supports"),
        (load_args("e2e", "T", "127.0.0.1:1", access_key="a"), "--access-key: only `load send"),
        (load_args("fly", "T", "127.0.0.1:1"), "load send "),
    ],
)
async def test_invalid_arguments_are_rejected(
    generator: Path, arguments: list[str], expected: str
) -> None:
    assert expected in await run_failing(generator, *arguments)


async def test_a_refused_connection_is_reported(generator: Path, reserved_port: int) -> None:
    address = f"127.0.0.1:{reserved_port}"

    error = await run_failing(generator, *load_args("send", "T", address, count=1))

    assert f"load: {address}: Connection refused\n" == error


async def test_sigterm_stops_the_generator(generator: Path) -> None:
    """The generator must not outlive an aborted run."""
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
    async with listener:
        process = await trio.lowlevel.open_process([generator, *load_args("gap", "T", address)])
        async with await listener.accept():
            process.send_signal(signal.SIGTERM)
            with trio.fail_after(DEADLINE_S):
                await process.wait()

    assert -signal.SIGTERM == process.returncode


# These tests are last, because the shared cluster runs until the end of the module.


@pytest.mark.e2e
async def test_sent_messages_are_stored_and_drained(
    generator: Path, shared_cluster: LocalCluster
) -> None:
    with trio.fail_after(DEADLINE_S):
        async with client_of(shared_cluster) as (address, mq):
            sending = load_args("send", "Single", address, connections=3, in_flight=5)
            options = ["--count", "300", "--warm", "40", "--body-bytes", "100"]
            sent = await measure(generator, *sending, *options)
            messages = await stored(mq, "Single")
            drained = await measure(generator, *load_args("drain", "Single", address, count=341))

    # This message created the topic.
    first = [message for message in messages if message.body == b"first"]
    others = [message for message in messages if message.body == b"x" * 100]
    assert (300, 30_000, 0) == (sent["count"], sent["bytes"], sent["refused"])
    assert (1, 340) == (len(first), len(others))
    assert 340 == len({message.message_id for message in others})
    assert {"bench"} == {message.tag for message in others}
    assert (341, 34_005) == (drained["count"], drained["bytes"])
    assert 0 < sent["p50_ms"] <= sent["p99_ms"] <= sent["p999_ms"] <= sent["max_ms"]


@pytest.mark.e2e
async def test_batches_and_topics_are_counted_by_message(
    generator: Path, shared_cluster: LocalCluster
) -> None:
    with trio.fail_after(DEADLINE_S):
        async with client_of(shared_cluster) as (address, mq):
            prepared = await measure(generator, *load_args("prepare", "Many", address, topics=3))
            sending = load_args("send", "Many", address, topics=3, batch=16, in_flight=4)
            sent = await measure(generator, *sending, "--count", "960", "--body-bytes", "50")
            topics = [await stored(mq, f"Many-{number}") for number in range(3)]

    bodies = [message.body for topic in topics for message in topic]
    ids = {message.message_id for topic in topics for message in topic}
    assert (3, 960, 48_000) == (prepared["count"], sent["count"], sent["bytes"])
    # prepare and send each start with one extra message.
    assert [322, 322, 322] == [len(topic) for topic in topics]
    assert 960 == bodies.count(b"x" * 50)
    assert len(bodies) == len(ids)


@pytest.mark.e2e
async def test_each_group_gets_each_message_once(
    generator: Path, shared_cluster: LocalCluster
) -> None:
    with trio.fail_after(DEADLINE_S):
        async with client_of(shared_cluster) as (address, mq):
            publishing = load_args("e2e", "Ways", address, rate=200, seconds=1, groups=3)
            figures = [await measure(generator, *publishing) for _ in range(2)]
            count = await stored_count(mq, "Ways")

    assert [(200, 600, 0)] * 2 == [
        (result["count"], result["delivered"], result["duplicates"]) for result in figures
    ]
    assert 2 * (1 + 200) == count
