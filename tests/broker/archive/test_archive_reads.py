"""Tests that every kind of read continues from the log into the archive."""

from typing import Any

import pytest
from attrs import evolve

from dledger_py.broker.errors import ArchiveUnavailable, MessagesTrimmed
from dledger_py.broker.pop.operation import LATE_MS
from dledger_py.broker.pop.selected import UNAVAILABLE_MS
from dledger_py.broker.state.commands.archive import ExpireMessages
from dledger_py.broker.state.names import HALF_TOPIC, SCHEDULE_TOPIC
from dledger_py.broker.store.archived_keys import ArchivedKeySearch
from dledger_py.broker.store.consume_queues import Boundary
from dledger_py.broker.store.message_lookup import record_at
from dledger_py.broker.store.stored_records import KeyQuery
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.offsets import QueryConsumerOffset
from dledger_py.remoting.commands.pop import FROM_FIRST, PeekMessage
from dledger_py.remoting.commands.progress import QueryConsumeQueue, QueueEntries
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.queries import ANY_TOPIC
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import decode_record, decode_records
from tests.broker.archive.archive_harness import ArchiveHarness
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, PopResult, waiting
from tests.broker.transaction.transaction_harness import CheckBackHarness
from tests.broker.transaction.transaction_requests import prepared, stored, verdict

START_MS = 1_700_000_000_000
KEPT = [0, 2, 4, 9, 10, 11, 16, 17, 18, 19]
"""The offsets that `with_gaps` keeps. The log starts at 16."""

FILTERS = {
    "no filter": ("TAG", "*", KEPT),
    "tag": ("TAG", "t1 || t2", [offset for offset in KEPT if offset % 3]),
    "SQL92": ("SQL92", "n > 3 AND n <> 10", [4, 9, 11, 16, 17, 18, 19]),
}
MODES = {
    "plain": {},
    "ordered": {"order": True},
    "per key": {"order": True, "by_message_group": True},
}


@pytest.fixture
def harness(tmp_path) -> ArchiveHarness:
    """A broker with 20 messages in queue 0, stored one second apart."""
    harness = ArchiveHarness(tmp_path)
    harness.populate()
    for number in range(20):
        properties = {"TAGS": f"t{number % 3}", "KEYS": f"k{number % 2}", "n": str(number)}
        harness.send_with("orders", b"%d" % number, properties | {"UNIQ_KEY": f"U{number}"})
        harness.now_ms += 1000
    return harness


def with_gaps(harness: ArchiveHarness) -> None:
    harness.archive([0, 2, 4], [9, 10, 11], log_offset=16)


def pull_request(offset: int, count: int = 32, kind: str = "TAG", text: str = "*") -> PullMessage:
    return PullMessage(
        consumer_group=GROUP,
        topic="orders",
        queue_id=0,
        queue_offset=offset,
        max_msg_nums=count,
        sys_flag=CARRIES_SUBSCRIPTION,
        subscription=text,
        expression_type=kind,
    )


def offsets_in(result: Frame | PopResult) -> list[int]:
    records = result.records if isinstance(result, PopResult) else decode_records(result.body)
    assert all(b"%d" % record.queue_offset == record.body for record in records)
    return [record.queue_offset for record in records]


def pop(harness: ArchiveHarness, **how: Any) -> PopResult:
    return harness.pop(init_mode=FROM_FIRST, **how)


def test_a_pull_returns_the_same_bytes_from_the_archive_as_from_the_log(harness) -> None:
    from_log = harness.answer(pull_request(1, 12))
    harness.archive(range(5), range(5, 18), log_offset=16)

    from_archive = harness.answer(pull_request(1, 12))

    assert (from_log.body, from_log.fields) == (from_archive.body, from_archive.fields)
    assert [14, 15] == offsets_in(harness.answer(pull_request(14)))


