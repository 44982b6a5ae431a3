"""Tests for the remoting server, over real loopback sockets."""

import gc
import random
import resource
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import Mock

import pytest
import structlog
import trio

from dledger_py.actors.incarnation import FailStop
from dledger_py.remoting.commands.clients import NotifyConsumersChanged
from dledger_py.remoting.commands.queries import ViewMessage
from dledger_py.remoting.inbound import OUTSTANDING_REQUESTS_MAX, update_peer_timeout
from dledger_py.remoting.memory_budget import MemoryBudget
from dledger_py.remoting.router import (
    Response,
    routes,
)
from dledger_py.remoting.server import AddressUnavailable, Server, ServerLimits
from dledger_py.remoting.wire.frame import (
    Frame,
    encode_frame,
    encode_request,
)
from dledger_py.runtime.host import RealHost
from tests.polling import wait_until
from tests.remoting.echo_server import MAX_OFFSET, SEND_FIELDS, Client, ask, complete, serving


class SlowHost(RealHost):
    """A host whose clock the test can advance."""

    now = 0

    def monotonic_ns(self) -> int:
        return self.now

    cpu_ns = monotonic_ns

    def pass_ms(self, ms: int) -> None:
        self.now += ms * 1_000_000


async def test_requests_get_responses_in_order() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.works()
        await client.works()

        assert served.server.statistics().requests == 2


async def test_an_iteration_is_announced_before_its_requests_are_handled() -> None:
    handled = []

    def record() -> None:
        handled.append(served.server.statistics().requests)

    async with serving(on_iteration_start=record) as served:
        client = await served.connect()
        await client.works()
        handled.clear()
        await client.works()

        assert [1] == handled


async def test_a_thousand_pipelined_requests_take_few_event_loop_iterations() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(*(ask(opaque) for opaque in range(1000)))

        assert [frame.opaque for frame in await client.receive_frames(1000)] == list(range(1000))
        assert served.handler.iterations < 100


NOT_FRAMES = {
    "two_gigabytes": struct.pack(">II", 2**31 - 1, 100),
    "negative_length": struct.pack(">II", 2**32 - 100, 100),
    "header_longer_than_frame": struct.pack(">II", 10, 100) + bytes(100),
    "truncated_json": struct.pack(">II", 4 + 12, 12) + b'{"code":30,"',
    "tls": b"\x16\x03\x01" + bytes(100),
    "http": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
}


@pytest.mark.parametrize("data", NOT_FRAMES.values(), ids=NOT_FRAMES)
async def test_invalid_frame_closes_only_its_connection(data: bytes) -> None:
    async with serving() as served:
        other, bad = await served.connect(), await served.connect()
        await other.works()
        with structlog.testing.capture_logs() as logs:
            await bad.send(data)
            await bad.wait_closed()

        closed = [line for line in logs if line["event"] == "remoting.connection_closed"]
        assert len(closed) == 1
        assert closed[0]["log_level"] == "warning"
        assert closed[0]["peer"] == "{}:{}".format(*bad.stream.socket.getsockname()[:2])
        assert closed[0]["reason"]
        await other.works()
        assert served.connections() == 1


async def test_requests_before_the_bad_bytes_are_still_served() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(encode_request(310, 1, SEND_FIELDS), NOT_FRAMES["two_gigabytes"])
        await client.wait_closed()

        assert len(served.handler.waiting) == 1
        assert served.handler.waiting[0].abandoned
        complete(served.handler.waiting[0])


async def test_random_bytes_do_not_affect_other_connections() -> None:
    rng = random.Random(20260101)
    async with serving() as served:
        other = await served.connect()
        for _ in range(50):
            bad = await served.connect()
            with structlog.testing.capture_logs():
                # Start with a plausible length, so that the bytes reach every layer.
                head = struct.pack(">II", rng.randrange(300), rng.randrange(300))
                try:
                    await bad.send(head, rng.randbytes(rng.randrange(2000)))
                    await bad.stream.send_eof()
                except trio.BrokenResourceError:
                    pass
                await bad.wait_closed()
        await other.works()
        assert served.connections() == 1


async def test_unknown_code_and_missing_field_get_error_responses() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(encode_request(9999, 1), encode_request(MAX_OFFSET, 2, {"topic": "T"}))

        first, second = await client.receive_frames(2)
        assert (first.code, first.remark) == (3, " request type 9999 not supported")
        assert (second.code, second.remark) == (1, "GetMaxOffset.queueId: missing")
        await client.works()


