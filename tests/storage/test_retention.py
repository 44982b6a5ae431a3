"""Tests for how trimming affects concurrent readers, and for corruption at the start of the log.

See also: test_crashes for crash points, and check_log_store for ordinary trimming on both file
systems.
"""

import threading
from contextlib import suppress
from pathlib import Path

import pytest

from chaos.doubles.fault_injection import FaultyFiles, PowerCut
from dledger_py.storage import Corrupt, RealFiles
from dledger_py.storage.formats import START_OFFSETS, segment_name
from dledger_py.storage.segment import Segments
from tests.storage.log_harness import (
    CONFIGURATION,
    DIRECTORY,
    LogModel,
    all_entries,
    entries_after,
    open_log,
)


def path_of(start: int) -> str:
    return f"{DIRECTORY}/{segment_name(start)}"


def trimmed_model() -> LogModel:
    """Create entries 1 to 4, each in a segment of 740 bytes, and trim entries 1 and 2."""
    model = LogModel(FaultyFiles())
    model.open()
    model.save(1, "n0")
    model.append(1, 700, 700, 700, 700)
    model.idle()
    model.drop(3)
    return model


def test_trim_costs_three_writes_and_four_syncs_however_many_files_are_deleted() -> None:
    model = LogModel(FaultyFiles())
    model.open()
    model.append(1, *[700] * 10)
    model.files.trace.clear()
    model.drop(9)

    kinds = [line.split()[0] for line in model.files.trace]
    members = ["create", "pwrite", "fsync", "fsync_directory"]
    start = ["pwrite", "pwrite", "fdatasync"]
    # Both segments and summaries are removed.
    assert [*members, *start, *["remove"] * 16, "fsync_directory"] == kinds


def test_a_corrupt_copy_of_the_start_mark_is_repaired() -> None:
    for copy in START_OFFSETS:
        for other in START_OFFSETS:
            model = trimmed_model()
            model.files.kill()
            model.files.flip_bit(path_of(1480), copy + 15)
            model.open()
            model.files.kill()
            if other != copy:  # This succeeds only if the first startup repaired the other copy.
                model.files.flip_bit(path_of(1480), other + 15)
                model.open()

            assert 3 == model.opened.log.first_index


def test_first_file_without_a_start_mark_means_that_an_earlier_file_was_lost() -> None:
    model = trimmed_model()
    model.files.kill()
    for copy in START_OFFSETS:
        model.files.flip_bit(path_of(1480), copy + 15)
    with pytest.raises(Corrupt, match="starts at position 1480, but the preceding log ends at 0"):
        open_log(model.files)


def test_a_lost_first_file_is_noticed_although_its_start_mark_is_lost_too() -> None:
    model = trimmed_model()
    model.files.kill()
    model.files.forget(path_of(1480))
    with pytest.raises(Corrupt, match="a file is missing"):
        open_log(model.files)


def test_start_mark_that_belongs_to_another_file_is_ignored() -> None:
    """This simulates a block that was written to the wrong place."""
    model = trimmed_model()
    model.files.kill()
    mark = model.files.content(path_of(1480))[START_OFFSETS[0] : START_OFFSETS[1] + 512]
    last = model.files.content(path_of(2220))
    model.files.put(path_of(2220), last[: START_OFFSETS[0]] + mark + last[START_OFFSETS[1] + 512 :])
    model.open()

    assert 3 == model.opened.log.first_index


def test_corrupt_header_of_an_empty_first_file_is_not_mistaken_for_a_crash() -> None:
    model = LogModel(FaultyFiles())
    model.open()
    model.append(1, 700, 20)
    model.drop(2)
    model.truncate(2, 2)
    model.files.kill()
    before = model.files.content(path_of(740))
    assert 4096 == len(before)
    for damage in (before[:50] + b"?" + before[51:], before[:600], b""):
        model.files.put(path_of(740), damage)
        with pytest.raises(Corrupt):
            open_log(model.files)

        assert damage == model.files.content(path_of(740))


def test_trimmed_files_that_reappear_before_the_start_mark_are_not_read() -> None:
    model = trimmed_model()
    model.files.kill()
    model.files.put(path_of(740), b"corrupt")
    model.files.put(path_of(0), b"")
    model.open()

    assert [path_of(1480), path_of(2220)] == [
        f"{DIRECTORY}/{name}" for name in model.files.list(DIRECTORY) if name.endswith(".log")
    ]


