"""Tests of forwarding writes to the leader, including retries and timeouts."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from importlib import import_module
from types import SimpleNamespace

import anyio
import pytest
import trio
from attrs import define, field

from dledger_py import native
from dledger_py.access.forwarding import BORN_HOST, FORWARDED_BY
from dledger_py.actors import Child, Supervisor
from dledger_py.broker.errors import DiskLow, NoLeader, OutcomeUnknown, TooBusy
from dledger_py.broker.leadership import forwarder as module
from dledger_py.broker.leadership.leadership import Leadership
from dledger_py.broker.leadership.links import FIRST_ID, RUN_SENDS_MAX
from dledger_py.client.transport.connection import open_connection
from dledger_py.cluster.ports import PortReservations
from dledger_py.ledger.machine import RoleView
from dledger_py.limits import ReachedLimits
from dledger_py.remoting.router import RequestContext
from dledger_py.remoting.wire.frame import (
    FRAME_SIZE_MAX,
    Frame,
    Framer,
    encode_request,
    encode_response,
)
from dledger_py.runtime.freezes import FreezeWatch
from tests.broker.harness import Connection
from tests.client.fake_servers import FakeServer, running
from tests.polling import wait_until

FORWARD = 10
SEND_BACK = 36
PATIENCE_S = 30
SEND = {"producerGroup": "1", "topic": "T", "queueId": "0", "properties": ""}


@pytest.fixture(autouse=True, params=["separately", "in runs"])
def _how_sends_are_forwarded(request, monkeypatch) -> None:
    """Run each test on separate writes, and on the runs that the compiled code forwards."""
    compiled = import_module("dledger_py.native._hot_path") if request.param == "in runs" else None
    monkeypatch.setattr(native, "compiled", compiled)


@define(eq=False)
class Gate:
    """A member under test whose role is set by the test."""

    members: dict[str, str]
    wait_ms: int = 20_000
    view: RoleView = RoleView(role="follower", term=1, leader="n1", ready=False)
    alone: bool = False
    redispatched: list[Frame] = field(factory=list)
    flushes: int = 0
    client: Connection = field(factory=lambda: Connection(1))
    limits: ReachedLimits = field(factory=ReachedLimits)
    leadership: Leadership = field(init=False)
    _opaque: int = 0

    def __attrs_post_init__(self) -> None:
        broker = SimpleNamespace(
            client_address_of=self.members.get,
            view=lambda: self.view,
            ledger=self,  # The ledger is only used for `alone`.
            redispatch=lambda connection, frame: self.redispatched.append(frame),
            limits=self.limits,
            no_leader_error=NoLeader,
            owner_of=lambda context, topic: f"topic {topic}",
            flush=lambda: None,
            flush_now=lambda: None,
        )
        freezes = FreezeWatch(trio.current_time, lambda: self.leadership.discard_unsent())
        self.leadership = Leadership("n0", broker, self.wait_ms, freezes)

    def become(self, role: str, leader: str | None, *, ready: bool = False) -> None:
        self.view = RoleView(role=role, term=self.view.term + 1, leader=leader, ready=ready)
        self.leadership.role_changed()

    def relay(
        self, body: bytes = b"x", *, one_way: bool = False, repeatable: bool = False, **fields: str
    ) -> None:
        self.receive(self.encode(body, one_way=one_way, **fields), repeatable=repeatable)

    def encode(self, body: bytes, *, one_way: bool = False, **fields: str) -> bytes:
        self._opaque += 1
        common = {} if "b" in fields else SEND
        return encode_request(FORWARD, self._opaque, common | fields, body, one_way=one_way)

    def receive(self, data: bytes, *, repeatable: bool = False) -> int:
        """Forward the requests of one read, and return how many were forwarded in runs."""
        in_runs, used = self.leadership.relay_sends(
            self.client, memoryview(data), 10_000, None, lambda _frame: repeatable
        )
        for frame in Framer().feed(data[used:]):
            self.leadership.relay(RequestContext(self.client, frame), repeatable=repeatable)
        return in_runs

    def freeze(self) -> None:
        """Make the next check find that the member was frozen."""
        self.leadership.freezes.frozen_at_s = -1

    async def wait_idle(self) -> None:
        await wait_until(lambda: not self.leadership._pending.total)

    async def answer(self, **how) -> Frame:
        self.relay(**how)
        await self.wait_idle()
        return self.client.answers[-1]


@asynccontextmanager
async def gate(*leaders: FakeServer, addresses: tuple[str, ...] = (), **how) -> AsyncIterator[Gate]:
    """Yield a member whose peers n1, n2, … are the given servers."""
    found = [server.address for server in leaders] or list(addresses)
    members = {f"n{number}": address for number, address in enumerate(found, start=1)}
    member = Gate({"n0": "127.0.0.1:1"} | members, **how)
    supervisor = Supervisor("test", (Child("leadership", lambda: member.leadership),))
    async with trio.open_nursery() as nursery:
        await nursery.start(lambda task_status: supervisor.serve(task_status=task_status))
        with trio.fail_after(PATIENCE_S):
            if leaders and native.compiled:  # A run needs an open link.
                await member.leadership._link("n1")
            yield member
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def server() -> AsyncIterator[FakeServer]:
    fake = FakeServer()
    async with running(fake):
        yield fake


def responding_with(*codes: int) -> Callable[..., bytes]:
    """Return a handler that responds with each code in turn and then repeats the last."""
    left = list(codes)

    def answer(peer, frame: Frame) -> bytes | None:
        code = left.pop(0) if len(left) > 1 else left[0]
        return encode_response(frame, code, {"queueOffset": "7"}, b"body", f"said {code}")

    return answer


async def test_the_leaders_response_is_returned_unchanged() -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader) as member:
            answer = await member.answer(body=b"message")
        (request,) = leader.requests

    assert (0, b"body", "said 0") == (answer.code, answer.body, answer.remark)
    assert {"queueOffset": "7"} == answer.fields
    assert (b"message", "1", 0) == (request.body, request.fields["producerGroup"], request.flag)
    assert ("n0", "10.0.0.9:54321") == (request.fields[FORWARDED_BY], request.fields[BORN_HOST])


@pytest.mark.parametrize("steps", range(4))
async def test_writes_are_forwarded_again_after_the_actor_has_crashed(steps) -> None:
    """Writes arrive at every step of the restart, and some of them wait for the dial lock."""

    async def crash() -> None:
        raise ValueError("a bug")

    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader) as member:
            shared = member.leadership._nursery
            crashed = shared.current
            member.relay()
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            crashed.start_soon(crash)
            for number in range(2, 22):
                member.client = Connection(number)
                with suppress(TooBusy):
                    member.relay()
                await trio.lowlevel.checkpoint()
            await wait_until(lambda: shared.current not in (None, crashed))
            answer = await member.answer(body=b"after")

    assert 0 == answer.code
    assert b"after" in [request.body for request in leader.requests]
    assert 0 == member.leadership.in_flight


async def test_a_request_that_would_outgrow_a_frame_does_not_break_the_link() -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader) as member:
            member.relay()
            member.relay(bytes(FRAME_SIZE_MAX - len(member.encode(b"")) - 1))
            member.relay()
            await member.wait_idle()

    answers = sorted(member.client.answers, key=lambda answer: answer.opaque)
    assert [0, 13, 0] == [answer.code for answer in answers]
    assert "too large" in answers[1].remark


@pytest.mark.parametrize("code", [1, 2, 13, 16, 17, 29])
async def test_other_errors_from_the_leader_are_not_retried(code) -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(code, 0)
        async with gate(leader) as member:
            answer = await member.answer()

    assert code == answer.code
    assert 1 == len(leader.requests)


async def test_a_request_that_definitely_had_no_effect_is_retried() -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(14, 14, 0)
        async with gate(leader) as member:
            answer = await member.answer()

    assert 0 == answer.code
    assert 3 == len(leader.requests)


@pytest.mark.parametrize(
    ("repeatable", "later_codes", "code", "requests"),
    [(True, (0,), 0, 2), (True, (14, 0), 0, 3), (True, (16,), 1, 2), (False, (0,), 1, 1)],
)
async def test_only_a_repeatable_request_is_repeated_when_its_outcome_is_unknown(
    repeatable, later_codes, code, requests
) -> None:
    later = responding_with(*later_codes)

    def answer(peer, frame: Frame) -> bytes | None:
        if len(leader.requests) > 1:
            return later(peer, frame)
        return encode_response(frame, OutcomeUnknown.code, {}, b"", OutcomeUnknown().remark)

    async with server() as leader:
        leader.handlers[FORWARD] = answer
        async with gate(leader) as member:
            response = await member.answer(repeatable=repeatable)

    assert (code, requests) == (response.code, len(leader.requests))


async def test_an_error_that_another_leader_would_also_return_is_not_retried() -> None:
    def full(peer, frame: Frame) -> bytes:
        fields = dict(DiskLow.fields)
        return encode_response(frame, 14, fields, remark="the broker's disk is nearly full")

    async with server() as leader:
        leader.handlers[FORWARD] = full
        async with gate(leader, wait_ms=60_000) as member:
            answer = await member.answer()

    assert (14, "the broker's disk is nearly full") == (answer.code, answer.remark)
    assert 1 == len(leader.requests)


async def test_the_last_error_is_returned_on_timeout() -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(14)
        async with gate(leader, wait_ms=2_000) as member:
            answer = await member.answer()

    assert (14, "said 14") == (answer.code, answer.remark)


async def test_a_request_whose_outcome_is_unknown_is_never_sent_again() -> None:
    async with server() as leader, server() as next_leader:
        next_leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader, next_leader) as member:
            leader.handlers[FORWARD] = lambda peer, frame: None
            member.relay()
            await leader.wait_for(lambda: leader.requests)
            await leader.drop_all()
            member.become("follower", "n2")
            await member.wait_idle()
            answer = member.client.answers[-1]

    assert 1 == answer.code
    assert "may have been" in answer.remark
    assert [] == next_leader.requests


async def test_a_leader_that_does_not_respond_gives_an_unknown_outcome(monkeypatch) -> None:
    monkeypatch.setattr(module, "RESPONSE_TIMEOUT_S", 2.0)
    async with server() as leader:
        leader.handlers[FORWARD] = lambda peer, frame: None
        async with gate(leader) as member:
            answer = await member.answer()
            await leader.wait_for(lambda: leader.ends == [anyio.BrokenResourceError])

    assert (1, 1) == (answer.code, len(leader.requests))


async def test_a_deposed_leader_that_stops_responding_is_not_waited_for(monkeypatch) -> None:
    monkeypatch.setattr(module, "RESPONSE_TIMEOUT_S", 10 * PATIENCE_S)
    async with server() as leader, server() as next_leader:
        leader.handlers[FORWARD] = lambda peer, frame: None
        next_leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader, next_leader) as member:
            member.relay()
            await leader.wait_for(lambda: leader.requests)
            member.become("follower", "n2")
            await member.wait_idle()
            answer = member.client.answers[-1]
            # An undelivered request must not arrive later, because the client retries and then
            # sends further requests.
            await leader.wait_for(lambda: leader.ends == [anyio.BrokenResourceError])

    assert 1 == answer.code
    assert [] == next_leader.requests


async def test_a_late_response_from_a_deposed_leader_is_returned(monkeypatch) -> None:
    monkeypatch.setattr(module, "DEPOSED_GRACE_S", PATIENCE_S)
    async with server() as leader, server() as next_leader:
        leader.handlers[FORWARD] = lambda peer, frame: None
        async with gate(leader, next_leader) as member:
            member.relay()
            await leader.wait_for(lambda: leader.requests)
            member.become("follower", "n2")
            (request,) = leader.requests
            await leader.peers[0].send(encode_response(request, 0, remark="it was committed"))
            await member.wait_idle()
            answer = member.client.answers[-1]

    assert (0, "it was committed") == (answer.code, answer.remark)


async def test_briefly_losing_contact_with_the_leader_does_not_shorten_its_timeout(
    monkeypatch,
) -> None:
    monkeypatch.setattr(module, "RESPONSE_TIMEOUT_S", 2.0)
    async with server() as leader:
        leader.handlers[FORWARD] = lambda peer, frame: None
        async with gate(leader) as member:
            start = trio.current_time()
            member.relay()
            await leader.wait_for(lambda: leader.requests)
            member.become("follower", None)
            member.become("follower", "n1")
            await member.wait_idle()
            waited = trio.current_time() - start

    assert waited >= module.RESPONSE_TIMEOUT_S


async def test_connecting_to_a_deposed_leader_is_abandoned_for_the_next_leader(monkeypatch) -> None:

    @asynccontextmanager
    async def black_hole(host, port, **how):
        if port == 9:
            await trio.sleep_forever()
        async with open_connection(host, port, **how) as connection:
            yield connection

    monkeypatch.setattr("dledger_py.broker.dialer.open_connection", black_hole)
    async with server() as next_leader:
        next_leader.handlers[FORWARD] = responding_with(0)
        async with gate(addresses=("127.0.0.1:9", next_leader.address)) as member:
            member.relay()
            await trio.testing.wait_all_tasks_blocked()
            member.become("follower", "n2")
            await member.wait_idle()
            answer = member.client.answers[-1]

    assert 0 == answer.code


async def test_a_member_that_becomes_the_leader_handles_the_request_itself() -> None:
    async with gate() as member:
        member.become("candidate", None)
        member.relay(b"waited")
        member.become("leader", "n0")
        await trio.testing.wait_all_tasks_blocked()
        early = len(member.redispatched)
        member.become("leader", "n0", ready=True)
        await member.wait_idle()

    assert 0 == early
    assert [b"waited"] == [frame.body for frame in member.redispatched]
    assert [] == member.client.answers


async def test_without_a_leader_requests_wait_and_are_then_rejected() -> None:
    async with gate(wait_ms=60) as member:
        member.become("follower", None)
        start = trio.current_time()
        answer = await member.answer()
        waited = trio.current_time() - start

    assert 14 == answer.code
    assert waited >= 0.06


async def test_a_member_that_cannot_reach_any_peer_does_not_wait_for_a_leader() -> None:
    async with gate(wait_ms=60_000, alone=True) as member:
        member.become("follower", None)
        answer = await member.answer()

    assert 14 == answer.code


async def test_an_unreachable_leader_is_retried_until_the_timeout() -> None:
    ports = PortReservations()
    unreachable = f"127.0.0.1:{ports.reserve_any()}"
    async with server() as next_leader:
        next_leader.handlers[FORWARD] = responding_with(0)
        async with gate(addresses=(unreachable, next_leader.address)) as member:
            member.relay()
            await trio.testing.wait_all_tasks_blocked()
            member.become("follower", "n2")
            await member.wait_idle()
            answer = member.client.answers[-1]
    ports.close()

    assert 0 == answer.code


async def test_connecting_to_a_leader_that_drops_all_packets_times_out(
    monkeypatch, autojump_clock
) -> None:
    @asynccontextmanager
    async def black_hole(host, port, **how):
        await trio.sleep_forever()
        yield

    monkeypatch.setattr("dledger_py.broker.dialer.open_connection", black_hole)
    monkeypatch.setattr(module, "DIAL_TIMEOUT_S", 0.05)
    async with gate(addresses=("127.0.0.1:9",), wait_ms=100) as member:
        for _ in range(20):
            member.relay()
        start = trio.current_time()
        await member.wait_idle()
        waited = trio.current_time() - start

    assert [14] * 20 == [answer.code for answer in member.client.answers]
    assert waited < 1


async def test_requests_from_a_disconnected_client_are_not_forwarded() -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader) as member:
            member.become("follower", None)
            member.relay()
            await trio.testing.wait_all_tasks_blocked()
            member.client.close()
            member.become("follower", "n1")
            await member.wait_idle()

    assert [] == leader.requests


async def test_one_way_requests_are_forwarded_without_a_response() -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader) as member:
            member.relay(one_way=True)
            await member.wait_idle()

    assert 1 == len(leader.requests)
    assert ([], 1) == (member.client.answers, member.client.completed)


async def test_a_forwarded_request_is_not_forwarded_again() -> None:
    async with gate() as member:
        with pytest.raises(NoLeader):
            member.relay(**{FORWARDED_BY: "n2"})


@pytest.mark.parametrize("name, bound", [("PENDING_MAX", 3), ("PENDING_BYTES_MAX", 3_700)])
async def test_waiting_requests_are_bounded(monkeypatch, name, bound) -> None:
    monkeypatch.setattr(module, name, bound)
    async with gate(wait_ms=60) as member:
        member.become("follower", None)
        for _ in range(3):
            member.relay(bytes(1_000))
        with pytest.raises(TooBusy):
            member.relay(bytes(1_000))
        await member.wait_idle()
        member.relay(bytes(1_000))
        await member.wait_idle()

    assert 4 == len(member.client.answers)


@pytest.mark.parametrize("field_name", ["topic", "b"])
@pytest.mark.parametrize("name, bound", [("PENDING_MAX", 8), ("PENDING_BYTES_MAX", 9_600)])
async def test_one_topic_cannot_use_up_the_waiting_requests(
    monkeypatch, name, bound, field_name
) -> None:
    monkeypatch.setattr(module, name, bound)
    async with gate() as member:
        member.become("follower", None)
        for _ in range(8):
            member.relay(bytes(1_000), **{field_name: "A"})
        with pytest.raises(TooBusy):
            member.relay(bytes(1_000), **{field_name: "A"})
        member.relay(bytes(1_000), **{field_name: "B"})

        assert 9 == member.leadership._pending.total
        assert {"forwarded_requests": {"topic A": 1}} == member.limits.counts


async def test_one_topic_cannot_congest_the_connection_to_the_leader(monkeypatch) -> None:
    monkeypatch.setattr(module, "WINDOW_BYTES", 1_500)
    monkeypatch.setattr(module, "ORDERING_TIMEOUT_S", 0.05)
    received = []

    def ignore_a(peer, frame: Frame) -> bytes | None:
        received.append(frame.fields["topic"])
        return None if received[-1] == "A" else encode_response(frame, 0)

    async with server() as leader:
        leader.handlers[FORWARD] = ignore_a
        async with gate(leader, wait_ms=50) as member:
            assert 0 == (await member.answer(topic="B")).code
            for _ in range(3):
                member.relay(bytes(1_000), topic="A")
            await wait_until(lambda: len(member.client.answers) == 2)
            member.relay(topic="B")
            await wait_until(lambda: len(member.client.answers) == 3)

    assert ([*"BAAB"], [0, 14, 0]) == (received, [answer.code for answer in member.client.answers])
    assert {"forwarded_requests": {"topic A": 1}} == member.limits.counts


async def test_requests_beyond_the_window_follow_in_order(monkeypatch) -> None:
    monkeypatch.setattr(module, "WINDOW_BYTES", 1)
    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader, wait_ms=int(PATIENCE_S * 1000)) as member:
            for _ in range(5):
                member.relay()
            await member.wait_idle()

    assert [(opaque, 0) for opaque in range(1, 6)] == [
        (answer.opaque, answer.code) for answer in member.client.answers
    ]


async def test_a_slow_request_does_not_fail_the_others_of_a_responsive_leader(monkeypatch) -> None:
    monkeypatch.setattr(module, "RESPONSE_TIMEOUT_S", 1.0)
    async with server() as leader:
        leader.handlers[FORWARD] = lambda _peer, frame: (
            None if frame.fields["topic"] == "A" else stored_or(frame)
        )
        async with gate(leader) as member:
            member.relay(topic="A")
            await member.answer(topic="B")
            assert not member.leadership._links["n1"].connection.closed

    assert [0, 1] == [answer.code for answer in member.client.answers]


async def test_requests_share_one_connection_which_is_replaced_if_it_breaks() -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader) as member:
            for _ in range(10):
                member.relay()
            await member.wait_idle()
            dialled = len(leader.peers)
            await leader.drop_all()
            while not member.leadership._links["n1"].connection.closed:
                await trio.lowlevel.checkpoint()
            answer = await member.answer()

    assert (1, 0) == (dialled, answer.code)


def stored_or(request: Frame, code: int = 0) -> bytes:
    """Return a response that has the form of a send's response if `code` is 0."""
    return encode_response(request, code, {"queueOffset": request.body.decode()})