async def test_one_way_requests_get_no_response_even_on_error() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(
            ask(1, one_way=True),
            encode_request(9999, 2, one_way=True),
            encode_request(MAX_OFFSET, 3, {}, one_way=True),
            encode_request(310, 4, SEND_FIELDS, one_way=True),
            ask(5),
        )
        (response,) = await client.receive_frames()
        complete(served.handler.waiting[0])

        assert response.opaque == 5
        await client.works()


async def test_handler_bug_is_logged_and_gets_an_error_response() -> None:
    async with serving() as served:
        client = await served.connect()
        with structlog.testing.capture_logs() as logs:
            await client.send(ask(1, "bug"))
            (response,) = await client.receive_frames()

        assert (response.code, response.remark) == (1, "KeyError: 'bug'")
        assert [line["event"] for line in logs] == ["remoting.handler_failed"]
        await client.works()


async def test_a_fail_stop_passes_through_the_server() -> None:
    with pytest.RaisesGroup(pytest.RaisesGroup(FailStop)):
        async with serving() as served:
            client = await served.connect()
            await client.send(ask(1, "stop"))
            await trio.sleep_forever()


# --- deferred responses


async def test_deferred_response_is_sent_without_an_explicit_flush() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(encode_request(310, 1, SEND_FIELDS), ask(2))
        assert [frame.opaque for frame in await client.receive_frames()] == [2]

        complete(served.handler.waiting[0])
        assert [frame.opaque for frame in await client.receive_frames()] == [1]


async def test_an_async_handler_does_not_delay_other_requests() -> None:
    async with serving() as served:
        client = await served.connect()
        slow = [
            encode_request(31, opaque, {"topic": topic, "queueId": "0"})
            for opaque, topic in enumerate(["T", "gone"])
        ]
        await client.send(*slow)
        await client.works()

        served.handler.slow.set()
        answers = sorted(await client.receive_frames(2), key=lambda frame: frame.opaque)
        assert [(frame.code, frame.fields) for frame in answers] == [
            (0, {"offset": "-1"}),
            (17, {}),
        ]


# --- quotas --------------------------------------------------------------------------------------


async def test_a_slow_reader_is_paused_and_others_are_served() -> None:
    limits = ServerLimits(out_bytes_max=1 << 20)
    answer_size, count = 64 * 1024, 1000
    async with serving(limits) as served:
        slow, other = await served.connect(), await served.connect()
        view = {"offset": str(answer_size)}
        requests = [encode_request(33, opaque, view) for opaque in range(count)]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(slow.send, *requests)
            await wait_until(lambda: served.server.statistics().paused == 1, interval_s=0)
            for _ in range(20):
                await other.works()

            (stuck,) = [
                connection
                for connection in served.server._connections.values()
                if connection.paused
            ]
            assert stuck.out_bytes < limits.out_bytes_max + 2 * answer_size

            answers = await slow.receive_frames(count)
        assert [frame.opaque for frame in answers] == list(range(count))
        await slow.works()
        assert served.server.statistics().paused == 0


async def test_pending_requests_are_bounded() -> None:
    async with serving(ServerLimits(outstanding_requests_max=10)) as served:
        client, other = await served.connect(), await served.connect()
        await client.send(*(encode_request(310, opaque, SEND_FIELDS) for opaque in range(100)))
        await wait_until(lambda: served.server.statistics().paused == 1, interval_s=0)
        await other.works()
        assert len(served.handler.waiting) == 10

        heard: list[int] = []
        completed = 0
        while len(heard) < 100:
            await wait_until(
                lambda: not all(deferred.completed for deferred in served.handler.waiting),
                interval_s=0,
            )
            for deferred in served.handler.waiting[completed:]:
                complete(deferred)
                completed += 1
            heard += [frame.opaque for frame in await client.receive_frames(completed - len(heard))]
        assert sorted(heard) == list(range(100))
        await client.works()


async def test_pending_one_way_requests_are_bounded_too() -> None:
    async with serving(ServerLimits(outstanding_requests_max=10)) as served:
        client = await served.connect()
        send = [encode_request(310, 1, SEND_FIELDS, one_way=True) for _ in range(30)]
        await client.send(*send, ask(2))
        for expected in (10, 20, 30):
            await wait_until(
                lambda expected=expected: len(served.handler.waiting) >= expected - 5, interval_s=0
            )
            for deferred in served.handler.waiting:
                if not deferred.completed:
                    complete(deferred)

        await wait_until(lambda: len(served.handler.waiting) == 30, interval_s=0)
        for deferred in served.handler.waiting:
            if not deferred.completed:
                complete(deferred)
        assert [frame.opaque for frame in await client.receive_frames()] == [2]


