"""Tests of the key index and key searches over an in-memory log."""

from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from attrs import define, evolve

from dledger_py.actors import Chore
from dledger_py.broker.errors import LogUnreadable, TooManyQueries
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.store import key_index, key_search
from dledger_py.broker.store.key_index import KeyIndex, indexing_time_share
from dledger_py.broker.store.key_search import KeySearch
from dledger_py.limits import ReachedLimits
from dledger_py.storage import Corrupt
from tests.broker.store.keyed_messages import ListLog, log_of, put, record, wanted


async def run_inline(fn, *arguments, abandon_on_cancel=False):
    return fn(*arguments)


def index_of(log: ListLog, folder, *, applied: int | None = None) -> KeyIndex:
    def place() -> tuple[int, int]:
        if applied is None:
            return log.end.index, log.end.position
        entry = log.entries[applied - 1]
        return applied, entry.position + len(entry.raw)

    ledger = SimpleNamespace(log=log, wait_replayed=partial(run_inline, list))
    broker = SimpleNamespace(
        ledger=ledger,
        applied_index_and_position=place,
        run_in_thread=run_inline,
        log_reader=Bytes(log),
        queues=AnyQueue(),
        state=Tables(),
        cold_reads=None,
        limits=ReachedLimits(),
        rates=SimpleNamespace(delivered_bytes=SimpleNamespace(total=0)),
    )
    return KeyIndex(broker, folder)


async def catch_up(index: KeyIndex) -> None:
    """Index all complete ranges."""
    while index._backlog_bytes() >= key_index.RANGE_BYTES:
        await index._advance()


async def indexed(log: ListLog, folder, **how) -> KeyIndex:
    index = index_of(log, folder, **how)
    await index.open()
    await catch_up(index)
    return index


@pytest.fixture
def small_index(monkeypatch):
    """Limit ranges to two entries and files to two ranges."""
    monkeypatch.setattr(key_index, "RANGE_BYTES", 1000)
    monkeypatch.setattr("dledger_py.broker.store.key_ranges.RANGE_BYTES", 1200)
    monkeypatch.setattr(key_index, "FILE_RANGES", 2)


def spans(index: KeyIndex) -> list[tuple[int, int]]:
    return [(file.first_index, file.last_index) for file in index.files]


# --- the index ------------------------------------------------------------------------------------


async def test_full_ranges_are_written_to_files_in_log_order(tmp_path, small_index) -> None:
    log = log_of(11)
    index = await indexed(log, tmp_path)

    assert [(1, 4), (5, 8)] == spans(index)
    assert [(9, 10)] == [
        (key_range.first_index, key_range.last_index) for key_range in index.ranges
    ]
    assert (11, log.entries[10].position) == (index.next_index, index.next_position)


async def test_only_applied_entries_are_indexed(tmp_path, small_index) -> None:
    index = await indexed(log_of(11), tmp_path, applied=5)

    assert 6 > index.next_index > 1


async def test_indexing_resumes_after_the_last_key_file_on_startup(tmp_path, small_index) -> None:
    log = log_of(11)
    first = await indexed(log, tmp_path)
    again = index_of(log, tmp_path)
    await again.open()

    assert first.files == again.files
    assert (9, log.entries[8].position) == (again.next_index, again.next_position)


@pytest.mark.parametrize("change,left", [("another", []), ("shorter", [(1, 4)]), ("front", [])])
async def test_key_files_from_another_log_are_removed(tmp_path, small_index, change, left) -> None:
    await indexed(log_of(11), tmp_path)
    log = log_of(11, "other" if change == "another" else "k")
    if change == "front":
        (tmp_path / f"{1:020d}").unlink()
    index = index_of(log, tmp_path, applied=7 if change == "shorter" else None)
    await index.open()

    assert left == spans(index)
    assert len(left) == len(list(tmp_path.iterdir()))


async def test_key_files_are_removed_with_their_entries(tmp_path, small_index) -> None:
    log = log_of(15)
    index = await indexed(log, tmp_path)
    log.first_index = 6
    await index._drop_trimmed_files()
    kept, left = spans(index), len(list(tmp_path.iterdir()))
    log.first_index = 15
    await index._drop_trimmed_files()

    assert ([(5, 8), (9, 12)], 2) == (kept, left)
    assert ([], [], 15) == (index.files, list(tmp_path.iterdir()), index.next_index)


async def test_an_index_overtaken_by_retention_restarts_at_the_first_entry(
    tmp_path, small_index
) -> None:
    log = log_of(15)
    index = await indexed(log, tmp_path, applied=7)
    assert index.ranges
    log.first_index = 11
    await index._advance()
    begun = (index.next_index, index.files[:], index.ranges[:])
    index.broker.applied_index_and_position = lambda: (log.end.index, log.end.position)
    await catch_up(index)
    again = index_of(log, tmp_path)
    await again.open()

    assert (11, [], []) == begun
    assert [(11, 14)] == spans(index)
    assert index.files == again.files


async def test_a_damaged_file_is_indexed_again(tmp_path, small_index) -> None:
    index = await indexed(log_of(15), tmp_path)
    before = spans(index)
    index.drop_from(index.files[1])
    dropped = spans(index)
    index.drop_from(evolve(index.files[0], path=tmp_path / "unknown"))
    await catch_up(index)

    assert [(1, 4)] == dropped
    assert before == spans(index)


