"""Tests of transactions: commit, rollback and responses to check-backs."""

import io
import logging
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

import anyio
import pytest

from dledger_py.client import (
    Client,
    CommitUncertain,
    Message,
    SendUncertain,
    TransactionState,
    connect,
    sync,
)
from dledger_py.client import transactions as transactions_module
from dledger_py.client.transport import connection, retry
from dledger_py.client.transport.loop_thread import run_blocking
from dledger_py.remoting.commands.heartbeats import decode_heartbeat
from dledger_py.remoting.wire.frame import Frame, Framer, encode_response
from dledger_py.remoting.wire.message import COMPRESSED, decode_record
from dledger_py.remoting.wire.properties import decode
from tests.client.fake_broker import BEAT, SEND, FakeBroker, running_cluster
from tests.client.fake_servers import Peer, on_both_loops, running
from tests.client.produce.fake_transactions import (
    COMMIT,
    END,
    QUERY,
    ROLLBACK,
    TransactionBroker,
)
from tests.polling import PATIENCE_S
from tests.transactional import TRANSACTIONAL

HALF = "half"


@asynccontextmanager
async def harness(**options: Any) -> AsyncIterator[tuple[TransactionBroker, Client]]:
    async with running_cluster() as cluster:
        broker = TransactionBroker(cluster)
        async with connect(cluster.names.address, **TRANSACTIONAL | options) as mq:
            yield broker, mq


def properties_of_half(broker: TransactionBroker) -> dict[str, str]:
    return decode(decode_record(next(iter(broker.halves.values()))).properties)


@on_both_loops
async def test_a_successful_block_commits() -> None:
    async with harness(producer_group="payers") as (broker, mq):
        async with mq.transaction("t", b"pay", tag="new", keys=["o-1"]) as transaction:
            assert broker.ended == []

        assert broker.ended == [(0, COMMIT, False)]
        found = properties_of_half(broker)
        assert (found["TRAN_MSG"], found["PGROUP"]) == ("true", "payers")
        assert (found["TAGS"], found["KEYS"]) == ("new", "o-1")
        assert found["UNIQ_KEY"] == transaction.message_id


@on_both_loops
async def test_the_check_decides_after_an_exception_or_a_cancellation() -> None:
    """The database may have committed before the block failed."""

    async def check(message: Message) -> TransactionState:
        return TransactionState[message.keys[0]]

    async with harness(check=check) as (broker, mq):
        with pytest.raises(ConnectionError):
            async with mq.transaction("t", b"pay", keys=["COMMIT"]):
                raise ConnectionError
        for key in ("COMMIT", "ROLLBACK"):
            with anyio.CancelScope() as scope:
                async with mq.transaction("t", b"pay", keys=[key]):
                    scope.cancel()
                    await anyio.sleep_forever()
            assert scope.cancelled_caught
        assert broker.ended == []

        for position in broker.halves:
            await broker.ask(position)
        await broker.cluster.broker.wait_for(lambda: len(broker.ended) == 3)

    assert [verdict for _, verdict, _ in sorted(broker.ended)] == [COMMIT, COMMIT, ROLLBACK]


@on_both_loops
async def test_an_explicit_rollback_is_sent_although_the_block_is_cancelled() -> None:
    async with harness() as (broker, mq):
        with anyio.CancelScope() as scope:
            async with mq.transaction("t", b"pay") as transaction:
                transaction.roll_back()
                scope.cancel()
                await anyio.sleep_forever()

        assert scope.cancelled_caught
        assert broker.ended == [(0, ROLLBACK, False)]


@on_both_loops
async def test_a_cancelled_commit_is_still_sent() -> None:
    async with harness() as (broker, mq):
        with anyio.CancelScope() as scope:
            async with mq.transaction("t", b"pay"):
                scope.cancel()
        assert scope.cancelled_caught

        await broker.cluster.broker.wait_for(lambda: bool(broker.ended))
        assert broker.ended == [(0, COMMIT, False)]