def bodies_at(leader: FakeServer) -> list[bytes]:
    return [request.body for request in leader.requests if request.code == FORWARD]


async def test_a_write_to_the_next_leader_waits_for_those_at_the_old_leader(monkeypatch) -> None:
    monkeypatch.setattr(module, "DEPOSED_GRACE_S", PATIENCE_S)
    async with server() as leader, server() as next_leader:
        leader.handlers[FORWARD] = lambda peer, frame: None
        next_leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader, next_leader) as member:
            member.become("follower", "n2")
            await member.answer(body=b"connect")
            member.become("follower", "n1")
            member.relay(b"1")
            member.relay(b"2")
            await leader.wait_for(lambda: len(leader.requests) == 2)
            member.become("follower", "n2")
            member.relay(b"3")
            await trio.testing.wait_all_tasks_blocked()
            await leader.peers[0].send(b"".join(encode_response(r, 14) for r in leader.requests))
            await member.wait_idle()

    assert [b"connect", b"1", b"2", b"3"] == bodies_at(next_leader)


@pytest.mark.parametrize("is_elected", [False, True])
async def test_a_rejected_write_is_not_repeated_after_a_later_one_was_executed(
    monkeypatch, is_elected
) -> None:
    monkeypatch.setattr(module, "RECONNECT_DELAY_S", PATIENCE_S if is_elected else 0)
    async with server() as leader:
        leader.handlers[FORWARD] = lambda peer, frame: None
        async with gate(leader) as member:
            member.receive(b"".join(map(member.encode, (b"1", b"2", b"3"))))
            await leader.wait_for(lambda: len(leader.requests) == 3)
            leader.handlers[FORWARD] = responding_with(0)
            await leader.peers[0].send(
                b"".join(map(stored_or, leader.requests, (14, 0, 14), strict=True))
            )
            if is_elected:
                await wait_until(lambda: member.client.answers and not member.leadership.in_flight)
                member.become("leader", "n0", ready=True)
                member.leadership.serve_waiting()
            await member.wait_idle()

    repeated = bodies_at(leader)[3:] + [frame.body for frame in member.redispatched]
    assert [b"3"] == repeated
    assert 14 == next(answer.code for answer in member.client.answers if answer.opaque == 1)