async def test_request_bodies_in_flight_are_bounded() -> None:
    async with serving(ServerLimits(outstanding_bytes_max=1 << 20)) as served:
        client = await served.connect()
        send = encode_request(310, 1, SEND_FIELDS, bytes(200_000))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.send, *[send] * 20)
            await wait_until(lambda: served.server.statistics().paused == 1, interval_s=0)

            assert len(served.handler.waiting) == 6
            while len(served.handler.waiting) < 20 or not served.handler.waiting[-1].completed:
                for deferred in served.handler.waiting:
                    if not deferred.completed:
                        complete(deferred)
                await trio.lowlevel.checkpoint()
        assert len(await client.receive_frames(20)) == 20


async def test_extremely_slow_reader_is_disconnected() -> None:
    """Long polls that complete together may exceed the pause limit, but not the hard limit."""
    async with serving(ServerLimits(out_bytes_fatal=1 << 20)) as served:
        client, other = await served.connect(), await served.connect()
        await client.send(*(encode_request(310, opaque, SEND_FIELDS) for opaque in range(100)))
        await wait_until(lambda: len(served.handler.waiting) == 100, interval_s=0)
        with structlog.testing.capture_logs() as logs:
            for deferred in served.handler.waiting:
                deferred.respond(Response(body=bytes(256 * 1024)))
            await wait_until(lambda: served.connections() == 1, interval_s=0)

        assert [line["reason"] for line in logs] == ["the client reads too slowly"]
        await other.works()


async def test_incomplete_frames_of_all_connections_are_bounded() -> None:
    budget = MemoryBudget(300_000)
    async with serving(budget=budget) as served:
        other = await served.connect()
        greedy = [await served.connect() for _ in range(4)]
        large_prefix = struct.pack(">II", 10_000_000, 100)
        with structlog.testing.capture_logs() as logs:
            for client in greedy:
                await client.send(large_prefix, bytes(100_000))
            await wait_until(lambda: served.connections() < 5, interval_s=0)

        assert {line["reason"] for line in logs} == {"the client used too much memory for too long"}
        assert budget.used_bytes <= 300_000
        await other.works()


async def test_clients_that_read_nothing_leave_memory_for_the_others() -> None:
    """Together they request nineteen times the budget, while each stays below its own limit.

    Each requests much more than the 4 MiB that the kernel may buffer, so that all are paused.
    """
    budget = MemoryBudget(16 << 20)
    async with serving(budget=budget) as served:
        other = await served.connect()
        deaf = [await served.connect() for _ in range(40)]
        for client in deaf:
            await client.send(*(encode_request(33, n, {"offset": str(100_000)}) for n in range(80)))
        await wait_until(
            lambda: served.server.statistics().paused == served.connections() - 1, interval_s=0
        )
        for _ in range(20):
            await other.works()
        await other.send(encode_request(33, 1, {"offset": "1000000"}))

        assert len((await other.receive_frames())[0].body) == 1_000_000
        assert budget.used_bytes <= budget.limit_bytes
        await other.works()


async def test_new_large_response_evicts_smaller_stalled_frames() -> None:
    budget = MemoryBudget(1_000_000)
    async with serving(budget=budget) as served:
        reader = await served.connect()
        for _ in range(3):
            stalled = await served.connect()
            await stalled.send(struct.pack(">II", 10_000_000, 100), bytes(300_000))
        await wait_until(lambda: budget.used_bytes >= 900_000, interval_s=0)
        for _ in range(50):
            await reader.works()
        await reader.send(encode_request(33, 1, {"offset": "310000"}))

        assert len((await reader.receive_frames())[0].body) == 310_000
        assert served.connections() < 4


async def test_requests_are_rejected_while_requests_in_progress_use_all_memory() -> None:
    budget = MemoryBudget(200_000)
    async with serving(budget=budget) as served:
        for _ in range(10):
            client = await served.connect()
            await client.send(encode_request(310, 1, SEND_FIELDS, bytes(20_000)))
        await wait_until(lambda: budget.exceeded, interval_s=0)
        other = await served.connect()
        await other.send(encode_request(310, 1, SEND_FIELDS, bytes(10_000)))
        (refused,) = await other.receive_frames()
        await other.works()

        assert refused.code == 2
        assert "client_memory_bytes is 200000; try again later" in str(refused.remark)
        for deferred in served.handler.waiting:
            complete(deferred)
        await wait_until(lambda: not budget.exceeded, interval_s=0)
        await other.send(encode_request(310, 2, SEND_FIELDS, bytes(10_000)))
        await wait_until(lambda: len(served.handler.waiting) == 11, interval_s=0)


