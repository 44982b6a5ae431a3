"""Tests of transaction check-backs, which run on a clock that the tests control."""

from itertools import pairwise
from typing import Any

import pytest
import trio
import trio.testing

from dledger_py.actors import Child, Supervisor
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.transactions import CheckedTransactions
from dledger_py.broker.state.names import CHECKS_EXHAUSTED_TOPIC, HALF_TOPIC
from dledger_py.broker.state.transactions import PendingHalfMessage
from dledger_py.broker.transaction import check_back
from dledger_py.ledger.errors import NotLeader
from dledger_py.remoting.commands.heartbeats import (
    Heartbeat,
    HeartbeatData,
    ProducerData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.commands.transactions import COMMIT, ROLLBACK, CheckTransactionState
from dledger_py.remoting.wire.message import decode_record
from dledger_py.remoting.wire.properties import decode as properties_of
from tests.broker.harness import BROKER, BrokerHarness
from tests.broker.transaction.transaction_harness import HOUR_MS, TIMES, CheckBackHarness
from tests.broker.transaction.transaction_requests import (
    GROUP,
    half_send,
    position_of,
    prepared,
    stored,
    verdict,
)


@pytest.fixture
def checker(tmp_path) -> CheckBackHarness:
    return CheckBackHarness(BrokerHarness(tmp_path))


async def test_a_check_carries_the_fields_that_the_producer_needs_to_respond(checker) -> None:
    harness = checker.harness
    prepared(harness)
    reply = prepared(harness, b"pay", UNIQ_KEY="U2")
    connection = checker.producer()
    early = await checker.after(5.999)
    sent = await checker.after(0.001)
    check = connection.told[1]
    record = decode_record(connection.told_bodies[1])

    assert (0, 2) == (early, sent)
    assert check == CheckTransactionState(
        tran_state_table_offset=1,
        commit_log_offset=position_of(reply),
        msg_id="U2",
        transaction_id="U2",
        offset_msg_id=reply.msg_id,
        topic="orders",
        broker_name=BROKER,
    )
    assert ("orders", 1, b"pay", 1, position_of(reply)) == (
        record.topic,
        record.queue_id,
        record.body,
        record.queue_offset,
        record.physical_offset,
    )
    assert "1" == properties_of(record.properties)["TRANSACTION_CHECK_TIMES"]
    assert GROUP == properties_of(record.properties)["PGROUP"]
    assert 1 == checker.flushed


async def test_the_response_to_a_check_ends_the_transaction(checker) -> None:
    harness = checker.harness
    prepared(harness)
    connection = checker.producer()
    await checker.after(6)
    (check,) = connection.told
    answer = verdict(
        prepared(harness, b"another"),
        COMMIT,
        tran_state_table_offset=check.tran_state_table_offset,
        commit_log_offset=check.commit_log_offset,
        from_transaction_check=True,
    )

    assert 0 == harness.ask(answer).code
    (committed,) = stored(harness)
    assert (b"pay", "1") == (committed.body, committed.property("TRANSACTION_CHECK_TIMES"))
    assert 1 == await checker.after(6), "only the other half message is checked"
    assert 0 == await checker.after(29.999)


async def test_the_interval_between_checks_increases(checker) -> None:
    prepared(checker.harness)
    checker.producer()
    await checker.after(6)
    asked_at = [0] + [second for second in range(1, 2750) if await checker.after(1)]
    pauses = [after - before for before, after in pairwise(asked_at)]

    assert [30, 30, 30, 30, 30, 60, 120, 240, 300, 300, 300, 300, 300, 300] == pauses


async def test_after_the_last_check_the_message_is_kept_for_operators(checker) -> None:
    harness = checker.harness
    reply = prepared(harness)
    checker.producer()
    checks = [await checker.after(300) for _ in range(15)]
    await checker.after(299)
    waiting = len(harness.machine.transactions)
    await checker.after(1)
    (kept,) = stored(harness, CHECKS_EXHAUSTED_TOPIC, 0)
    late = harness.ask(verdict(reply))

    assert [1] * 15 == checks
    assert (1, 0) == (waiting, len(harness.machine.transactions))
    assert (b"pay", "orders") == (kept.body, properties_of(kept.properties)["REAL_TOPIC"])
    assert "15" == kept.property("TRANSACTION_CHECK_TIMES")
    assert [] == stored(harness)
    assert (1, True) == (late.code, "it is expired" in late.remark)
    assert 0 == await checker.after(300)
    assert 1 == harness.rates.transactions_expired.total


async def test_without_a_producer_checks_are_not_counted_but_the_age_limit_applies(checker) -> None:
    harness = checker.harness
    prepared(harness)
    checker.producer(group="others")
    for _ in range(71):
        assert 0 == await checker.after(3600)
    checks = harness.machine.transactions.state()[0][4]
    assert 1 == len(harness.machine.transactions)
    await checker.after(3600)

    assert 0 == checks
    assert [b"pay"] == [record.body for record in stored(harness, CHECKS_EXHAUSTED_TOPIC, 0)]


async def test_a_producer_that_connects_late_is_checked_soon(checker) -> None:
    prepared(checker.harness)
    await checker.after(6)
    checker.producer()

    assert 0 == await checker.after(29.999)
    assert 1 == await checker.after(0.001)


async def test_checks_rotate_between_connections_and_skip_closed_ones(checker) -> None:
    prepared(checker.harness)
    first, other, gone = (checker.producer(f"p{number}") for number in range(3))
    gone.close()
    for seconds in (6, 30, 30, 30):
        await checker.after(seconds)

    assert [2, 2, 0] == [len(connection.told) for connection in (first, other, gone)]


@pytest.mark.parametrize("halves", [1, 2, 4, 6])
async def test_the_checks_of_each_half_message_visit_every_client(checker, halves) -> None:
    positions = [position_of(prepared(checker.harness, UNIQ_KEY=f"U{n}")) for n in range(halves)]
    connections = [checker.producer(f"p{number}") for number in range(4)]
    for _ in connections:
        await checker.after(30)

    for connection in connections:
        assert positions == sorted(check.commit_log_offset for check in connection.told)


async def test_a_client_that_ignores_checks_uses_up_none(checker) -> None:
    prepared(checker.harness)
    sender = checker.producer("sender", ignores_checks=True)
    assert 0 == await checker.after(30)
    responder = checker.producer("responder")
    for _ in range(2):
        await checker.after(30)
    assert (0, 2) == (len(sender.told), len(responder.told))

    responder.close()
    data = HeartbeatData(client_id="sender", producer_data_set=(ProducerData(group_name=GROUP),))
    checker.harness.ask(Heartbeat(), encode_heartbeat(data), by=sender)
    assert 1 == await checker.after(30), "the sender has started a transaction"


async def test_ordinary_grpc_producers_do_not_use_up_the_checks_of_their_topic(checker) -> None:
    harness = checker.harness
    prepared(harness, PGROUP="orders")
    plain = harness.connect()
    data = HeartbeatData(client_id="plain", producer_data_set=(ProducerData(group_name="orders"),))
    for _ in range(20):
        harness.ask(Heartbeat(), encode_heartbeat(data), by=plain)
        await checker.after(300)
    assert (20, 1) == (len(plain.told), len(harness.machine.transactions))

    await checker.after(72 * 3600)
    assert 0 == len(harness.machine.transactions)


async def test_the_check_immunity_time_is_honoured(checker) -> None:
    prepared(checker.harness, CHECK_IMMUNITY_TIME_IN_SECONDS="60")
    checker.producer()

    assert 0 == await checker.after(6)
    assert 0 == await checker.after(53.999)
    assert 1 == await checker.after(0.001)
    assert 1 == await checker.after(30)


async def test_the_producer_group_of_a_half_message_is_read_once(checker) -> None:
    """A producer group that is offline can have many pending half messages."""
    harness = checker.harness
    prepared(harness)
    await checker.after(6)
    harness.ledger.data = bytearray(len(harness.ledger.data))

    assert 0 == await checker.after(30)


async def test_half_messages_outside_the_page_cache_are_read_by_a_thread(checker) -> None:
    prepared(checker.harness)
    connection = checker.producer()
    checker.harness.ledger.cached = False
    await checker.after(6)

    assert 1 == len(connection.told)


async def test_a_check_that_was_not_counted_is_not_sent(checker) -> None:
    prepared(checker.harness)
    connection = checker.producer()
    checker.refuse = NotLeader(None)
    await checker.after(6)
    sent_before = len(connection.told)
    checker.refuse = None

    assert (0, 0) == (sent_before, checker.harness.machine.transactions.state()[0][4])
    assert 1 == await checker.after(30)


async def test_a_half_message_that_ends_while_its_check_is_counted_is_not_checked(checker) -> None:
    harness = checker.harness
    reply = prepared(harness)
    connection = checker.producer()
    harness.now_ms += 6_000
    checker.meanwhile = lambda: harness.ask(verdict(reply, ROLLBACK))
    await checker.actor.check()

    assert [] == connection.told
    assert {} == checker.actor._metadata


@pytest.mark.parametrize(("limit", "further_checks"), [(2, 0), (3, 1)])
async def test_an_unknown_limit_postpones_the_expiry_without_adding_checks(
    checker, limit, further_checks
) -> None:
    harness, settings = checker.harness, checker.harness.context.settings
    harness.change_settings(transaction_check_max=2)
    settings.unknown_limits = frozenset({"transaction_check_max"})
    prepared(harness)
    checker.producer()

    assert [1, 1, 0, 0] == [await checker.after(30) for _scan in range(4)]
    assert 1 == len(harness.machine.transactions)
    harness.change_settings(transaction_check_max=limit)
    settings.unknown_limits = frozenset()
    assert [further_checks, 0] == [await checker.after(30) for _scan in range(2)]
    assert [b"pay"] == [record.body for record in stored(harness, CHECKS_EXHAUSTED_TOPIC, 0)]


async def test_a_scan_sends_nothing_if_another_leader_has_made_the_last_check(checker) -> None:
    harness = checker.harness
    harness.change_settings(transaction_check_max=1)
    check = CheckedTransactions(stamped_ms=harness.now_ms, halves=(position_of(prepared(harness)),))
    checker.producer()
    checker.meanwhile = lambda: harness.ledger.apply(encode_command(check))

    assert 0 == await checker.after(6)


async def test_a_verdict_in_flight_takes_precedence_over_expiry(checker) -> None:
    harness = checker.harness
    reply = prepared(harness)
    harness.now_ms += 72 * HOUR_MS
    harness.put(verdict(reply))
    await checker.actor.check()
    harness.end_iteration()
    await checker.after(30)

    assert [b"pay"] == [record.body for record in stored(harness)]
    assert CHECKS_EXHAUSTED_TOPIC not in harness.machine.topics


async def test_a_half_message_that_ended_during_its_read_does_not_expire(
    checker, monkeypatch
) -> None:
    harness = checker.harness
    reply = prepared(harness)

    async def read_slowly(_self: Any, read: Any, *_others: object) -> Any:
        harness.ledger.cached = True
        harness.ask(verdict(reply))
        await trio.lowlevel.checkpoint()
        return read()

    monkeypatch.setattr(type(harness.cold_reads), "wait_for", read_slowly)
    harness.ledger.cached = False
    await checker.after(72 * 3600)

    assert [b"pay"] == [record.body for record in stored(harness)]
    assert CHECKS_EXHAUSTED_TOPIC not in harness.machine.topics


async def test_a_failed_expiry_is_retried(checker) -> None:
    harness = checker.harness
    prepared(harness)
    harness.now_ms += 72 * HOUR_MS
    await checker.actor.check()
    harness.ledger.refuse(NotLeader(None))
    await checker.after(30)

    assert [b"pay"] == [record.body for record in stored(harness, CHECKS_EXHAUSTED_TOPIC, 0)]


async def test_one_round_of_checks_does_a_bounded_amount_of_work(checker, monkeypatch) -> None:
    monkeypatch.setattr(check_back, "HANDLED_PER_SCAN_MAX", 2)
    for _ in range(5):
        prepared(checker.harness)
    checker.producer()

    assert [2, 2, 1, 0] == [await checker.after(seconds) for seconds in (6, 1, 1, 1)]


async def test_one_round_of_checks_holds_a_bounded_number_of_bytes(checker, monkeypatch) -> None:
    monkeypatch.setattr(check_back, "READ_BYTES_MAX", 500)
    for _ in range(3):
        prepared(checker.harness, bytes(450))
    checker.producer()

    assert [1, 1, 1, 0] == [await checker.after(seconds) for seconds in (6, 1, 1, 1)]


async def test_a_new_leader_continues_the_check_count_of_the_previous_one(checker) -> None:
    prepared(checker.harness)
    checker.producer()
    for _ in range(10):
        await checker.after(300)
    successor = CheckBackHarness(checker.harness)

    assert [1] * 5 + [0] == [await successor.after(300) for _ in range(6)]
    assert 0 == len(checker.harness.machine.transactions)


async def test_the_leader_checks_half_messages_every_second(checker, autojump_clock) -> None:
    harness = checker.harness
    prepared(harness)
    connection = checker.producer()
    harness.leadership.leads = False
    supervisor = Supervisor("test", (Child("check back", lambda: checker.actor),))
    async with trio.open_nursery() as nursery:
        await nursery.start(supervisor.serve)
        harness.now_ms += 6_000
        await trio.sleep(2)
        while_following = len(connection.told)
        harness.leadership.leads = True
        harness.free_bytes = 50
        harness.disk.check()
        await trio.sleep(2)
        while_the_disk_is_full = len(connection.told)
        harness.free_bytes = 1000
        harness.disk.check()
        await trio.sleep(2)
        nursery.cancel_scope.cancel()

    assert (0, 0, 1) == (while_following, while_the_disk_is_full, len(connection.told))


async def test_a_reelected_leader_does_not_duplicate_checks(checker, autojump_clock) -> None:
    harness = checker.harness
    prepared(harness)
    connection = checker.producer()
    supervisor = Supervisor("test", (Child("check back", lambda: checker.actor),))
    async with trio.open_nursery() as nursery:
        await nursery.start(supervisor.serve)
        harness.now_ms += 6_000
        await trio.sleep(2)
        harness.leadership.leads = False
        await trio.sleep(2)
        before = len(connection.told)
        harness.leadership.leads = True
        harness.now_ms += 30_000
        await trio.sleep(2)
        nursery.cancel_scope.cancel()

    assert (1, 2) == (before, len(connection.told))


async def test_ended_half_messages_are_forgotten(checker) -> None:
    harness = checker.harness
    replies = [prepared(harness) for _ in range(3)]
    checker.producer()
    await checker.after(6)
    for reply in replies:
        harness.ask(verdict(reply, ROLLBACK))
    await checker.after(30)

    assert (0, {}) == (len(checker.actor._due), checker.actor._metadata)
    assert 3 == len(stored(harness, HALF_TOPIC, 0))


@pytest.mark.parametrize(
    "half, expected",
    [
        (PendingHalfMessage(0, 1, 1000), 7_000),
        (PendingHalfMessage(0, 1, 1000, checks=1, checked_ms=50_000), 80_000),
        (PendingHalfMessage(0, 1, 1000, checks=6, checked_ms=50_000), 110_000),
        (PendingHalfMessage(0, 1, 1000, checks=14, checked_ms=72 * HOUR_MS), 1000 + 72 * HOUR_MS),
    ],
)
def test_half_messages_are_checked_at_the_expected_times(half, expected) -> None:
    assert expected == TIMES.due_ms(half, 6_000)


async def test_a_half_message_with_a_future_timestamp_is_checked_on_time(checker) -> None:
    harness = checker.harness
    harness.now_ms += 96 * HOUR_MS
    prepared(harness)
    checker.producer()
    await checker.after(0)
    harness.now_ms -= 96 * HOUR_MS
    checker.actor.clock_stepped()

    assert (0, 1) == (await checker.after(5.999), await checker.after(0.001))


async def test_a_clock_step_on_a_single_node_does_not_expire_a_transaction(checker) -> None:
    harness, clock = checker.harness, checker.harness.context.clock
    prepared(harness)
    checker.producer()
    harness.context.environment.host.now_ns = lambda: (harness.now_ms + 96 * HOUR_MS) * 1_000_000
    for _ in range(2):
        harness.now_ms += HOUR_MS
        clock.synchronise([clock.read_wall()], voters=1)

    assert harness.now_ms + 96 * HOUR_MS == clock.now_ms()
    assert 1 == await checker.after(0)
    assert 1 == len(harness.machine.transactions)


async def test_topics_take_turns_when_more_checks_are_due_than_a_scan_sends(checker, monkeypatch):
    monkeypatch.setattr(check_back, "HANDLED_PER_SCAN_MAX", 2)
    for name in ["greedy"] * 6 + ["modest"]:
        prepared(
            checker.harness, name=name, UNIQ_KEY=f"U{checker.harness.ledger.committed_position}"
        )
    connection = checker.producer()
    await checker.after(6)
    assert ["greedy", "modest"] == [check.topic for check in connection.told]

    assert [2, 2, 1, 0] == [await checker.after(1) for _scan in range(4)]


async def test_a_new_leader_finds_out_which_topic_has_filled_the_table(checker):
    harness = checker.harness
    for number in range(16):
        prepared(harness, name="greedy", UNIQ_KEY=f"U{number}")
    harness.halves.half_messages_max = 16
    await checker.after(6)

    codes = [harness.ask(half_send(name), b"pay").code for name in ("greedy", "modest")]
    assert [14, 0] == codes


async def test_a_new_leaders_backlog_delays_neither_new_checks_nor_other_tasks(
    checker, monkeypatch
):
    for name, value in (
        ("EXAMINED_PER_SCAN_MAX", 5),
        ("SCHEDULED_PER_SCAN_MAX", 4),
        ("STEP_MESSAGES", 2),
    ):
        monkeypatch.setattr(check_back, name, value)
    for number in range(20):
        prepared(checker.harness, name="greedy", UNIQ_KEY=f"U{number}", PGROUP="absent")
    checker.harness.now_ms += 7_000
    prepared(checker.harness, name="modest")

    with trio.testing.assert_checkpoints():
        await checker.after(0)
    checker.producer()
    assert 1 == await checker.after(6)


async def test_the_half_messages_of_a_deleted_topic_need_no_producer_to_be_rolled_back(checker):
    prepared(checker.harness)
    checker.harness.ask(DeleteTopic(topic="orders"))
    await checker.after(6)

    assert 0 == len(checker.harness.machine.transactions)