async def test_writes_keep_their_order_on_a_congested_connection(monkeypatch) -> None:
    monkeypatch.setattr("dledger_py.client.transport.connection.OUT_BYTES_MAX", 1)
    sent = [b"%d" % number for number in range(50)]
    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader) as member:
            await member.answer(body=b"connect")
            for body in sent:
                member.relay(body)
            await member.wait_idle()

    assert sent == bodies_at(leader)[1:]


@pytest.mark.parametrize("is_elected", [False, True])
async def test_a_write_that_was_queued_during_a_freeze_is_refused(is_elected) -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader) as member:
            member.become("follower", None)
            member.relay(b"old")
            await trio.testing.wait_all_tasks_blocked()
            member.freeze()
            member.become(*(("leader", "n0") if is_elected else ("follower", "n1")), ready=True)
            member.leadership.serve_waiting()
            await member.wait_idle()
            await member.answer(body=b"new")

    assert 14 == member.client.answers[0].code
    assert [b"new"] == bodies_at(leader) + [frame.body for frame in member.redispatched]


@pytest.mark.parametrize("is_elected", [False, True])
async def test_a_queued_send_back_outlasts_a_freeze_and_its_connection(is_elected) -> None:
    async with server() as leader:
        leader.handlers[SEND_BACK] = responding_with(0)
        async with gate(leader) as member:
            member.become("follower", None)
            member.receive(encode_request(SEND_BACK, 1, {}, b"old"))
            await trio.testing.wait_all_tasks_blocked()
            member.freeze()
            member.client.closed = True
            member.become(*(("leader", "n0") if is_elected else ("follower", "n1")), ready=True)
            await member.wait_idle()

    assert [b"old"] == [frame.body for frame in (*leader.requests, *member.redispatched)]