async def test_memory_is_returned_to_the_budget() -> None:
    budget = MemoryBudget(16 << 20)
    async with serving(budget=budget) as served:
        reads, leaves = await served.connect(), await served.connect()
        for client in (reads, leaves):
            await client.send(*(encode_request(33, n, {"offset": "1000000"}) for n in range(12)))
        await wait_until(lambda: served.server.statistics().paused == 2, interval_s=0)
        assert budget.used_bytes > 1_000_000
        await reads.receive_frames(12)
        await leaves.stream.aclose()
        await wait_until(lambda: served.connections() == 1, interval_s=0)

        assert budget.used_bytes == 0


async def test_heavy_client_does_not_delay_the_others() -> None:
    """Each event loop iteration serves it for a limited time. The handlers advance the clock."""
    host = SlowHost()
    async with serving(host=host) as served:
        greedy, other = await served.connect(), await served.connect()
        await other.works()
        served.handler.on_request = lambda: host.pass_ms(1)
        await greedy.send(*(ask(opaque) for opaque in range(1000)))
        await wait_until(lambda: served.handler.requests > 1, interval_s=0)
        await other.works()
        answered = served.handler.requests

        assert answered < 100
        assert [frame.opaque for frame in await greedy.receive_frames(1000)] == list(range(1000))


async def test_connection_over_the_limit_is_rejected() -> None:
    async with serving(ServerLimits(connections_max=2)) as served:
        first, second = await served.connect(), await served.connect()
        await first.works()
        await second.works()
        third = await served.connect()
        await third.wait_closed()

        await first.stream.aclose()
        await wait_until(lambda: served.connections() == 1, interval_s=0)
        await (await served.connect()).works()


@contextmanager
def descriptors(limit: int) -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(limit, hard), hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def test_thousand_idle_connections_do_not_slow_down_an_active_connection() -> None:
    gc.collect()
    with descriptors(4096):
        async with serving() as served:
            idle = [await served.connect() for _ in range(1000)]
            client = await served.connect()
            await client.send(*(ask(opaque) for opaque in range(100)))
            assert len(await client.receive_frames(100)) == 100
            assert served.connections() == 1001
            for idle_connection in idle:
                await idle_connection.stream.aclose()
            await wait_until(lambda: served.connections() == 1, interval_s=0)


async def test_running_out_of_descriptors_pauses_accepting() -> None:
    async with serving(ServerLimits(idle_timeout_s=6)) as served:
        first = await served.connect()
        await first.works()
        waiting = socket.socket()
        waiting.setblocking(False)
        with structlog.testing.capture_logs() as logs:
            # Allow no descriptors beyond those that are already open.
            with descriptors(waiting.fileno() + 1):
                assert waiting.connect_ex(served.server.addresses[0]) in (0, 115)
                await wait_until(lambda: logs, interval_s=0)
                await first.works()
            assert [line["event"] for line in logs] == ["remoting.accepting_paused"]
            second = Client(trio.SocketStream(trio.socket.from_stdlib_socket(waiting)))
            await second.works()
            await second.stream.aclose()


# --- opening and closing connections


async def test_closing_a_connection_calls_its_callbacks() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(
            encode_request(215, 1, {"topic": "A"}), encode_request(310, 2, SEND_FIELDS)
        )
        await client.receive_frames()
        (connection,) = served.handler.connections
        assert connection.remote == client.stream.socket.getsockname()
        await client.stream.aclose()
        await wait_until(lambda: served.handler.lost, interval_s=0)

        assert served.handler.lost == ["A"]
        assert connection.closed
        complete(served.handler.waiting[0])  # The response is dropped without an error.
        connection.on_close(lambda: served.handler.lost.append("late"))
        assert served.handler.lost == ["A", "late"]


@pytest.mark.parametrize("asks, level", [(False, "debug"), (True, "info")])
async def test_log_level_of_a_closed_connection_depends_on_pending_responses(
    asks: bool, level: str
) -> None:
    async with serving() as served:
        client = await served.connect()
        await client.works()
        if asks:
            await client.send(encode_request(310, 1, SEND_FIELDS))
            await wait_until(lambda: served.handler.waiting, interval_s=0)
        with structlog.testing.capture_logs() as logs:
            await client.stream.aclose()
            await wait_until(lambda: not served.connections(), interval_s=0)

        assert [(line["reason"], line["log_level"]) for line in logs] == [("closed by peer", level)]


