"""Tests of sending: message contents, retries and errors."""

import json
import math
from datetime import timedelta
from typing import Any

import anyio
import pytest

from dledger_py.client import (
    ClientClosed,
    Indefinite,
    NoQueue,
    Outgoing,
    Refused,
    SendRefused,
    SendUncertain,
    Unreachable,
    connect,
)
from dledger_py.client.transport import retry
from dledger_py.client.transport.member_choice import AVOID_DURATION_S
from dledger_py.remoting.wire.frame import Frame, encode_response
from dledger_py.remoting.wire.properties import decode
from tests.client.fake_broker import (
    ROUTE,
    SEND,
    FakeBroker,
    FakeNameServer,
    Store,
    connected,
    route_body,
    running_cluster,
)
from tests.client.fake_servers import Peer, on_both_loops, running
from tests.polling import PATIENCE_S, wait_next_poll


@pytest.fixture
def two_attempts(monkeypatch) -> None:
    """Pause until the deadline after the first retry, so that no attempt starts near it.

    If this process stalled during such an attempt, the send would fail with a timeout.
    """
    monkeypatch.setattr(retry, "SEND_BACK_OFF", retry.BackOff(PATIENCE_S, PATIENCE_S))


@on_both_loops
async def test_a_message_arrives_with_all_its_attributes() -> None:
    async with connected() as (cluster, mq):
        receipt = await mq.send(
            "t", b"body", tag="paid", keys=["o-1", "o-2"], group="o", properties={"amount": "12 €"}
        )
        sent = cluster.broker.requests_of(SEND)[0]

    assert (receipt.topic, receipt.broker, receipt.queue_id, receipt.queue_offset) == (
        "t",
        "broker-a",
        0,
        0,
    )
    assert len(receipt.offset_message_id) == 32
    assert sent.body == b"body"
    assert decode(sent.fields["i"]) == {
        "UNIQ_KEY": receipt.message_id,
        "WAIT": "true",
        "TAGS": "paid",
        "KEYS": "o-1 o-2",
        "__SHARDINGKEY": "o",
        "amount": "12 €",
    }


@on_both_loops
async def test_a_topic_name_may_contain_percent_signs() -> None:
    async with connected() as (cluster, mq):
        cluster.names.route("%RETRY%d", cluster.broker)

        await mq.send("%RETRY%d", b"body")

        assert cluster.broker.requests_of(SEND)[0].fields["b"] == "%RETRY%d"


@on_both_loops
async def test_a_timeout_is_a_number_of_seconds() -> None:
    expected = "timeout_s must be a number of seconds, not datetime.timedelta"
    span: Any = timedelta(seconds=1)
    async with connected() as (_, mq):
        for call in (mq.send, mq.request, mq.send_oneway):
            with pytest.raises(TypeError, match=expected):
                await call("t", b"body", timeout_s=span)
    with pytest.raises(TypeError, match=expected):
        async with connect("127.0.0.1:1", timeout_s=span):
            raise AssertionError("not reached")
    for seconds in (-1, math.nan):
        with pytest.raises(ValueError, match=r"timeout_s must .*(negative, got -1|not NaN)"):
            async with connect("127.0.0.1:1", timeout_s=seconds):
                raise AssertionError("not reached")


@on_both_loops
async def test_a_send_is_retried_with_the_same_id_and_a_new_route_after_a_disconnection() -> None:
    async with connected() as (cluster, mq):
        await mq.send("t", b"first")
        route_requests = len(cluster.names.requests_of(ROUTE))
        seen: list[str] = []

        def lose_it(peer: Peer, frame: Frame) -> bytes | None:
            seen.append(decode(frame.fields["i"])["UNIQ_KEY"])
            if len(seen) == 1:
                raise anyio.EndOfStream  # The server closes the connection.
            return cluster.broker.store_one(peer, frame)

        cluster.broker.handlers[SEND] = lose_it
        receipt = await mq.send("t", b"second")

        assert seen == [receipt.message_id] * 2
        assert len(cluster.names.requests_of(ROUTE)) == route_requests + 1