@on_both_loops
async def test_a_block_can_roll_back_without_an_error() -> None:
    async with harness() as (broker, mq):
        async with mq.transaction("t", b"pay") as transaction:
            transaction.roll_back()

        assert broker.ended == [(0, ROLLBACK, False)]


@on_both_loops
async def test_an_uncertain_half_message_skips_the_block_and_is_rolled_back() -> None:
    async with harness(timeout_s=1, producer_group="payers") as (broker, mq):

        def swallow(peer: Peer, frame: Frame) -> None:
            broker.prepare(peer, frame)

        broker.cluster.broker.handlers[SEND] = swallow
        # A stall of the test process must not make the client close the connection as silent.
        with (
            patch.object(connection, "SILENCE_TIMEOUT_S", PATIENCE_S),
            pytest.raises(SendUncertain),
        ):
            async with mq.transaction("t", b"pay"):
                pytest.fail("there is no half message")

        await broker.ask(0)
        await broker.cluster.broker.wait_for(lambda: bool(broker.ended))
        assert broker.ended == [(0, ROLLBACK, True)]


@on_both_loops
async def test_a_half_message_stored_with_weak_durability_is_rolled_back() -> None:
    async with harness() as (broker, mq):

        def weakly(peer: Peer, frame: Frame) -> bytes:
            (stored,) = Framer().feed(broker.prepare(peer, frame))
            return encode_response(frame, 10, stored.fields)

        broker.cluster.broker.handlers[SEND] = weakly
        with pytest.raises(SendUncertain, match="status 10"):
            async with mq.transaction("t", b"pay"):
                pytest.fail("the half message may vanish")

        assert broker.ended == [(0, ROLLBACK, False)]


@on_both_loops
async def test_an_unconfirmed_commit_is_uncertain_and_is_repeated_on_check_back() -> None:
    async with harness(timeout_s=1) as (broker, mq):
        broker.lost = 1
        with pytest.raises(CommitUncertain, match="do not undo the local transaction") as raised:
            async with mq.transaction("t", b"pay") as transaction:
                pass
        assert raised.value.unique_id == transaction.message_id
        assert not raised.value.retryable

        await broker.ask(0)
        await broker.cluster.broker.wait_for(lambda: len(broker.ended) == 2)
        assert broker.ended == [(0, COMMIT, False), (0, COMMIT, True)]


@on_both_loops
async def test_an_unconfirmed_commit_is_repeated_although_no_check_reaches_this_client() -> None:
    with patch.object(transactions_module, "REPEAT_INTERVAL_S", 0):
        async with harness() as (broker, mq):
            broker.lost = 1
            with pytest.raises(CommitUncertain):
                async with mq.transaction("t", b"pay"):
                    mq._transactions._timeout_s = 0.2  # The half message may need longer.

            await broker.cluster.broker.wait_for(lambda: len(broker.ended) == 2)
            assert broker.ended == [(0, COMMIT, False)] * 2


@on_both_loops
async def test_a_commit_of_a_missing_half_message_fails_before_the_deadline() -> None:
    async with harness(timeout_s=60) as (broker, mq):
        broker.code = 1
        with pytest.raises(CommitUncertain, match=r"1 \(SYSTEM_ERROR\): no such half"):
            async with mq.transaction("t", b"pay"):
                pass

        assert broker.verdicts == [COMMIT] * transactions_module.REJECTIONS_MAX


@on_both_loops
async def test_a_commit_whose_response_was_lost_succeeds_if_its_message_is_found() -> None:
    """After a leader change, the broker knows neither the half message nor its outcome."""
    queries = []

    def query(peer: Peer, frame: Frame) -> bytes:
        queries.append((frame.fields["topic"], frame.fields["key"]))
        return encode_response(frame, 0, body=broker.halves[0])

    before, retry.ATTEMPT_TIMEOUT_S = retry.ATTEMPT_TIMEOUT_S, 1.0
    try:
        async with harness() as (broker, mq):
            broker.lost, broker.code = 1, 1
            broker.cluster.broker.handlers[QUERY] = query
            async with mq.transaction("t", b"pay") as transaction:
                pass
    finally:
        retry.ATTEMPT_TIMEOUT_S = before

    assert queries == [("t", transaction.message_id)]