@pytest.mark.parametrize("how", ["read", "read_bytes", "scrub"])
def test_reading_trimmed_entries_reports_where_the_log_starts(
    how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = LogModel(FaultyFiles())
    model.open()
    model.append(1, 700, 700, 700, 700)
    log = model.opened.log
    whole = Segments.read_into

    def overtaken(segments: Segments, buffer: memoryview, ranges, *, nowait: bool = False):
        model.drop(3)
        return whole(segments, buffer, ranges, nowait=nowait)

    monkeypatch.setattr(Segments, "read_into", overtaken)
    if how == "scrub":
        assert (1480, 2220) == (log.scrub(0, 10).start_position, log.scrub(0, 10).stop_position)
        return
    with pytest.raises(LookupError, match=r"available entries: 3 to 4|entry 3"):
        log.read(1, 10) if how == "read" else log.read_bytes(10, 10)


def test_a_reader_in_the_middle_of_a_trimmed_file_finishes() -> None:
    model = LogModel(FaultyFiles())
    model.open()
    model.append(1, 700, 700, 700)
    segments = model.opened.log._segments
    opened = segments._acquire(0)
    model.drop(3)
    assert b"DLEDGPY" == opened.file.pread(7, 0)
    segments._release(opened)
    with pytest.raises(AssertionError, match="closed"):
        opened.file.pread(7, 0)


def test_late_reader_does_not_open_a_trimmed_file() -> None:
    """The file still exists briefly. If kept open, it would hold disk space or be mistaken for
    another file.
    """
    model = LogModel(FaultyFiles())
    model.open()
    model.append(1, 700, 700, 700)
    log = model.opened.log
    assert path_of(0) == log._segments.remove_first()
    with pytest.raises(FileNotFoundError):
        log._segments._acquire(0)

    assert 0 == log._segments.open_count()


def test_the_sparse_index_forgets_trimmed_entries_and_keeps_the_first() -> None:
    model = LogModel(FaultyFiles())
    model.opened = open_log(model.files, segment_size_bytes=100_000)
    log = model.opened.log
    log.write([log.encode(entries_after(log, 1, [900] * 500))])
    before = log.statistics().index_entries
    first = log.trim_before(400, CONFIGURATION)

    assert (8, 4) == (before, log.statistics().index_entries)
    for index in range(first, 501):
        assert index == log.read(index, 1)[0].index


def test_trim_is_atomic_across_a_power_cut() -> None:
    """Try every crash point with many seeds. The next startup completes a trim that has begun."""
    outcomes = set()
    for seed in range(40):
        for changes in range(8):
            model = LogModel(FaultyFiles(seed=f"{seed}/{changes}"))
            model.open()
            model.append(1, 700, 700, 700, 700)
            model.files.stop_after(changes)
            with suppress(PowerCut):
                model.drop(4)
            model.files.crash()
            model.starts = (1, 4)
            model.open()
            outcomes.add(model.opened.log.first_index)
            count = len([n for n in model.files.list(DIRECTORY) if n.endswith(".log")])
            assert {1: 4, 4: 1}[model.opened.log.first_index] == count

    assert {1, 4} == outcomes


def test_threads_read_while_the_log_is_trimmed(tmp_path: Path, exhaustive: bool) -> None:
    groups = 60 if exhaustive else 15
    opened = open_log(RealFiles(), str(tmp_path), 5_000)
    log = opened.log
    log.write([log.encode(entries_after(log, 1, [500] * 20))])
    stop = threading.Event()
    failures: list[BaseException] = []

    def read() -> None:
        count = 0
        try:
            while not stop.is_set():
                count += 1
                first = max(1, log.first_index - 5 + count % 11)
                try:
                    found = log.read(first, 3_000)
                except LookupError:
                    continue
                mark = f"<{first}@1>".encode()
                assert not found or bytes(found[0].payload).startswith(mark)
                try:
                    position = log.first_position - 1000 + count % 2000
                    log.read_bytes(max(0, position), 100)
                except LookupError:
                    continue
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=read) for _number in range(2)]
    for thread in threads:
        thread.start()
    for _group in range(groups):
        log.write([log.encode(entries_after(log, 1, [500] * 10))], sync=False)
        log.trim_before(log.last_index - 10, CONFIGURATION)
    stop.set()
    for thread in threads:
        thread.join()
    found = all_entries(log)
    opened.close()

    assert [] == failures
    assert 20 + 10 * groups == found[-1].index