@on_both_loops
async def test_a_send_survives_an_election_and_finds_the_new_leader() -> None:
    names, store = FakeNameServer(), Store()
    old, new = FakeBroker(store), FakeBroker(store)
    async with running(names, old, new):
        names.route("t", old, new)
        async with connect(names.address) as mq:
            await mq.send("t", b"before")
            refusals = [0]

            def not_leader(peer: Peer, frame: Frame) -> bytes:
                refusals[0] += 1
                if refusals[0] == 4:  # The election is over.
                    names.route("t", new, old)
                    new.handlers[SEND] = new.store_one
                return encode_response(frame, 14, remark="no leader")

            old.handlers[SEND] = new.handlers[SEND] = not_leader
            receipt = await mq.send("t", b"during")

    assert receipt.queue_offset == 1
    assert store.unique_ids.count(receipt.message_id) == 1


@on_both_loops
async def test_another_member_is_used_while_the_route_still_lists_a_dead_leader() -> None:
    names, store = FakeNameServer(), Store()
    dead, alive = FakeBroker(), FakeBroker(store)
    async with running(dead):
        pass  # The server has an address but has stopped.
    async with running(names, alive):
        names.route("t", dead, alive)
        async with connect(names.address) as mq:
            receipt = await mq.send("t", b"body")

    assert store.unique_ids == [receipt.message_id]


@on_both_loops
async def test_another_member_is_tried_when_leadership_is_lost_during_a_send() -> None:
    names, store = FakeNameServer(), Store()
    deposed, other = FakeBroker(), FakeBroker(store)
    async with running(names, deposed, other):
        names.route("t", deposed, other)
        deposed.handlers[SEND] = lambda peer, frame: encode_response(frame, 1, remark="it changed")
        async with connect(names.address) as mq:
            receipt = await mq.send("t", b"body")

    assert len(deposed.requests_of(SEND)) == 1
    assert store.unique_ids == [receipt.message_id]


@on_both_loops
async def test_sends_search_for_the_leader_while_the_route_has_none() -> None:
    names, store = FakeNameServer(), Store()
    follower, leader = FakeBroker(store), FakeBroker(store)
    async with running(names, follower, leader):
        names.route("t", follower, leader, leader=1)
        async with connect(names.address) as mq:
            await mq.send("t", b"handed on by a follower")
            names.route("t", leader, follower)
            with anyio.fail_after(10):
                while not leader.requests_of(SEND):
                    await mq.send("t", b"body")
                    await wait_next_poll()

            route_requests = len(names.requests_of(ROUTE))
            for _ in range(5):
                await mq.send("t", b"the leader is known")

    assert route_requests == len(names.requests_of(ROUTE))


@on_both_loops
async def test_a_send_without_a_response_is_uncertain() -> None:
    async with connected() as (cluster, mq):
        cluster.broker.handlers[SEND] = lambda peer, frame: None

        with pytest.raises(SendUncertain, match="may have been stored") as caught:
            await mq.send("t", b"body", timeout_s=1)

    sent = cluster.broker.requests_of(SEND)[0]
    assert caught.value.unique_id == decode(sent.fields["i"])["UNIQ_KEY"]
    assert isinstance(caught.value, Indefinite)
    assert caught.value.retryable


@pytest.mark.usefixtures("two_attempts")
@on_both_loops
async def test_an_error_response_after_a_timeout_leaves_the_send_uncertain() -> None:
    async with connected() as (cluster, mq):
        answers = [None, 14]

        def answer(peer: Peer, frame: Frame) -> bytes | None:
            if len(answers) == 2:
                answers.pop(0)
                raise anyio.EndOfStream
            return encode_response(frame, 14, remark="no leader")

        cluster.broker.handlers[SEND] = answer
        with pytest.raises(SendUncertain, match=r"stored: the last attempt failed: .*: no leader"):
            await mq.send("t", b"body", timeout_s=1)


@pytest.mark.usefixtures("two_attempts")
@on_both_loops
async def test_a_broker_handler_failure_makes_the_send_uncertain() -> None:
    async with connected() as (cluster, mq):
        cluster.broker.handlers[SEND] = lambda peer, frame: encode_response(frame, 1, remark="oops")

        with pytest.raises(SendUncertain, match=r"1 \(SYSTEM_ERROR\): oops"):
            await mq.send("t", b"body", timeout_s=1)