@pytest.mark.parametrize("count", [1, 2, 32])
@pytest.mark.parametrize(("kind", "text", "expected"), FILTERS.values(), ids=FILTERS)
def test_pulls_skip_gaps_and_continue_in_the_log(harness, kind, text, expected, count) -> None:
    with_gaps(harness)
    received, offset = [], 0

    while offset < 20:
        response = harness.answer(pull_request(offset, count, kind, text))
        assert response.code in (ResponseCode.SUCCESS, ResponseCode.PULL_RETRY_IMMEDIATELY)
        received += offsets_in(response)
        assert int(response.fields["nextBeginOffset"]) > offset
        offset = int(response.fields["nextBeginOffset"])

    assert expected == received


def test_a_pull_fills_its_batch_across_gaps_and_chunks(harness) -> None:
    with_gaps(harness)

    assert [2, 4, 9, 10] == offsets_in(harness.answer(pull_request(1, 4)))
    assert [16, 17] == offsets_in(harness.answer(pull_request(12, 2)))


def test_a_gap_at_the_start_of_a_compacted_queue_does_not_move_the_consumer(tmp_path) -> None:
    harness = ArchiveHarness(tmp_path)
    harness.create_topic("orders", "+cleanup.policy=COMPACTION")
    for number in range(4):
        harness.send_with("orders", b"%d" % number, {"KEYS": "k"})
    harness.archive([3], log_offset=4)

    assert [3] == offsets_in(harness.answer(pull_request(0)))


async def test_expired_messages_are_not_found_in_a_chunk_that_still_has_them(harness) -> None:
    record = decode_record(harness.answer(pull_request(2)).body)
    with_gaps(harness)
    version = harness.machine.archive.rules_version
    harness.apply(ExpireMessages(stamped_ms=0, rules_version=version, queues=(("orders", 0, 3),)))

    response = harness.answer(pull_request(2))

    assert ResponseCode.PULL_OFFSET_MOVED == response.code
    assert "3" == response.fields["nextBeginOffset"] == response.fields["minOffset"]
    context = harness.context
    position = record.physical_offset
    assert not await record_at(context.log_reader, context.queues, context.cold_reads, position)


@pytest.mark.parametrize("fault", ["has_indexes", "is_reachable"])
def test_a_pull_from_an_unavailable_archive_is_refused(harness, fault) -> None:
    with_gaps(harness)
    setattr(harness.chunks, fault, False)

    assert ArchiveUnavailable.code == harness.answer(pull_request(0)).code
    assert [16] == offsets_in(harness.answer(pull_request(16, 1)))
    assert not harness.cold_reads.jobs


def test_a_pull_that_races_with_a_trim_continues_in_the_archive(harness) -> None:
    harness.ledger.cached = False
    assert harness.ask(pull_request(0, 3)) is None
    harness.archive(range(8), log_offset=8)

    harness.cold_reads.fail(MessagesTrimmed())
    harness.end_iteration()

    assert [0, 1, 2] == offsets_in(harness.client.answers[-1])


def test_a_pull_that_races_with_compaction_reads_the_new_chunk(harness) -> None:
    [old] = harness.archive(range(8), log_offset=8)
    harness.runs_bucket_reads = False
    assert harness.ask(pull_request(1, 3)) is None
    harness.record([0, 3, 7], replaces=(old,))
    del harness.chunks.contents[old]

    harness.runs_bucket_reads = True
    harness.end_iteration()

    assert [3, 7] == offsets_in(harness.client.answers[-1])


@pytest.mark.parametrize("mode", MODES.values(), ids=MODES)
@pytest.mark.parametrize(("kind", "text", "expected"), FILTERS.values(), ids=FILTERS)
def test_pops_skip_gaps_and_continue_in_the_log(harness, kind, text, expected, mode) -> None:
    with_gaps(harness)
    received = []

    while (result := pop(harness, max_msg_nums=4, exp_type=kind, exp=text, **mode)).records:
        received += offsets_in(result)
        assert not any(harness.ack(handle) for handle in result.handles)

    assert expected == received
    assert 20 == harness.machine.offsets.get(GROUP, "orders", 0)