@on_both_loops
async def test_a_commit_fails_over_to_the_next_member() -> None:
    """The commit goes to the next member of the broker group that stores the half message."""
    async with harness() as (broker, mq):
        other = FakeBroker(broker.cluster.store)
        other.handlers[END] = broker.end
        async with running(other):
            broker.cluster.names.route("t", broker.cluster.broker, other)
            async with mq.transaction("t", b"pay"):
                broker.cluster.broker.handlers[END] = lambda peer, frame: encode_response(
                    frame, 14, remark="no leader"
                )

        assert broker.ended == [(0, COMMIT, False)]


@on_both_loops
async def test_a_check_back_reports_unknown_while_the_block_is_running() -> None:
    async def check(message: Message) -> TransactionState:
        pytest.fail("the client knows that it is under way")

    async with harness(producer_group="payers", check=check) as (broker, mq):
        async with mq.transaction("t", b"pay"):
            await broker.ask(0)
            await mq._membership.heartbeat()  # This returns after the check-back has arrived.
            await anyio.wait_all_tasks_blocked()
            assert broker.ended == []

        assert broker.ended == [(0, COMMIT, False)]


@on_both_loops
async def test_the_result_of_the_check_is_sent_to_the_broker() -> None:
    """A restarted process receives check-backs although it has not sent any message."""
    seen: list[tuple[bytes, str, str]] = []

    async def check(message: Message) -> TransactionState:
        seen.append((message.body, message.topic, message.keys[0]))
        return TransactionState[message.keys[0]]

    async with running_cluster() as cluster:
        broker = TransactionBroker(cluster)
        for number, state in enumerate(("COMMIT", "ROLLBACK", "UNKNOWN")):
            properties = f"PGROUP\x01payers\x02UNIQ_KEY\x01u{number}\x02KEYS\x01{state}\x02"
            offset = cluster.store.append("t", 0, b"pay", properties)
            broker.halves[offset * 1000] = cluster.store.queues["t", 0][-1]
        async with connect(cluster.names.address, producer_group="payers", check=check) as mq:
            await cluster.broker.wait_for(lambda: bool(cluster.broker.requests_of(BEAT)))
            for position in broker.halves:
                await broker.ask(position)
            await cluster.broker.wait_for(lambda: len(broker.ended) == 2)
            await mq._membership.heartbeat()  # This returns after the last check-back arrives.
            await anyio.wait_all_tasks_blocked()

    assert sorted(broker.ended) == [(0, COMMIT, True), (1000, ROLLBACK, True)]
    assert sorted(seen) == [(b"pay", "t", state) for state in ("COMMIT", "ROLLBACK", "UNKNOWN")]
    heartbeat = decode_heartbeat(cluster.broker.requests_of(BEAT)[0].body)
    assert [producer.group_name for producer in heartbeat.producer_data_set] == ["payers"]


@pytest.mark.parametrize("answer", ["boom", None, True])
def test_a_failed_check_leaves_the_transaction_pending(answer: object) -> None:
    called = []

    async def check(message: Message) -> Any:
        called.append(message)
        if answer == "boom":
            raise ValueError(answer)
        return answer

    async def main() -> None:
        text = io.StringIO()
        handler = logging.StreamHandler(text)
        logging.getLogger("dledger_py.client").addHandler(handler)
        try:
            async with running_cluster() as cluster:
                broker = TransactionBroker(cluster)
                cluster.store.append("t", 0, b"pay", "PGROUP\x01payers\x02UNIQ_KEY\x01u\x02")
                broker.halves[0] = cluster.store.queues["t", 0][-1]
                async with connect(
                    cluster.names.address, producer_group="payers", check=check
                ) as mq:
                    await cluster.broker.wait_for(lambda: bool(cluster.broker.requests_of(BEAT)))
                    await broker.ask(0)
                    await mq._membership.heartbeat()  # This returns after the check-back arrives.
                    await anyio.wait_all_tasks_blocked()
                assert broker.ended == []
        finally:
            logging.getLogger("dledger_py.client").removeHandler(handler)
        assert len(called) == 1
        assert "the check of transaction u" in text.getvalue()

    anyio.run(main)