@on_both_loops
async def test_a_permanent_error_is_not_retried() -> None:
    async with connected() as (cluster, mq):
        cluster.broker.handlers[SEND] = lambda peer, frame: encode_response(
            frame, 13, remark="message too large"
        )
        with pytest.raises(
            SendRefused, match=r"was not stored: .* 13 \(MESSAGE_ILLEGAL\): message too large"
        ) as caught:
            await mq.send("t", b"body")

        assert len(cluster.broker.requests_of(SEND)) == 1
    assert not caught.value.retryable
    assert isinstance(caught.value, Refused)


@pytest.mark.usefixtures("two_attempts")
@on_both_loops
async def test_rejections_until_the_deadline_raise_a_definite_retryable_error() -> None:
    async with connected() as (cluster, mq):
        cluster.broker.handlers[SEND] = lambda peer, frame: encode_response(frame, 14, remark="no")
        with pytest.raises(SendRefused) as caught:
            await mq.send("t", b"body", timeout_s=1)

        assert len(cluster.broker.requests_of(SEND)) > 1
    assert caught.value.retryable


async def test_no_retry_starts_so_late_that_it_could_time_out(monkeypatch) -> None:
    monkeypatch.setattr(retry, "reserve_s", lambda timeout_s: timeout_s - 0.5)
    async with connected() as (cluster, mq):
        cluster.broker.handlers[SEND] = lambda peer, frame: encode_response(frame, 14)
        with anyio.fail_after(PATIENCE_S), pytest.raises(SendRefused, match="code 14") as caught:
            await mq.send("t", b"body", timeout_s=3600)

    assert caught.value.retryable


@on_both_loops
async def test_a_timeout_does_not_hide_the_reason_for_an_earlier_rejection() -> None:
    def reject_once(peer: Peer, frame: Frame) -> bytes:
        cluster.broker.handlers[SEND] = lambda peer, frame: None
        return encode_response(frame, 14, remark="no leader")

    async with connected() as (cluster, mq):
        await mq.send("t", b"connect")
        cluster.broker.handlers[SEND] = reject_once
        with pytest.raises(SendUncertain, match=r"; before that, .*: no leader"):
            await mq.send("t", b"body", timeout_s=2)


@on_both_loops
async def test_a_send_to_a_queue_that_was_removed_refreshes_the_route() -> None:
    async with connected() as (cluster, mq):
        cluster.names.route("t", cluster.broker, queues=4)
        await mq.send("t", b"body")
        cluster.names.route("t", cluster.broker, queues=1)
        store = cluster.broker.handlers[SEND]
        cluster.broker.handlers[SEND] = lambda peer, frame: (
            store(peer, frame)
            if frame.fields["e"] == "0"
            else encode_response(frame, 29, remark="invalid queue id 1 for topic 't'")
        )

        assert [0] * 4 == [(await mq.send("t", b"body")).queue_id for _ in range(4)]


@on_both_loops
async def test_an_unknown_topic_is_sent_to_a_broker_that_auto_creates_topics() -> None:
    async with connected() as (cluster, mq):
        cluster.names.route("TBW102", cluster.broker, queues=8, perm=7)
        receipts = [await mq.send("new", b"body") for _ in range(4)]
        sent = cluster.broker.requests_of(SEND)[0]

    assert {receipt.queue_id for receipt in receipts} == {0, 1, 2, 3}
    assert (sent.fields["c"], sent.fields["d"]) == ("TBW102", "4")


@on_both_loops
async def test_a_topic_that_is_registered_during_the_lookup_keeps_its_own_queues() -> None:
    async with connected() as (cluster, mq):
        respond = cluster.names.handlers[ROUTE]

        def register_after_responding(peer: Peer, frame: Frame) -> bytes | None:
            response = respond(peer, frame)
            cluster.names.route("TBW102", cluster.broker, queues=8, perm=7)
            cluster.names.route("old", cluster.broker, queues=1)
            return response

        cluster.names.handlers[ROUTE] = register_after_responding

        assert 0 == (await mq.send("old", b"body", group="key0")).queue_id