@pytest.mark.parametrize("mode", MODES.values(), ids=MODES)
@pytest.mark.parametrize("fault", ["has_indexes", "is_reachable"])
def test_an_unavailable_archive_costs_a_pop_no_attempt(harness, fault, mode) -> None:
    with_gaps(harness)
    setattr(harness.chunks, fault, False)
    harness.send(b"other", queue_id=1)

    assert [b"other"] == pop(harness, **mode).bodies
    assert harness.machine.pops.get((GROUP, "orders", 0)) is None
    response = waiting(harness, init_mode=FROM_FIRST, max_msg_nums=2, **mode)
    setattr(harness.chunks, fault, True)
    harness.advance(UNAVAILABLE_MS)

    result = PopResult(response())
    assert ([0, 2], [0, 0]) == (offsets_in(result), result.counts)


def test_a_pop_claims_nothing_if_the_bucket_responds_after_the_client_has_given_up(harness) -> None:
    with_gaps(harness)
    harness.runs_bucket_reads = False
    response = waiting(harness, init_mode=FROM_FIRST, poll_time=0)
    harness.advance(LATE_MS + 1)

    harness.chunks.cold_reads.run()
    harness.end_iteration()

    assert ResponseCode.POLLING_TIMEOUT == response().code
    assert harness.machine.pops.get((GROUP, "orders", 0)) is None


def test_a_pop_that_races_with_a_trim_continues_in_the_archive(harness) -> None:
    harness.ledger.cached = False
    response = waiting(harness, max_msg_nums=4)
    harness.archive(range(2), log_offset=2)

    harness.cold_reads.fail(MessagesTrimmed())
    harness.end_iteration()

    assert [0, 1, 2, 3] == offsets_in(PopResult(response()))


def test_redelivery_waits_for_the_archive_and_omits_deleted_messages(harness) -> None:
    assert 5 == len(pop(harness, max_msg_nums=5).records)
    harness.archive([0, 2, 4], log_offset=20)
    harness.chunks.is_reachable = False

    harness.advance(INVISIBLE_MS)
    assert 0 == harness.redelivery.retried
    harness.chunks.is_reachable = True
    harness.advance(UNAVAILABLE_MS)

    result = pop(harness)
    assert ([b"0", b"2", b"4"], [1, 1, 1]) == (result.bodies, result.times)


@pytest.mark.parametrize("mode", ["ordered", "per key"])
def test_a_deleted_message_in_flight_does_not_block_an_ordered_queue(harness, mode) -> None:
    assert 5 == len(pop(harness, max_msg_nums=5, **MODES[mode]).records)
    harness.archive([0, 3, 4], log_offset=20)
    harness.advance(INVISIBLE_MS)
    received = []

    for _ in range(4):
        result = pop(harness, **MODES[mode])
        received += offsets_in(result)
        assert not any(harness.ack(handle) for handle in result.handles)

    assert [0, 3, 4] == received
    assert harness.machine.pops.get((GROUP, "orders", 0)) is None


def test_a_peek_shows_what_the_next_pop_gets(harness) -> None:
    with_gaps(harness)
    pop(harness, max_msg_nums=4)
    peek = PeekMessage(consumer_group=GROUP, topic="orders", queue_id=0, max_msg_nums=2)

    assert [10, 11] == offsets_in(harness.answer(peek)) == offsets_in(pop(harness, max_msg_nums=2))
    assert [16, 17] == offsets_in(harness.answer(peek))


def test_a_new_group_that_starts_at_the_end_does_not_receive_the_history(harness) -> None:
    with_gaps(harness)
    query = QueryConsumerOffset(consumer_group="new", topic="orders", queue_id=0)

    assert ResponseCode.QUERY_NOT_FOUND == harness.answer(query).code
    assert [19] == offsets_in(harness.pop(consumer_group="new", init_mode=1 - FROM_FIRST))