@pytest.mark.parametrize("error", [Corrupt("f", 0, "bad"), OSError("disk")])
async def test_a_failed_log_read_is_retried(tmp_path, small_index, error, autojump_clock) -> None:
    log = log_of(11)
    index = await indexed(log, tmp_path, applied=5)
    index.broker.applied_index_and_position = lambda: (log.end.index, log.end.position)
    log.error = error
    async with trio.open_nursery() as nursery:
        nursery.start_soon(index.work)
        await trio.sleep(key_index.ERROR_PAUSE_S / 2)
        with pytest.raises(LogUnreadable):
            await search_of(index).find(wanted("k1"), 1)
        log.error = None
        await trio.sleep(key_index.ERROR_PAUSE_S)
        nursery.cancel_scope.cancel()

    assert [(1, 4), (5, 8)] == spans(index)


def test_indexing_takes_a_small_share_of_a_busy_brokers_time() -> None:
    far = key_index.FAR_BEHIND_BYTES + 1
    rates = (0, 100_000, 700_000)
    shares = [indexing_time_share(bytes_per_s=r, behind_bytes=n) for r in rates for n in (0, far)]

    assert [0.15, 0.15, 0.05, 0.05, 0.01, 0.04] == shares


async def test_deliveries_count_as_load(tmp_path, monkeypatch, autojump_clock) -> None:
    index, rates = index_of(log_of(1), tmp_path), []
    monkeypatch.setattr(
        key_index, "indexing_time_share", lambda bytes_per_s, **_: rates.append(bytes_per_s) or 1
    )
    with trio.move_on_after(key_index.ROUND_INTERVAL_S * 1.5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(index.work)
            await trio.testing.wait_all_tasks_blocked()
            index.broker.rates.delivered_bytes.total += 1000

    assert [pytest.approx(1000 / key_index.ROUND_INTERVAL_S)] == rates


# --- searching ------------------------------------------------------------------------------------


@define(eq=False)
class AnyQueue:
    """A fake queue index that accepts a record at any position."""

    def offset_of(self, topic: str, queue_id: int, position: int) -> int | None:
        return 0


@define(eq=False)
class Bytes:
    log: ListLog

    def read_bytes(self, position: int, length: int, *, nowait: bool = False) -> bytearray:
        raw = b"".join(entry.raw for entry in self.log.entries)
        return bytearray(raw[position : position + length])


def search_of(index: KeyIndex) -> KeySearch:
    return KeySearch(index.broker, Chore("key index", lambda: index))


async def test_an_incomplete_search_is_marked_as_incomplete(
    tmp_path, small_index, monkeypatch
) -> None:
    """If the index is far behind, only the newest entries and the indexed ones are searched."""
    log = log_of(41)
    index = await indexed(log, tmp_path, applied=12)
    index.broker.applied_index_and_position = lambda: (log.end.index, log.end.position)
    monkeypatch.setattr(key_search, "UNINDEXED_BYTES_MAX", 3000)
    search = search_of(index)
    results = {key: await search.find(wanted(key), 1) for key in ("k1", "k20", "k40", "none")}

    assert {"k1": (1, True), "k20": (0, False), "k40": (1, True), "none": (0, False)} == {
        key: (len(found.records), found.complete) for key, found in results.items()
    }


async def test_the_number_of_waiting_searches_is_bounded(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(key_search, "WAITING_MAX", 1)
    log = log_of(1)
    search = search_of(index_of(log, tmp_path))
    results = []

    async def ask() -> None:
        try:
            results.append(len((await search.find(wanted("k0"), 1)).records))
        except TooManyQueries:
            results.append("refused")

    async with trio.open_nursery() as nursery, search._log_searches.turn("another"):
        nursery.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()

    assert ["refused", 1] == results


async def test_one_user_cannot_use_up_the_waiting_searches(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(key_search, "WAITING_MAX", 7)
    search = search_of(index_of(log_of(1), tmp_path))
    served = []

    async def ask(owner: str) -> None:
        with suppress(TooManyQueries):
            await search.find(wanted("k0"), 1, owner=owner)
            served.append(owner)

    async with trio.open_nursery() as nursery, search._log_searches.turn("user a"):
        for owner in ["user a"] * 8 + ["user b"]:
            nursery.start_soon(ask, owner)
            await trio.testing.wait_all_tasks_blocked()

    assert ["user b"] + ["user a"] * 7 == served
    assert {"key_searches": {"user a": 1}} == search.broker.limits.counts


async def test_a_slow_search_of_the_archive_delays_only_its_own_user(tmp_path, monkeypatch) -> None:
    search, started = search_of(index_of(log_of(1), tmp_path)), []
    search.broker.state.archive.chunks["id"] = "chunk"

    def archived_search(_broker, _query, owner):
        async def next_record():
            started.append(owner)
            await trio.sleep_forever()

        return SimpleNamespace(has_chunks=True, next_record=next_record)

    monkeypatch.setattr(key_search, "ArchivedKeySearch", archived_search)
    async with trio.open_nursery() as nursery:
        for owner in "aab":
            nursery.start_soon(partial(search.find, wanted("none"), 1, owner=owner))
            await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()

    assert ["a", "b"] == started


async def test_a_search_without_matches_stops_at_its_byte_limit(
    tmp_path, small_index, monkeypatch
) -> None:
    log = ListLog([put(record("k", topic="others", body=bytes(300)), topic="others")] * 41)
    index = await indexed(log, tmp_path)
    search = search_of(index)
    complete = await search.find(wanted("k"), 1)
    monkeypatch.setattr(key_search, "INDEXED_BYTES_MAX", 3000)
    part = await search.find(wanted("k"), 1)

    assert (True, False) == (complete.complete, part.complete)


async def test_entries_deleted_during_a_search_are_skipped(tmp_path, small_index) -> None:
    log = log_of(15)
    index = await indexed(log, tmp_path)
    log.first_index = 7
    index.files[0].path.unlink()
    found = [await search_of(index).find(wanted(f"k{n}"), 1) for n in (4, 7)]

    assert [0, 1] == [len(result.records) for result in found]