@on_both_loops
async def test_an_unknown_topic_is_named_in_the_error() -> None:
    async with connected() as (_, mq):
        with pytest.raises(SendRefused, match=r"no route for topic 'nope'.*TBW102"):
            await mq.send("nope", b"body", timeout_s=1)


@on_both_loops
async def test_a_timeout_of_the_last_request_does_not_hide_the_previous_error() -> None:
    async with connected() as (cluster, mq):
        answer = cluster.names.handlers[ROUTE]
        queried_topics: list[str] = []

        def once_for_each(peer: Peer, frame: Frame) -> bytes | None:
            topic = frame.fields["topic"]
            if topic in queried_topics:
                return None
            queried_topics.append(topic)
            return answer(peer, frame)

        cluster.names.handlers[ROUTE] = once_for_each
        with pytest.raises(SendRefused, match=r"no route for topic 'nope'.*TBW102"):
            await mq.send("nope", b"body", timeout_s=1)

    assert queried_topics == ["nope", "TBW102"]


@on_both_loops
async def test_a_cancelled_send_leaves_the_connection_usable() -> None:
    async with connected() as (cluster, mq):
        await mq.send("t", b"warm")
        cluster.broker.handlers[SEND] = lambda peer, frame: None
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(mq.send, "t", b"cancelled")
            await cluster.broker.wait_for(lambda: len(cluster.broker.requests_of(SEND)) == 2)
            tasks.cancel_scope.cancel()
        cluster.broker.handlers[SEND] = cluster.broker.store_one

        await mq.send("t", b"after")

        assert len(cluster.broker.peers) == 1


@on_both_loops
async def test_the_client_reconnects_after_receiving_garbage() -> None:
    async with connected() as (cluster, mq):
        broker = cluster.broker
        broker.handlers[SEND] = lambda peer, frame: b"\xff" * 20

        with pytest.raises(SendUncertain):  # The deadline may also expire during the reconnection.
            await mq.send("t", b"body", timeout_s=1)
        broker.handlers[SEND] = broker.store_one
        assert (await mq.send("t", b"body")).queue_offset == 0


def two_groups(members: dict[str, str], other: FakeBroker) -> bytes:
    """Return a route with one queue on *members* (broker-a) and one on *other* (broker-b)."""
    a = json.loads(route_body(members, 1))
    b = json.loads(route_body({"0": other.address}, 1).replace(b"broker-a", b"broker-b"))
    return json.dumps({key: a[key] + b[key] for key in a}).encode()


async def brokers_of_sends(mq, queue: int | None = None) -> set[str]:
    return {(await mq.send("t", b"x", queue=queue)).broker for _ in range(4)}


@pytest.mark.parametrize("queue", [None, 0], ids=["any queue", "chosen queue"])
@pytest.mark.parametrize("member_id", ["0", "1"], ids=["leader", "leaderless"])
async def test_sends_avoid_a_silent_broker_group_for_a_while(member_id, queue) -> None:
    names, first, second = FakeNameServer(), FakeBroker(), FakeBroker()
    async with running(names, first, second):
        names.routes["t"] = two_groups({member_id: first.address}, second)
        async with connect(names.address) as mq:
            assert "broker-a" in await brokers_of_sends(mq, queue)
            before = len(first.requests_of(SEND))
            first.handlers[SEND] = lambda peer, frame: None
            assert await brokers_of_sends(mq, queue) == {"broker-b"}
            assert len(first.requests_of(SEND)) == before + 1

            first.handlers[SEND] = first.store_one
            avoid_until = mq._producer._avoid_until
            avoid_until |= {key: at - AVOID_DURATION_S for key, at in avoid_until.items()}
            assert "broker-a" in await brokers_of_sends(mq, queue)
            assert not mq._producer._avoid_until


async def test_sends_return_to_a_silent_broker_group_when_it_has_a_new_leader() -> None:
    names, old, new, other = FakeNameServer(), FakeBroker(), FakeBroker(), FakeBroker()
    async with running(names, old, new, other):
        names.routes["t"] = two_groups({"0": old.address, "1": new.address}, other)
        async with connect(names.address) as mq:
            await brokers_of_sends(mq)
            old.handlers[SEND] = lambda peer, frame: None
            names.routes["t"] = two_groups({"0": new.address, "1": old.address}, other)
            assert await brokers_of_sends(mq) == {"broker-a", "broker-b"}


