"""Tests that a chunk which cannot be read holds up only its own messages."""

import pytest
import trio

from dledger_py.broker.errors import ArchiveUnavailable, SearchAborted
from dledger_py.broker.leadership.scheduler import IN_FLIGHT_MAX
from dledger_py.broker.state import needs
from dledger_py.broker.state.commands.delays import RecallMessage, encode_move
from dledger_py.broker.state.commands.lost_chunks import GiveUpChunk
from dledger_py.broker.state.moves import Move
from dledger_py.broker.state.names import HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC
from dledger_py.broker.state.replies import Declined, Done
from dledger_py.broker.store.archived_keys import ArchivedKeySearch
from dledger_py.broker.store.passed_over import RETRY_MS
from dledger_py.broker.store.stored_records import KeyQuery
from dledger_py.broker.transaction import check_back
from dledger_py.broker.transaction.check_back import CheckBack
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.pop import FROM_FIRST, PeekMessage
from dledger_py.remoting.commands.progress import QueryConsumeQueue, QueueEntries
from dledger_py.remoting.wire.message import decode_record, decode_records
from tests.broker.archive.archive_harness import ArchiveHarness
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS
from tests.broker.transaction.transaction_requests import prepared, stored

FAULTS = ("damaged records", "missing")
HOUR_MS = 3_600_000


@pytest.fixture
def harness(tmp_path) -> ArchiveHarness:
    harness = ArchiveHarness(tmp_path)
    harness.populate()
    return harness


def send(harness, numbers, **properties) -> None:
    for number in numbers:
        harness.send_with("orders", b"%d" % number, {"UNIQ_KEY": f"U{number}", **properties})


def break_chunk(harness, chunk_id, fault="damaged records"):
    """Make a chunk unreadable, and return a function that repairs it."""
    chunks = harness.chunks
    if fault == "missing":
        content = chunks.contents.pop(chunk_id)
        return lambda: chunks.contents.update({chunk_id: content})
    chunks.damaged.add(chunk_id)
    return lambda: chunks.damaged.remove(chunk_id)


def run(harness, ms) -> None:
    """Advance the clock, and let the schedulers do everything that is due."""
    harness.now_ms += ms
    for _ in range(10):
        harness.deliveries.start_due()
        harness.advance(0)
        harness.context.flush()
        harness.end_iteration()


def numbers_in(records) -> list[int]:
    return [int(record.body) for record in records]


def delivered(harness) -> list[int]:
    return numbers_in(stored(harness, "orders", 0))


def delay_queue(harness) -> tuple[str, int]:
    (queue,) = harness.deliveries.all_keys()
    return queue


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("delay", [{"DELAY": "1"}, {"TIMER_DELAY_MS": "1000"}], ids=str)
def test_delayed_messages_overtake_unreadable_chunks_exactly_once(harness, delay, fault) -> None:
    send(harness, range(10), **delay)
    topic, queue_id = queue = delay_queue(harness)
    ids = harness.archive([0], [1, 2], [3, 4], [5], log_offset=6, topic=topic, queue_id=queue_id)
    repair_first, repair_second = (break_chunk(harness, ids[n], fault) for n in (1, 3))

    run(harness, 999)
    assert [] == delivered(harness)
    run(harness, 1)
    assert [0, 3, 4, 6, 7, 8, 9] == delivered(harness)
    assert [(1, 3), (5, 6)] == needs.pending_ranges(harness.machine, *queue, (0, 10), 0)

    harness.restore_own_snapshot()
    harness.deliveries.role_changed()
    repair_second()
    run(harness, RETRY_MS)
    repair_first()
    run(harness, RETRY_MS)
    run(harness, RETRY_MS)

    assert [0, 3, 4, 6, 7, 8, 9, 5, 1, 2] == delivered(harness)
    assert (10, []) == (harness.machine.moves.cursor(*queue), harness.machine.moves.moved_ahead())


def test_an_unreadable_chunk_is_tried_once_per_second_and_delays_no_new_message(harness) -> None:
    send(harness, range(50), DELAY="1")
    break_chunk(harness, *harness.archive(range(50), log_offset=50, topic=SCHEDULE_TOPIC))
    run(harness, 1000)
    log_bytes = len(harness.ledger.data)

    for _ in range(25):
        run(harness, 100)

    assert (3, log_bytes) == (len(harness.chunks.failed_reads), len(harness.ledger.data))
    send(harness, [50], DELAY="1")
    run(harness, 1000)
    assert [50] == delivered(harness)


