"""Tests of resuming expired half messages at an operator's request."""

import pytest

from dledger_py.broker.retention.expired_transactions import count_expired
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.jobs import MarkDeadLetters
from dledger_py.broker.state.commands.resizes import RecordResize
from dledger_py.broker.state.feature_level import EXPIRED_MARKS
from dledger_py.broker.state.names import CHECKS_EXHAUSTED_TOPIC, HALF_TOPIC
from dledger_py.broker.state.resizes import ResizeRow
from dledger_py.broker.transaction.check_back import CheckTimes
from dledger_py.ledger.errors import NotLeader
from dledger_py.remoting.commands.resizes import Phase
from dledger_py.remoting.commands.transactions import ResumeCheck
from dledger_py.remoting.wire.message import Record, offset_message_id
from dledger_py.remoting.wire.properties import decode as properties_of
from tests.broker.harness import STORE_HOST, BrokerHarness
from tests.broker.transaction.transaction_harness import CheckBackHarness
from tests.broker.transaction.transaction_requests import prepared, stored, verdict


@pytest.fixture
def checker(tmp_path) -> CheckBackHarness:
    return CheckBackHarness(BrokerHarness(tmp_path), CheckTimes(checks_max=1))


async def expired(checker: CheckBackHarness) -> Record:
    """Let a half message expire, and return the copy that is kept for operators."""
    prepared(checker.harness)
    for _ in range(3):
        await checker.after(73 * 3600)
    return stored(checker.harness, CHECKS_EXHAUSTED_TOPIC, 0)[-1]


def resume(checker: CheckBackHarness, message_id: str):
    return checker.harness.ask(ResumeCheck(msg_id=message_id))


async def test_a_resumed_half_message_is_checked_and_can_be_committed(checker) -> None:
    harness = checker.harness
    kept = await expired(checker)
    answer = resume(checker, kept.offset_message_id)
    producer = checker.producer()
    pending = len(harness.machine.transactions)
    checks = await checker.after(6)
    check = producer.told[0]
    commit = verdict(
        prepared(harness, b"another"),
        tran_state_table_offset=check.tran_state_table_offset,
        commit_log_offset=check.commit_log_offset,
        from_transaction_check=True,
    )

    assert (0, 1, 1) == (answer.code, pending, checks)
    assert 0 == harness.ask(commit).code
    (record,) = stored(harness)
    assert (b"pay", "U1") == (record.body, properties_of(record.properties)["UNIQ_KEY"])
    assert 1 == len(stored(harness, CHECKS_EXHAUSTED_TOPIC, 0)), "the copy is kept"


@pytest.mark.parametrize("read_queues", [0, 1])
async def test_a_resumed_transaction_is_readable_after_a_resize(checker, read_queues) -> None:
    harness = checker.harness
    kept = await expired(checker)
    another = prepared(harness, b"another")
    topic = properties_of(kept.properties)["REAL_TOPIC"]
    row = ResizeRow(topic, 3, int(Phase.FINISHED), "a:4;b:4", "b:4")
    step = RecordResize(stamped_ms=1, row=row, read_queues=read_queues, listed_queues=0)
    harness.ledger.apply(encode_command(step))
    resume(checker, kept.offset_message_id)
    position, half = next(iter(harness.machine.transactions.newest_first()))
    commit = verdict(another, tran_state_table_offset=half.queue_offset, commit_log_offset=position)

    assert 0 == harness.ask(commit).code
    assert [b"pay"] == [record.body for record in stored(harness, topic, 0)]
    config = harness.machine.topics.get(topic)
    assert (1, 0) == (config.read_queues, config.write_queues)


async def test_only_expired_half_messages_can_be_resumed(checker) -> None:
    harness = checker.harness
    kept = await expired(checker)
    reply = prepared(harness, b"still half")
    (half, *_) = stored(harness, HALF_TOPIC, 0)
    ids = {
        half.offset_message_id: 29,
        reply.msg_id: 29,
        "rubbish": 29,
        offset_message_id(STORE_HOST, kept.physical_offset + 1): 1,
        offset_message_id(STORE_HOST, 2**62): 1,
    }
    pending = len(harness.machine.transactions)

    assert list(ids.values()) == [resume(checker, message_id).code for message_id in ids]
    assert pending == len(harness.machine.transactions)


async def test_a_transaction_is_resumed_only_once(checker) -> None:
    harness = checker.harness
    kept = await expired(checker)
    assert 1 == count_expired(harness.context)
    for _ in range(2):
        harness.put(ResumeCheck(msg_id=kept.offset_message_id))
    harness.end_iteration()
    resume(checker, kept.offset_message_id)

    assert [29, 0, 29] == [answer.code for answer in harness.client.answers[-3:]]
    assert (1, 0) == (len(harness.machine.transactions), count_expired(harness.context))


async def test_nothing_is_marked_until_all_members_know_the_rule(checker) -> None:
    harness = checker.harness
    kept = await expired(checker)
    harness.machine.feature_level.number = EXPIRED_MARKS - 1
    mark = MarkDeadLetters(
        stamped_ms=1, topic=CHECKS_EXHAUSTED_TOPIC, queue_id=0, ranges=((0, 1),), discard=True
    )
    harness.ledger.apply(encode_command(mark))

    assert 0 == resume(checker, kept.offset_message_id).code
    assert 1 == count_expired(harness.context)


async def test_a_follower_forwards_a_resume_request(checker) -> None:
    checker.harness.leadership.leads = False

    assert resume(checker, "x") is None
    assert [323] == [frame.code for frame in checker.harness.leadership.relayed]


async def test_resuming_is_rejected_like_any_send(checker) -> None:
    harness = checker.harness
    kept = await expired(checker)
    harness.free_bytes = 1
    harness.disk.check()
    full = resume(checker, kept.offset_message_id)
    harness.free_bytes = 1000
    harness.disk.check()
    harness.put(ResumeCheck(msg_id=kept.offset_message_id))
    harness.batch.propose()
    harness.ledger.refuse(NotLeader(None))

    assert 14 == full.code == harness.client.answers[-1].code
    assert 0 == len(harness.machine.transactions)


async def test_resumed_half_messages_in_flight_count_as_pending(checker) -> None:
    harness = checker.harness
    copies = [await expired(checker) for _ in range(2)]
    harness.halves.half_messages_max = 1
    for kept in copies:
        harness.put(ResumeCheck(msg_id=kept.offset_message_id))
    harness.end_iteration()

    assert [14, 0] == [answer.code for answer in harness.client.answers[-2:]]


async def test_a_half_message_to_resume_is_read_by_a_thread(checker) -> None:
    harness = checker.harness
    kept = await expired(checker)
    harness.ledger.cached = False
    assert resume(checker, kept.offset_message_id) is None
    harness.cold_reads.run()
    harness.end_iteration()

    assert 0 == harness.client.answers[-1].code
    assert 1 == len(harness.machine.transactions)