@on_both_loops
async def test_check_backs_for_another_producer_group_are_ignored() -> None:
    async with harness(timeout_s=1, producer_group="payers") as (broker, mq):
        broker.cluster.store.append("t", 0, b"x", "PGROUP\x01others\x02UNIQ_KEY\x01u\x02")
        broker.halves[0] = broker.cluster.store.queues["t", 0][-1]
        await mq._membership.heartbeat([broker.cluster.broker.address])
        mq._transactions._ended["u"] = TransactionState.COMMIT
        await broker.ask(0)
        await mq._membership.heartbeat()
        await anyio.wait_all_tasks_blocked()

        assert broker.ended == []


def test_a_check_function_requires_its_own_producer_group() -> None:
    async def check(message: Message) -> TransactionState:
        return TransactionState.UNKNOWN

    async def main() -> None:
        async with connect("127.0.0.1:1", check=check):
            pytest.fail("any producer may be in the default group")

    with pytest.raises(ValueError, match="requires an explicit producer_group="):
        anyio.run(main)


@on_both_loops
async def test_the_oldest_verdicts_are_forgotten() -> None:
    async with harness() as (_, mq):
        transactions_module.ENDED_MAX, before = 2, transactions_module.ENDED_MAX
        try:
            for _ in range(4):
                async with mq.transaction("t", b"pay"):
                    pass
        finally:
            transactions_module.ENDED_MAX = before

        assert len(mq._transactions._ended) == 2
        assert not mq._transactions._open


@pytest.mark.parametrize(("room", "expected"), [(10, 6), (3, 5)])
def test_checks_beyond_the_concurrency_limit_wait_within_a_memory_limit(
    monkeypatch, room, expected
) -> None:
    """The broker counts every check, so a transaction whose checks are dropped expires."""
    size_bytes = transactions_module.WAITING_CHECK_BYTES + len(b"pay")
    monkeypatch.setattr(transactions_module, "CHECKS_MAX", 2)
    monkeypatch.setattr(transactions_module, "WAITING_BYTES_MAX", room * size_bytes)

    async def main() -> None:
        started, may_finish = [], anyio.Event()

        async def check(message: Message) -> TransactionState:
            started.append(message.message_id)
            await may_finish.wait()
            return TransactionState.COMMIT

        async with harness(producer_group="payers", check=check) as (broker, mq):
            server, store = broker.cluster.broker, broker.cluster.store
            await server.wait_for(lambda: bool(server.requests_of(BEAT)))
            for number in range(6):
                store.append("t", 0, b"pay", f"PGROUP\x01payers\x02UNIQ_KEY\x01u{number}\x02")
                broker.halves[number] = store.queues["t", 0][-1]
            for _ in range(2):  # A repeated check does not wait twice.
                for position in broker.halves:
                    await broker.ask(position)
                    await mq._membership.heartbeat()  # This returns after the check has arrived.
            assert started == ["u0", "u1"]

            may_finish.set()
            with anyio.fail_after(5):
                await server.wait_for(lambda: len(broker.ended) == expected)
            assert started == [f"u{number}" for number in range(expected)]

    anyio.run(main)