async def test_a_write_that_was_in_the_send_buffer_during_a_freeze_is_discarded() -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = responding_with(0)
        async with gate(leader) as member:
            await member.answer(body=b"connect")
            member.leadership._links["n1"].connection._out = FreezingBuffer(member)
            old = await member.answer(body=b"old", repeatable=True)
            await member.answer(body=b"new")

    assert 1 == old.code
    assert [b"connect", b"new"] == bodies_at(leader)


class FreezingBuffer(list):
    """A send buffer that freezes the member as soon as a request has been added."""

    def __init__(self, member: Gate) -> None:
        self.member = member

    def append(self, data: bytes) -> None:
        super().append(data)
        self.member.freeze()


async def test_a_write_that_may_still_be_in_transit_is_discarded_when_it_times_out(
    monkeypatch,
) -> None:
    monkeypatch.setattr(module, "RESPONSE_TIMEOUT_S", 1.0)
    async with server() as leader:
        leader.handlers[FORWARD] = lambda _peer, frame: (
            None if frame.body == b"last" else stored_or(frame)
        )
        async with gate(leader) as member:
            member.receive(member.encode(b"first") + member.encode(b"last"))
            await member.wait_idle()

            assert member.leadership._links["n1"].connection.closed


def _tasks() -> int:
    return trio.lowlevel.current_statistics().tasks_living


