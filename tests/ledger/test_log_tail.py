"""Tests for the log tail, which keeps the newest entries in memory."""

from types import SimpleNamespace

from dledger_py.ledger.persistence.log_tail import LogTail
from dledger_py.storage import batch
from dledger_py.storage.formats import EMPTY, ENTRY_HEADER_BYTES, End
from tests.storage.log_harness import Entry


def fill(
    tail: LogTail, count: int, *, end: End = EMPTY, per_batch: int = 1, size: int = 50
) -> bytes:
    """Append entries of `size` bytes after `end`, and return their encoding."""
    data = b""
    for _ in range(count // per_batch):
        entries = [
            Entry(end.index + 1 + n, 1, 1, bytes(size - ENTRY_HEADER_BYTES))
            for n in range(per_batch)
        ]
        encoded = batch.encode(end, entries)
        tail.extend(entries, encoded)
        end, data = encoded.end, data + encoded.data
    return data


def on_disk(position: int) -> SimpleNamespace:
    return SimpleNamespace(durable_position=position)


def found(tail: LogTail, first: int, last: int) -> tuple[int, list[int]]:
    position, entries = tail.get(first, last)
    return position, [entry.index for entry in entries]


def test_oldest_entries_are_evicted_when_the_size_limit_is_exceeded():
    tail = LogTail(220, on_disk(10_000))
    fill(tail, 10)

    assert (4, 7, 200) == (len(tail), tail.first_index, tail.size_bytes)
    assert tail.get(6, 10) is None
    assert (400, [9, 10]) == found(tail, 9, 12)


def test_entries_not_yet_on_disk_are_kept_regardless_of_the_limit():
    tail = LogTail(200, on_disk(149))
    fill(tail, 10)

    assert (8, 3) == (len(tail), tail.first_index)


def test_truncating_inside_a_batch_drops_the_end_and_new_entries_follow():
    tail = LogTail(10_000, on_disk(0))
    old = fill(tail, 9, per_batch=3)
    tail.truncate(6)
    new = fill(tail, 2, end=End(5, 1, 250, 0), size=47)

    assert (250 + 47, [7]) == found(tail, 7, 7)
    assert tail.get(8, 8) is None
    assert 5 * 50 + 2 * 47 == tail.size_bytes
    assert old[150:250] + new == b"".join(tail.raw(4, 7))


def test_trimming_inside_a_batch_keeps_the_positions():
    tail = LogTail(10_000, on_disk(0))
    fill(tail, 6, per_batch=3)
    tail.trim_before(3)

    assert (100, [3, 4]) == found(tail, 3, 4)
    assert 200 == tail.size_bytes
    tail.trim_before(9)
    assert (0, 0) == (len(tail), tail.size_bytes)


def test_bytes_are_returned_in_one_part_per_batch():
    tail = LogTail(10_000, on_disk(0))
    data = fill(tail, 6, per_batch=3)

    assert [data[50:150], data[150:250]] == tail.raw(2, 5)


def test_range_that_does_not_start_in_memory_returns_nothing():
    tail = LogTail(220, on_disk(10_000))
    fill(tail, 10)

    assert [] == tail.raw(6, 7) == tail.raw(11, 11)
    assert 1 == len(tail.raw(10, 10))