def test_an_archived_message_can_be_sent_back(harness) -> None:
    record = decode_record(harness.answer(pull_request(9)).body)
    with_gaps(harness)
    request = SendBack(group=GROUP, offset=record.physical_offset, delay_level=-1)

    assert 0 != harness.answer(evolve(request, offset=request.offset + 1)).code
    assert 0 == harness.answer(request).code
    assert [b"9"] == [record.body for record in stored(harness, f"%DLQ%{GROUP}", 0)]


@pytest.mark.parametrize("fault", ["has_indexes", "is_reachable"])
def test_an_archived_delayed_message_waits_for_the_archive(harness, fault) -> None:
    harness.send_with("orders", b"20", {"DELAY": "1"})
    harness.archive([0], log_offset=1, topic=SCHEDULE_TOPIC)
    setattr(harness.chunks, fault, False)
    harness.deliveries.role_changed()

    for is_available in (False, False, True):
        assert 0 == harness.deliveries.delivered
        setattr(harness.chunks, fault, is_available)
        harness.now_ms += 1000
        harness.deliveries.start_due()
        harness.end_iteration()
    harness.context.flush()
    harness.end_iteration()

    assert [20] == offsets_in(harness.answer(pull_request(20)))


async def test_an_archived_half_message_is_checked_and_committed(harness) -> None:
    checks = CheckBackHarness(harness)
    producer = checks.producer()
    reply = prepared(harness)
    harness.archive([0], log_offset=1, topic=HALF_TOPIC)
    harness.halves.recent_entries = type(harness.halves.recent_entries)()
    harness.chunks.is_reachable = False

    assert 0 == await checks.after(60)
    assert ArchiveUnavailable.code == harness.answer(verdict(reply)).code
    harness.chunks.is_reachable = True
    assert 1 == await checks.after(1)
    assert 0 == harness.answer(verdict(reply)).code

    assert b"pay" == decode_record(producer.told_bodies[-1]).body
    assert [b"pay"] == [record.body for record in stored(harness)]


async def test_searches_by_time_find_the_nearest_message_without_the_bucket(harness) -> None:
    with_gaps(harness)
    harness.chunks.is_reachable = False
    times = harness.context.stored_times

    for second in range(-1, 22):
        time_ms = START_MS + 1000 * second
        later = min((offset for offset in KEPT if offset >= second), default=20)
        earlier = max((offset for offset in KEPT if offset <= second), default=0)
        assert later == await times.search("orders", 0, time_ms, Boundary.LOWER)
        assert earlier == await times.search("orders", 0, time_ms, Boundary.UPPER)
    assert [START_MS + 9000, START_MS + 16_000] == [await times.of("orders", 0, n) for n in (5, 12)]


@pytest.mark.parametrize("topic", ["orders", ANY_TOPIC])
async def test_keys_are_found_in_the_archive_newest_first(harness, topic) -> None:
    position = decode_record(harness.answer(pull_request(9)).body).physical_offset
    with_gaps(harness)

    async def find(key: str, **how: Any) -> list[int]:
        defaults = {"begin_ms": 0, "end_ms": 2 * START_MS, "unique": False}
        search = ArchivedKeySearch(
            harness.context, KeyQuery(topic=topic, key=key, **defaults | how)
        )
        offsets = []
        while record := await search.next_record():
            offsets.append(decode_record(record).queue_offset)
        return offsets

    assert [10, 4, 2, 0] == await find("k0")
    assert [4, 2] == await find("k0", before=position, begin_ms=START_MS + 1)
    assert [9] == await find("U9", unique=True)
    assert [] == await find("k0", unique=True)


def test_consume_queue_entries_name_their_offsets_after_a_gap(harness) -> None:
    with_gaps(harness)
    request = QueryConsumeQueue(topic="orders", queue_id=0, index=10, count=4)

    entries = decode_body(QueueEntries, harness.answer(request).body)

    assert [None, None, 16, 17] == [entry.queue_offset for entry in entries.queue_data]
    assert 0 == entries.min_queue_index