async def test_a_failing_close_callback_does_not_stop_the_others() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(encode_request(215, 1, {"topic": "A"}))
        await client.receive_frames()
        (connection,) = served.handler.connections
        connection.on_close(lambda: served.handler.lost.remove("nobody"))
        connection.on_close(lambda: served.handler.lost.append("B"))
        with structlog.testing.capture_logs() as logs:
            await client.stream.aclose()
            await wait_until(lambda: "B" in served.handler.lost, interval_s=0)

        assert [line["event"] for line in logs] == [
            "remoting.connection_closed",
            "remoting.close_callback_failed",
        ]


async def test_half_closed_connection_still_gets_its_responses() -> None:
    async with serving() as served:
        client = await served.connect()
        view = encode_request(33, 1, {"offset": str(6 << 20)})
        await client.send(view)
        await client.stream.send_eof()

        (answer,) = await client.receive_frames()
        assert len(answer.body) == 6 << 20
        await client.wait_closed()
        await wait_until(lambda: served.connections() == 0, interval_s=0)


async def test_reset_connection_is_removed() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.works()
        client.stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await client.stream.aclose()

        await wait_until(lambda: served.connections() == 0, interval_s=0)


async def test_an_idle_connection_is_closed() -> None:
    async with serving(ServerLimits(idle_timeout_s=0.1)) as served:
        with structlog.testing.capture_logs() as logs:
            await (await served.connect()).wait_closed()

        assert [line["reason"] for line in logs if "reason" in line] == ["idle"]


async def test_a_watched_connection_is_probed_instead_of_being_closed_when_idle() -> None:
    async with serving(ServerLimits(idle_timeout_s=0.5)) as served:
        watched = await served.connect()
        await watched.works()
        (connection,) = served.server._connections.values()
        connection.watch_peer()
        await (await served.connect()).wait_closed()

        await watched.works()
        assert connection.socket.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