def test_no_move_overtakes_below_feature_level_7_or_repeats_another(harness) -> None:
    send(harness, range(4), DELAY="1")
    break_chunk(harness, *harness.archive([0], log_offset=1, topic=SCHEDULE_TOPIC))

    def is_declined(first, end) -> bool:
        times = {"stamped_ms": 0, "soonest_ms": 0, "latest_ms": 0, "recalls_seen": 0}
        move = Move(topic=SCHEDULE_TOPIC, queue_id=0, first_offset=first, next_offset=end, **times)
        return isinstance(harness.ledger.apply(encode_move(move, [])), Declined)

    harness.machine.feature_level.number = 6
    assert is_declined(1, 3)
    harness.machine.feature_level.number = 7
    assert not is_declined(1, 3)
    assert all(is_declined(*offsets) for offsets in ((1, 3), (0, 2), (2, 4), (0, 4)))


def test_a_recall_outlasts_an_unreadable_chunk(harness) -> None:
    deliver_ms = harness.now_ms + 1000
    send(harness, [0, 1], TIMER_DELIVER_MS=str(deliver_ms))
    recall = RecallMessage(stamped_ms=0, topic="orders", unique_id="U0", deliver_ms=deliver_ms)
    assert Done(changed=True) == harness.apply(recall)
    queue_id = delay_queue(harness)[1]
    (chunk_id,) = harness.archive([0, 1], log_offset=2, topic=TIMER_TOPIC, queue_id=queue_id)
    repair = break_chunk(harness, chunk_id)

    for number in (2, 3):
        run(harness, 2 * HOUR_MS)
        send(harness, [number], TIMER_DELAY_MS="1000")
        run(harness, 1000)
        if number == 2:
            repair()

    assert [2, 1, 3] == delivered(harness)
    assert 0 == harness.machine.moves.recall_hashes_by_minute.count


@pytest.mark.parametrize("lost", [0, 1])
def test_the_cursor_passes_a_chunk_that_was_given_up(harness, lost) -> None:
    send(harness, range(4), DELAY="1")
    ids = harness.archive([0, 1], [2, 3], log_offset=4, topic=SCHEDULE_TOPIC)
    break_chunk(harness, ids[lost], "missing")
    run(harness, 1000)

    assert Done(changed=True) == harness.apply(GiveUpChunk(stamped_ms=0, chunk_id=ids[lost]))
    run(harness, RETRY_MS)

    assert [[2, 3], [0, 1]][lost] == delivered(harness)
    assert 4 == harness.machine.moves.cursor(SCHEDULE_TOPIC, 0)
    assert not harness.deliveries.due
    harness.restore_own_snapshot()


@pytest.mark.parametrize("fault", FAULTS)
def test_redeliveries_overtake_an_unreadable_chunk(harness, fault) -> None:
    send(harness, range(4))
    for _ in range(4):
        harness.pop(init_mode=FROM_FIRST, max_msg_nums=1)
    ids = harness.archive([0], [1], [2], log_offset=3)
    repair = break_chunk(harness, ids[1], fault)

    run(harness, INVISIBLE_MS)
    assert [0, 2, 3] == numbers_in(harness.pop().records)
    assert 1 == len(harness.chunks.failed_reads)
    repair()
    run(harness, RETRY_MS)

    assert [1] == numbers_in(harness.pop().records)


@pytest.mark.parametrize("fault", FAULTS)
def test_the_readable_messages_of_one_pop_are_redelivered(harness, fault) -> None:
    send(harness, range(4))
    assert 4 == len(harness.pop(init_mode=FROM_FIRST, max_msg_nums=4).records)
    ids = harness.archive([0], [1], [2], log_offset=3)
    repair = break_chunk(harness, ids[1], fault)

    run(harness, INVISIBLE_MS)
    assert [0, 2, 3] == numbers_in(harness.pop().records)
    repair()
    run(harness, RETRY_MS)

    assert [1] == numbers_in(harness.pop().records)


def test_redeliveries_that_wait_for_the_bucket_do_not_hold_up_other_queues(harness) -> None:
    send(harness, range(2))
    for number in range(IN_FLIGHT_MAX):
        harness.beat(f"g{number}", "orders")
        harness.pop(consumer_group=f"g{number}", init_mode=FROM_FIRST, max_msg_nums=1)
    harness.now_ms += 1
    assert 0 == harness.ack(harness.pop(init_mode=FROM_FIRST, max_msg_nums=1).handles[0])
    harness.pop()
    harness.archive([0], log_offset=1)
    harness.runs_bucket_reads = False

    run(harness, INVISIBLE_MS)

    assert (IN_FLIGHT_MAX, 1) == (len(harness.chunks.cold_reads.jobs), harness.redelivery.retried)