@on_both_loops
async def test_a_check_is_answered_although_its_body_cannot_be_decompressed() -> None:
    async def check(message: Message) -> TransactionState:
        return TransactionState.COMMIT

    async with harness(producer_group="payers", check=check) as (broker, _mq):
        server, store = broker.cluster.broker, broker.cluster.store
        await server.wait_for(lambda: bool(server.requests_of(BEAT)))
        store.sys_flag = COMPRESSED
        store.append("t", 0, b"not zlib", "PGROUP\x01payers\x02UNIQ_KEY\x01u0\x02")
        broker.halves[0] = store.queues["t", 0][-1]

        await broker.ask(0)

        with anyio.fail_after(5):
            await server.wait_for(lambda: broker.verdicts == [COMMIT])


@on_both_loops
async def test_a_client_without_a_check_function_refuses_transactions_and_ignores_checks() -> None:
    async with harness(check=None) as (broker, mq):
        with pytest.raises(ValueError, match=r"pass producer_group= and check= to connect\(\)"):
            async with mq.transaction("t", b"pay"):
                pytest.fail("a crash would lose the message")
        assert not broker.halves

        server = broker.cluster.broker
        mq._membership.heartbeat_everywhere()  # A request that awaits a reply does this.
        await server.wait_for(lambda: bool(server.requests_of(BEAT)))
        (producer,) = decode_heartbeat(server.requests_of(BEAT)[-1].body).producer_data_set
        assert producer.ignores_checks


@pytest.mark.parametrize("in_thread", [False, True])
def test_a_check_that_hangs_does_not_prevent_the_next_one(monkeypatch, caplog, in_thread) -> None:
    monkeypatch.setattr(transactions_module, "CHECK_TIMEOUT_S", 0.01)
    calls, released = [], threading.Event()

    async def check(message: Message) -> TransactionState:
        calls.append(message)
        if len(calls) == 1:
            await (run_blocking(released.wait) if in_thread else anyio.sleep_forever())
        return TransactionState.COMMIT

    async def main() -> None:
        async with harness(producer_group="payers", check=check) as (broker, mq):
            server, store = broker.cluster.broker, broker.cluster.store
            await server.wait_for(lambda: bool(server.requests_of(BEAT)))
            store.append("t", 0, b"pay", "PGROUP\x01payers\x02UNIQ_KEY\x01u\x02")
            broker.halves[0] = store.queues["t", 0][-1]
            try:
                with anyio.fail_after(10):
                    while not broker.ended:
                        await broker.ask(0)
                        await mq._membership.heartbeat()
            finally:
                released.set()

    anyio.run(main)
    assert "did not return within" in caplog.text


@on_both_loops
async def test_a_plain_check_function_runs_in_a_thread() -> None:
    threads = []

    def check(message: Message) -> TransactionState:
        threads.append(threading.current_thread())
        return TransactionState.COMMIT

    async with harness(check=check) as (broker, mq):
        with pytest.raises(ConnectionError):
            async with mq.transaction("t", b"pay"):
                raise ConnectionError
        await broker.ask(0)
        with anyio.fail_after(5):
            await broker.cluster.broker.wait_for(lambda: broker.verdicts == [COMMIT])

    assert threading.current_thread() not in threads


def test_the_blocking_client_refuses_an_async_check_function() -> None:
    with pytest.raises(TypeError, match="needs a plain check function"):
        sync.connect("127.0.0.1:1", **TRANSACTIONAL)


@on_both_loops
async def test_a_rollback_after_the_block_is_refused() -> None:
    async with harness() as (_, mq), mq.transaction("t", b"pay") as transaction:
        pass

    with pytest.raises(RuntimeError, match="block has exited"):
        transaction.roll_back()


@on_both_loops
async def test_a_burst_of_transactions_takes_turns() -> None:
    async def pay() -> None:
        async with mq.transaction("t", bytes(3_000_000)):
            pytest.fail("the broker does not respond")

    async with harness() as (broker, mq), anyio.create_task_group() as tasks:
        broker.cluster.broker.handlers[SEND] = lambda peer, frame: None
        for _ in range(20):
            tasks.start_soon(pay)
        await anyio.wait_all_tasks_blocked()
        assert 1 <= len(mq._transactions._open) <= 6
        tasks.cancel_scope.cancel()