async def test_writes_that_can_be_sent_immediately_need_no_tasks() -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = lambda _peer, frame: stored_or(frame)
        async with gate(leader) as member:
            await member.answer(body=b"1")
            await trio.testing.wait_all_tasks_blocked()
            tasks = _tasks()
            data = b"".join(member.encode(b"%d" % n, topic="AB"[n // 20]) for n in range(2, 40))

            assert (38 if native.compiled else 0, tasks) == (member.receive(data), _tasks())
            await member.wait_idle()

    client = member.client
    assert [(n, str(n)) for n in range(1, 40)] == [
        (answer.opaque, answer.fields["queueOffset"]) for answer in client.answers
    ]
    assert len(data) < client.completed_bytes < len(data) + 300
    assert (0, False) == (member.leadership.in_flight, member.leadership.is_relaying)


async def test_a_backlog_reaches_the_next_leader_in_few_writes() -> None:
    sent = [b"%d" % number for number in range(100)]
    async with server() as leader:
        leader.handlers[FORWARD] = lambda _peer, frame: stored_or(frame)
        async with gate(leader) as member:
            member.become("follower", None)
            member.receive(b"".join(map(member.encode, sent[:50])))
            member.become("follower", "n1")
            assert 0 == member.receive(b"".join(map(member.encode, sent[50:])))
            await member.wait_idle()

            assert 2 == member.leadership._links["n1"].connection.write_count
    assert sent == bodies_at(leader)


async def test_responses_may_be_split_anywhere_and_arrive_in_any_order() -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = lambda _peer, _frame: None
        async with gate(leader) as member:
            for cut in range(0, 500, 13):
                member.receive(b"".join(map(member.encode, (b"1", b"2", b"3"))))
                await leader.wait_for(lambda: len(bodies_at(leader)) == 3)
                data = b"".join(map(stored_or, leader.requests[::-1], (0, 13, 0), strict=False))
                leader.requests.clear()
                link = member.leadership._links["n1"]
                link.feed(data[:cut])
                link.feed(data[cut:])

                answers = sorted(member.client.answers[-3:], key=lambda answer: answer.opaque)
                assert [(0, "1"), (13, "2"), (0, "3")] == [
                    (answer.code, answer.fields["queueOffset"]) for answer in answers
                ]
                assert (0, 0) == (link.in_flight, len(link.connection._pending))


async def test_only_the_unanswered_sends_of_a_read_are_repeated(monkeypatch) -> None:
    monkeypatch.setattr(module, "RESPONSE_TIMEOUT_S", PATIENCE_S)
    async with server() as leader, server() as next_leader:
        leader.handlers[FORWARD] = lambda _peer, f: stored_or(f) if f.body == b"1" else None
        next_leader.handlers[FORWARD] = lambda _peer, frame: stored_or(frame)
        async with gate(leader, next_leader) as member:
            member.receive(b"".join(map(member.encode, (b"1", b"2", b"3"))), repeatable=True)
            await wait_until(lambda: member.client.answers)
            member.become("follower", "n2")
            member.relay(b"4")
            await member.wait_idle()

    assert [b"2", b"3", b"4"] == bodies_at(next_leader)
    assert [(n, 0) for n in (1, 2, 3, 4)] == [(a.opaque, a.code) for a in member.client.answers]


@pytest.mark.parametrize("name, bound", [("PENDING_MAX", 3), ("PENDING_BYTES_MAX", 3_700)])
async def test_writes_in_flight_are_bounded(monkeypatch, name, bound) -> None:
    monkeypatch.setattr(module, name, bound)
    async with server() as leader, gate(leader) as member:
        with pytest.raises(TooBusy):
            member.receive(b"".join(member.encode(bytes(1_000)) for _ in range(4)))

        assert 3 == member.leadership._pending.total


async def test_the_ids_of_runs_start_again_before_they_reach_zero() -> None:
    async with server() as leader:
        leader.handlers[FORWARD] = lambda _peer, frame: stored_or(frame)
        async with gate(leader) as member:
            await member.answer()
            member.leadership._links["n1"].next_id = -RUN_SENDS_MAX - 1
            member.relay()
            await member.answer()

    expected = [-RUN_SENDS_MAX - 1, FIRST_ID] if native.compiled else [2, 3]
    assert expected == [request.opaque for request in leader.requests[1:]]