async def test_a_watched_client_has_no_time_limit_for_reading() -> None:
    async with serving(ServerLimits(idle_timeout_s=0.5)) as served:
        client = await served.connect()
        await client.works()
        (connection,) = served.server._connections.values()
        connection.watch_peer()
        connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        client.stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        connection.request(NotifyConsumersChanged(consumer_group="g"), bytes(500_000))
        await wait_until(lambda: connection.blocked)

        timeout = (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        await wait_until(lambda: 0 == connection.socket.getsockopt(*timeout))


@pytest.mark.parametrize(
    ("retransmits", "probes", "timeout_ms"), [(2, 2, 0), (3, 0, 20_000), (0, 3, 20_000)]
)
def test_the_timeout_applies_once_a_machine_stops_responding(retransmits, probes, timeout_ms):
    sock = Mock(**{"getsockopt.return_value": bytes((1, 0, retransmits, probes))})

    update_peer_timeout(sock)

    sock.setsockopt.assert_called_once_with(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_ms)


async def test_main_and_vip_ports_behave_the_same() -> None:
    async with serving(listen=(("127.0.0.1", 0), ("127.0.0.1", 0))) as served:
        assert len(set(served.server.addresses)) == 2
        for which in (0, 1):
            await (await served.connect(which)).works()


async def test_error_names_the_port_that_is_in_use() -> None:
    async with serving() as served:
        address = served.server.addresses[0]
        with pytest.raises(AddressUnavailable, match=f"port {address[1]} is in use"):
            await Server(routes([]), [address]).run()
        await (await served.connect()).works()


async def test_a_reserved_port_can_be_listened_on() -> None:
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        async with serving(listen=(reserved.getsockname(),)) as served:
            await (await served.connect()).works()


async def test_error_names_the_invalid_host() -> None:
    with pytest.raises(AddressUnavailable, match=r"cannot listen on 192\.0\.2\.1:0"):
        await Server(routes([]), [("192.0.2.1", 0)]).run()


async def test_a_stopped_server_closes_its_connections() -> None:
    async with serving() as served:
        stream = await trio.open_tcp_stream(*served.server.addresses[0])
        await Client(stream).works()
    await Client(stream).wait_closed()
    await stream.aclose()


# --- requests from the server to a client


async def test_server_can_send_requests_to_a_client_and_match_the_responses() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(encode_request(215, 1, {"topic": "A"}))
        await client.receive_frames()
        (connection,) = served.handler.connections
        replies: list[Frame | None] = []
        connection.request(NotifyConsumersChanged(consumer_group="g"))
        connection.request(ViewMessage(offset=5), b"body", on_reply=replies.append)

        notice, question = await client.receive_frames(2)
        assert (notice.code, notice.fields, notice.opaque) == (40, {"consumerGroup": "g"}, 1)
        assert notice.is_one_way
        assert (question.code, question.body, question.opaque) == (33, b"body", 2)
        assert not question.is_one_way

        # Send an unsolicited response, then a response to the one-way notification, and then the
        # expected response.
        for opaque in (77, 1, 2):
            await client.send(encode_frame(Frame(code=0, flag=1, opaque=opaque)))
        await client.works()
        assert [reply and reply.opaque for reply in replies] == [2]


async def test_request_to_a_client_ends_when_its_connection_closes() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(encode_request(215, 1, {"topic": "A"}))
        await client.receive_frames()
        (connection,) = served.handler.connections
        replies: list[Frame | None] = []
        connection.request(ViewMessage(offset=5), on_reply=replies.append)
        await client.stream.aclose()
        await wait_until(lambda: replies, interval_s=0)

        assert replies == [None]
        connection.request(ViewMessage(offset=5), on_reply=replies.append)
        connection.request(NotifyConsumersChanged(consumer_group="g"))
        assert replies == [None, None]


async def test_pending_requests_to_a_client_are_bounded() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(encode_request(215, 1, {"topic": "A"}))
        await client.receive_frames()
        (connection,) = served.handler.connections
        replies: list[Frame | None] = []
        for _ in range(OUTSTANDING_REQUESTS_MAX + 1):
            connection.request(ViewMessage(offset=5), on_reply=replies.append)

        assert replies == [None]
        assert (
            len(await client.receive_frames(OUTSTANDING_REQUESTS_MAX)) == OUTSTANDING_REQUESTS_MAX
        )


async def test_response_to_a_forgotten_request_is_ignored() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(encode_request(215, 1, {"topic": "A"}))
        await client.receive_frames()
        (connection,) = served.handler.connections
        replies: list[Frame | None] = []
        for _ in range(OUTSTANDING_REQUESTS_MAX):
            number = connection.request(ViewMessage(offset=5), on_reply=replies.append)
        connection.forget(number)
        connection.request(ViewMessage(offset=6), on_reply=replies.append)
        asked = await client.receive_frames(OUTSTANDING_REQUESTS_MAX + 1)
        for question in asked[-2:]:
            await client.send(encode_frame(Frame(code=0, flag=1, opaque=question.opaque)))
        await client.works()

        assert [asked[-1].opaque] == [reply and reply.opaque for reply in replies]


async def test_no_requests_are_sent_to_a_client_that_does_not_read() -> None:
    async with serving(limits=ServerLimits(out_bytes_max=1000)) as served:
        client = await served.connect()
        await client.send(encode_request(215, 1, {"topic": "A"}))
        await client.receive_frames()
        (connection,) = served.handler.connections
        replies: list[Frame | None] = []
        for _ in range(2):  # Nothing is sent until this task yields.
            connection.request(ViewMessage(offset=5), bytes(1000), on_reply=replies.append)

        assert [None] == replies
        (question,) = await client.receive_frames()
        assert 1000 == len(question.body)


async def test_bug_in_a_response_callback_is_logged() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(encode_request(215, 1, {"topic": "A"}))
        await client.receive_frames()
        (connection,) = served.handler.connections
        lost = served.handler.lost
        connection.request(ViewMessage(offset=5), on_reply=lambda reply: lost.remove("nobody"))
        await client.receive_frames()
        with structlog.testing.capture_logs() as logs:
            await client.send(encode_frame(Frame(code=0, flag=1, opaque=1)))
            await client.works()

        assert [line["event"] for line in logs] == ["remoting.handler_failed"]


async def test_binary_client_receives_binary_requests() -> None:
    async with serving() as served:
        client = await served.connect()
        request = Frame(code=215, opaque=1, fields={"topic": "A"}, serialization=1)
        await client.send(encode_frame(request))
        (answer,) = await client.receive_frames()
        assert answer.serialization == 1
        served.handler.connections[0].request(NotifyConsumersChanged(consumer_group="g"))

        (notice,) = await client.receive_frames()
        assert (notice.serialization, notice.fields) == (1, {"consumerGroup": "g"})