async def test_sends_do_not_avoid_a_broker_group_after_a_quick_failure() -> None:
    names, old, new, other = FakeNameServer(), FakeBroker(), FakeBroker(), FakeBroker()
    async with running(names, old, new, other):
        names.routes["t"] = two_groups({"0": old.address, "1": new.address}, other)
        async with connect(names.address) as mq:
            await brokers_of_sends(mq)
            old.handlers[SEND] = lambda peer, frame: b"\xff" * 16  # This breaks the connection.
            assert await brokers_of_sends(mq) == {"broker-a", "broker-b"}


async def test_sends_avoid_a_broker_group_that_waits_for_a_leader_in_vain() -> None:
    names, first, second = FakeNameServer(), FakeBroker(), FakeBroker()
    async with running(names, first, second):
        names.routes["t"] = two_groups({"1": first.address}, second)
        async with connect(names.address) as mq:
            await brokers_of_sends(mq)
            before, now = len(first.requests_of(SEND)), mq._producer._now

            def reject_late(peer: Peer, frame: Frame) -> bytes:
                mq._producer._now = lambda: now() + 1.5
                return encode_response(frame, 14)

            first.handlers[SEND] = reject_late
            assert await brokers_of_sends(mq) == {"broker-b"}
            assert len(first.requests_of(SEND)) == before + 1


async def test_a_retry_may_go_to_a_broker_group_that_was_silent() -> None:
    names, first, second = FakeNameServer(), FakeBroker(), FakeBroker()
    async with running(names, first, second):
        names.routes["t"] = two_groups({"0": first.address}, second)
        async with connect(names.address) as mq:
            await brokers_of_sends(mq)
            first.handlers[SEND] = lambda peer, frame: None
            await brokers_of_sends(mq)
            first.handlers[SEND] = first.store_one
            second.handlers[SEND] = lambda peer, frame: encode_response(frame, 14)
            assert (await mq.send("t", b"x", timeout_s=3)).broker == "broker-a"


@on_both_loops
async def test_messages_with_the_same_key_share_a_queue_and_others_use_round_robin() -> None:
    async with connected(queues=4) as (_, mq):
        keyed = {(await mq.send("t", b"x", group="order-7")).queue_id for _ in range(5)}
        round_robin = {(await mq.send("t", b"x")).queue_id for _ in range(4)}
        named = (await mq.send("t", b"x", queue=2)).queue_id

        with pytest.raises(NoQueue, match=r"topic 't' has no queue 9 \(expected 0 to 3"):
            await mq.send("t", b"x", queue=9)
    assert len(keyed) == 1
    assert round_robin == {0, 1, 2, 3}
    assert named == 2


@on_both_loops
async def test_a_batch_is_stored_together_and_each_message_has_an_id() -> None:
    async with connected() as (cluster, mq):
        receipts = await mq.send_batch("t", [b"a", Outgoing(body=b"b", tag="x", keys=("k",))])

    assert [receipt.queue_offset for receipt in receipts] == [0, 1]
    assert cluster.store.unique_ids == [receipt.message_id for receipt in receipts]
    assert len({receipt.offset_message_id for receipt in receipts}) == 2


@on_both_loops
async def test_a_one_way_message_is_written_before_the_client_closes() -> None:
    async with running_cluster() as cluster:
        async with connect(cluster.names.address) as mq:
            unique_ids = [await mq.send_oneway("t", b"body") for _ in range(2)]
        await cluster.broker.wait_for(lambda: len(cluster.store.unique_ids) == 2)

    assert cluster.store.unique_ids == unique_ids
    assert [False, True] == [frame.is_one_way for frame in cluster.broker.requests_of(SEND)]