@pytest.mark.parametrize("mode", [{}, {"order": True}, {"order": True, "by_message_group": True}])
@pytest.mark.parametrize("lost", [0, 1])
def test_pops_continue_when_messages_in_flight_are_given_up(harness, lost, mode) -> None:
    send(harness, range(6))
    assert 4 == len(harness.pop(init_mode=FROM_FIRST, max_msg_nums=4, **mode).records)
    ids = harness.archive([0, 1], [2, 3], log_offset=4)
    break_chunk(harness, ids[lost], "missing")
    run(harness, INVISIBLE_MS)

    harness.apply(GiveUpChunk(stamped_ms=0, chunk_id=ids[lost]))
    harness.restore_own_snapshot()
    run(harness, RETRY_MS)
    received = []
    for _ in range(5):
        result = harness.pop(**mode)
        received += numbers_in(result.records)
        assert not any(harness.ack(handle) for handle in result.handles)

    assert [[2, 3, 4, 5], [0, 1, 4, 5]][lost] == sorted(received)
    assert (0, 6) == (harness.machine.pops.count, harness.machine.offsets.get(GROUP, "orders", 0))


def test_consumers_receive_everything_before_the_damaged_chunk_and_wait_there(harness) -> None:
    send(harness, range(6))
    ids = harness.archive([0, 1], [2, 3], log_offset=4)
    break_chunk(harness, ids[1])

    assert [[], [0, 1]] == [delivered(harness), delivered(harness)]
    assert [0, 1] == numbers_in(harness.pop(init_mode=FROM_FIRST).records)
    assert ArchiveUnavailable.code == harness.pop().code


def test_a_keyed_pop_delivers_admitted_messages_although_it_cannot_look_ahead(harness) -> None:
    send(harness, range(3))
    harness.pop_keyed(1, init_mode=FROM_FIRST)
    break_chunk(harness, harness.archive([0], [1, 2], log_offset=3)[1], "missing")
    harness.advance(INVISIBLE_MS)

    assert [0] == numbers_in(harness.pop_keyed().records)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_peek_passes_over_the_queue_of_an_unreadable_chunk(harness, fault) -> None:
    send(harness, [0])
    break_chunk(harness, *harness.archive([0], log_offset=1), fault)
    peek = PeekMessage(consumer_group=GROUP, topic="orders", queue_id=-1, max_msg_nums=5)
    assert ArchiveUnavailable.code == harness.answer(peek).code

    harness.send(b"1", queue_id=1)

    assert [1] == numbers_in(decode_records(harness.answer(peek).body))


def test_consume_queue_entries_end_at_an_unreadable_chunk(harness) -> None:
    send(harness, range(4))
    break_chunk(harness, harness.archive([0, 1], [2, 3], log_offset=4)[1], "missing")

    response = harness.answer(QueryConsumeQueue(topic="orders", queue_id=0, index=0, count=4))

    assert 2 == len(decode_body(QueueEntries, response.body).queue_data)


def search_by_key(harness) -> ArchivedKeySearch:
    async def run_in_thread(function, *args, abandon_on_cancel):
        return function(*args)

    harness.context.run_in_thread = run_in_thread
    query = KeyQuery(topic="orders", key="k", begin_ms=0, end_ms=1 << 50, unique=False)
    return ArchivedKeySearch(harness.context, query)


@pytest.mark.parametrize("fault", FAULTS)
async def test_a_search_by_key_continues_after_an_unreadable_chunk(harness, fault) -> None:
    send(harness, range(3), KEYS="k")
    break_chunk(harness, harness.archive([0], [1], [2], log_offset=3)[1], fault)
    search = search_by_key(harness)

    assert [2, 0] == numbers_in([decode_record(await search.next_record()) for _ in range(2)])
    with pytest.raises(ArchiveUnavailable):
        await search.next_record()


async def test_a_search_by_key_does_not_wait_for_a_hanging_bucket(
    harness, monkeypatch, autojump_clock
) -> None:
    send(harness, [0], KEYS="k")
    harness.archive([0], log_offset=1)

    async def hang(*_):
        await trio.sleep(60)

    monkeypatch.setattr(ArchivedKeySearch, "_read", hang)

    with pytest.raises(SearchAborted):
        await search_by_key(harness).next_record()


async def test_unreadable_half_messages_do_not_use_up_the_scans(harness, monkeypatch) -> None:
    monkeypatch.setattr(check_back, "FAILED_READS_MAX", 2)
    for _ in range(11):
        prepared(harness)
    (chunk_id,) = harness.archive(range(10), log_offset=10, topic=HALF_TOPIC)
    break_chunk(harness, chunk_id)
    task = CheckBack(harness.context)

    for _ in range(3):
        harness.now_ms += 7000
        await task.check()

    assert 6 == len(harness.chunks.failed_reads)
    command = GiveUpChunk(stamped_ms=0, chunk_id=chunk_id, lost_halves=((0, 10),))
    harness.machine.feature_level.number = 6
    assert isinstance(harness.apply(command), Declined)
    harness.machine.feature_level.number = 7
    assert Done(changed=True) == harness.apply(command)
    assert [10] == list(harness.machine.transactions.offsets())
    assert isinstance(harness.apply(command), Declined)