@on_both_loops
async def test_concurrent_sends_each_get_their_own_receipt() -> None:
    async with connected() as (_, mq):
        receipts = {}

        async def send_one(number: int) -> None:
            receipts[number] = await mq.send("t", b"%d" % number)

        async with anyio.create_task_group() as tasks:
            for number in range(200):
                tasks.start_soon(send_one, number)

    assert sorted(receipt.queue_offset for receipt in receipts.values()) == list(range(200))


@pytest.mark.parametrize(
    "arguments, complaint",
    [
        ({"topic": "a.b"}, "topic name 'a.b'"),
        ({"topic": ""}, "topic name ''"),
        ({"tag": "a || b"}, "tag 'a || b'"),
        ({"keys": ["a b"]}, "key 'a b'"),
        ({"properties": {"KEYS": "x"}}, "is reserved for the client"),
        ({"properties": {"x": ""}}, "has an empty name or value"),
        ({"properties": {"x": "a\x02b"}}, "0x01 or 0x02"),
        ({"properties": {"x": "y" * 40_000}}, "limit of 32767 bytes"),
        ({"body": b"x" * (4 * 1024 * 1024 + 1)}, "limit of 4194304 bytes"),
    ],
)
def test_an_invalid_message_raises_value_error(
    arguments: dict[str, object], complaint: str
) -> None:
    async def main() -> None:
        async with connected() as (_, mq):
            with pytest.raises(ValueError, match=complaint):
                await mq.send(**{"topic": "t", "body": b"x", **arguments})  # type: ignore[arg-type]

    anyio.run(main)


@pytest.mark.parametrize(
    "arguments, complaint",
    [
        ({"topic": b"t"}, "topic must be a str, not bytes .b't'"),
        ({"tag": 1}, "tag must be a str, not int .1"),
        ({"keys": [17]}, "key must be a str, not int .17"),
        ({"group": 7}, "group must be a str, not int .7"),
        ({"properties": {"a": 1}}, "property 'a' must be a str, not int .1"),
        ({"properties": ["a"]}, "properties must be a mapping such as a dict, not list"),
        ({"body": {"a": 1}}, "body must be bytes or a str, not dict; use json="),
        ({"delay": "5"}, "delay must be a number of seconds, a timedelta or a datetime, not .5"),
    ],
)
def test_an_argument_of_the_wrong_type_is_named_in_the_error(
    arguments: dict[str, object], complaint: str
) -> None:
    async def main() -> None:
        async with connected() as (_, mq):
            with pytest.raises(TypeError, match=complaint):
                await mq.send(**{"topic": "t", "body": b"x", **arguments})  # type: ignore[arg-type]

    anyio.run(main)


@on_both_loops
async def test_recall_requires_a_receipt_or_a_handle() -> None:
    async with connected() as (_, mq):
        receipt = await mq.send("t", b"x")
        with pytest.raises(TypeError, match="expects the Receipt"):
            await mq.recall(receipt.recall_handle)  # type: ignore[arg-type]


@on_both_loops
async def test_an_unreachable_name_server_is_named_in_the_error() -> None:
    async with running_cluster() as cluster:
        address = cluster.names.address
    with pytest.raises(Unreachable, match=address):
        async with connect(address, timeout_s=0.1):
            pytest.fail("connected")


@on_both_loops
async def test_a_second_name_server_takes_over() -> None:
    first, second, broker = FakeNameServer(), FakeNameServer(), FakeBroker()
    async with running(first, second, broker):
        for names in (first, second):
            names.route("t", broker)
        first.handlers[ROUTE] = lambda peer, frame: b"\xff" * 20
        async with connect(f"{first.address};{second.address}") as mq:
            await mq.send("t", b"body")

    assert [frame.fields["topic"] for frame in second.requests_of(ROUTE)].count("t") == 1


@on_both_loops
async def test_a_closed_client_raises_client_closed() -> None:
    async with running_cluster() as cluster:
        async with connect(cluster.names.address) as mq:
            await mq.send("t", b"body")
        with pytest.raises(ClientClosed):
            await mq.send("t", b"body")


@on_both_loops
async def test_a_user_exception_propagates_unchanged() -> None:
    async with running_cluster() as cluster:
        with pytest.raises(ZeroDivisionError):
            async with connect(cluster.names.address):
                raise ZeroDivisionError
