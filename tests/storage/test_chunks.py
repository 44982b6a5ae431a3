"""Chunks return exactly what was added to them, and detect all damage."""

import struct
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest
from crc32c import crc32c

from chaos.doubles.fault_injection import FaultyFiles, PowerCut
from chaos.doubles.memory_store import MemoryStore
from dledger_py.archive import chunk_format, chunks
from dledger_py.archive.chunk_format import (
    BLOCK_BYTES,
    PAGE_BYTES,
    TRAILER_BYTES,
    BuiltChunk,
    ChunkBuilder,
    CorruptChunk,
    Run,
    chunk_name,
    index_name,
    key_entry,
    parse_name,
)
from dledger_py.archive.chunks import (
    BytesSource,
    ChunkCache,
    ChunkIndex,
    ChunkReader,
    FileSource,
    ObjectSource,
)
from dledger_py.storage.files import RealFiles
from tests.storage.folder_store import FolderStore

GOLDEN = Path(__file__).parent.parent / "golden/storage/chunk-v1.hex"


class Stored(NamedTuple):
    queue_id: int
    offset: int
    position: int
    stored_ms: int
    record: bytes
    hashes: tuple[int, ...] = ()

    @property
    def unit(self) -> bytes:
        return struct.pack(">qiq", self.position, len(self.record), -self.offset)


def run_from(messages: list[Stored]) -> Run:
    return Run(
        queue_id=messages[0].queue_id,
        first_offset=messages[0].offset,
        units=b"".join(message.unit for message in messages),
        records=b"".join(message.record for message in messages),
        stored_ms=[message.stored_ms for message in messages],
        keys=[key_entry(key, n) for n, message in enumerate(messages) for key in message.hashes],
    )


def build(runs: list[list[Stored]]) -> BuiltChunk:
    builder = ChunkBuilder("Orders")
    for run in runs:
        builder.add(run_from(run))
    return builder.finish((7, 3))


def random_runs(seed: int, count: int = 60) -> list[list[Stored]]:
    """Return interleaved runs of four queues. The queues with odd ids have gaps."""
    random, runs = Random(seed), []
    offsets, position, now_ms = {0: 0, 1: 5, 4: 1 << 40, 9: 0}, 100, 1000
    for _ in range(count):
        queue_id = random.choice(list(offsets))
        offsets[queue_id] += random.randrange(4) * (queue_id % 2)
        runs.append([])
        for _ in range(random.randint(1, 12)):
            record = random.randbytes(random.choice([1, 90, 200, 700, 1500]))
            hashes = tuple(random.choices([0, 5, 6, 1 << 31, 0xFFFFFFFF], k=random.randrange(3)))
            runs[-1].append(Stored(queue_id, offsets[queue_id], position, now_ms, record, hashes))
            offsets[queue_id] += 1
            position += len(record) + 1
            now_ms += random.randrange(3)
    return runs


def reader_of(content: bytes) -> ChunkReader:
    return ChunkReader.open(BytesSource("chunk", content))


def small_chunk() -> BuiltChunk:
    return build(
        [
            [Stored(2, 10, 100, 1000, b"first", (9, 4)), Stored(2, 11, 120, 1001, b"second")],
            [Stored(0, 3, 140, 1002, b"third", (4,))],
            [Stored(2, 15, 160, 1003, b"fourth")],
        ]
    )


def test_a_chunk_has_the_golden_bytes() -> None:
    golden = bytes.fromhex(GOLDEN.read_text())

    assert golden == b"".join(small_chunk().parts)
    assert reader_of(golden).read(2, 11, 2) == b"secondfourth"


@pytest.mark.parametrize("seed", range(3))
def test_every_lookup_agrees_with_a_list_of_the_messages(seed: int) -> None:
    runs = random_runs(seed)
    built, everything = build(runs), sorted(message for run in runs for message in run)
    index = ChunkIndex.open(BytesSource("index", built.index), ChunkCache(2 * PAGE_BYTES))
    reader = ChunkReader(index, BytesSource("chunk", b"".join(built.parts)))

    reader.verify()
    assert index.summary == built.summary
    for queue_id in (0, 1, 2, 4, 9):
        queue = [message for message in everything if message.queue_id == queue_id]
        for offset in {0} | {m.offset + step for m in queue for step in (-1, 0, 1)}:
            check_offset(reader, queue_id, queue, offset)
        for time_ms in {0} | {m.stored_ms + step for m in queue for step in (0, 1)}:
            since = [m.offset for m in queue if m.stored_ms >= time_ms]
            until = [m.offset for m in queue if m.stored_ms <= time_ms]
            assert index.first_since(queue_id, time_ms) == min(since, default=None)
            assert index.last_until(queue_id, time_ms) == max(until, default=None)
    for message in everything:
        assert index.find_position(message.position) == message[:2]
        assert index.find_position(message.position + 1) is None
    for key in (0, 1, 5, 6, 1 << 31, 0xFFFFFFFF):
        assert index.find_key(key) == [m[:2] for m in everything if key in m.hashes]


def check_offset(reader: ChunkReader, queue_id: int, queue: list[Stored], offset: int) -> None:
    index, later = reader.index, [message for message in queue if message.offset >= offset]
    dense = [message for n, message in enumerate(later[:9]) if message.offset == offset + n]
    offsets, units = index.messages(queue_id, offset, 9)
    assert (list(offsets), units) == (
        [message.offset for message in later[:9]],
        b"".join(message.unit for message in later[:9]),
    )
    assert index.units(queue_id, offset, 9) == b"".join(message.unit for message in dense)
    assert index.next_stored(queue_id, offset) == (later[0].offset if later else None)
    assert index.stored_ms(queue_id, offset) == (dense[0].stored_ms if dense else None)
    if dense:
        assert reader.read(queue_id, offset, len(offsets)) == b"".join(m.record for m in later[:9])
    with pytest.raises(LookupError):
        reader.read(queue_id, offset, len(later) + 1 if dense else 1)


def test_the_runs_of_a_chunk_rebuild_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "SCAN_BYTES", BLOCK_BYTES)
    built = build([[m._replace(hashes=()) for m in run] for run in random_runs(5)])
    reader, builder = reader_of(b"".join(built.parts)), ChunkBuilder("Orders")

    for queue_id in built.summary.queues:
        for run in reader.runs(queue_id):
            builder.add(run)

    assert b"".join(builder.finish((7, 3)).parts) == b"".join(built.parts)


def test_every_changed_or_missing_byte_is_detected() -> None:
    built = small_chunk()
    content = b"".join(built.parts)
    for at in range(len(content)):
        changed = content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]
        for damaged in (changed, content[:at], content[at + 1 :]):
            with pytest.raises(CorruptChunk):
                reader_of(damaged).verify()
        if at >= built.summary.data_bytes:
            with pytest.raises(CorruptChunk):
                ChunkIndex.open(BytesSource("index", changed[built.summary.data_bytes :])).verify()


def test_a_damaged_block_affects_only_the_records_in_it() -> None:
    records = [bytes([n]) * BLOCK_BYTES for n in range(4)]
    built = build([[Stored(0, n, n, n, record) for n, record in enumerate(records)]])
    content = bytearray(b"".join(built.parts))
    content[100] ^= 1
    reader = reader_of(bytes(content))

    assert reader.read(0, 1, 3) == b"".join(records[1:])
    with pytest.raises(CorruptChunk, match="chunk is damaged: the checksum at byte 0"):
        reader.read(0, 0, 1)


def test_a_chunk_of_a_newer_version_is_rejected() -> None:
    content = bytearray(b"".join(small_chunk().parts))
    content[-TRAILER_BYTES + 9] = 2
    content[-4:] = crc32c(content[-TRAILER_BYTES:-4]).to_bytes(4, "big")

    with pytest.raises(CorruptChunk, match="version 2"):
        reader_of(bytes(content))


def test_the_builder_rejects_bad_runs_and_stays_usable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_format, "CHUNK_BYTES_MAX", 1000)
    builder = ChunkBuilder("Orders")
    builder.add(run_from([Stored(0, 5, 0, 0, b"kept")]))
    short = run_from([Stored(1, 0, 9, 0, b"record")])
    short.records = b"rec"

    with pytest.raises(ValueError, match="inconsistent run"):
        builder.add(short)
    with pytest.raises(ValueError, match="starts at offset 5, expected 6"):
        builder.add(run_from([Stored(0, 5, 9, 0, b"again")]))
    with pytest.raises(ValueError, match="cannot exceed 1000 bytes"):
        builder.add(run_from([Stored(1, 0, 9, 0, bytes(1000))]))
    assert builder.size_bytes < 100
    builder.add(run_from([Stored(0, 6, 9, 0, bytes(100))]))
    assert builder.size_bytes >= 100
    assert reader_of(b"".join(builder.finish((1, 1)).parts)).read(0, 5, 2) == b"kept" + bytes(100)


def test_an_object_is_verified_with_a_separate_index() -> None:
    built = small_chunk()
    store, name = MemoryStore(), chunk_name((7, 3))
    store.put(name, built.parts)
    index = ChunkIndex.open(BytesSource("index", built.index))
    reader = ChunkReader(index, ObjectSource(store, name, built.summary.size_bytes))
    intact = store.objects[name]

    with pytest.raises(BlockingIOError):
        reader.read(0, 3, 1, nowait=True)
    store.damage(name, 15)
    with pytest.raises(CorruptChunk):
        reader.read(0, 3, 1)
    store.objects[name] = intact
    assert reader.read(0, 3, 1) == b"third"


def test_a_chunk_is_read_from_a_real_file(tmp_path: Path) -> None:
    files = RealFiles()
    FolderStore(files, str(tmp_path)).put("a", small_chunk().parts)

    with closing(files.open(f"{tmp_path}/a")) as file:
        assert ChunkReader.open(FileSource(file)).read(2, 10, 3) == b"firstsecondfourth"


def test_a_crash_leaves_a_complete_chunk_or_none() -> None:
    parts, outcomes = small_chunk().parts, set()
    for changes in range(12):
        for seed in range(4):
            files, is_written = FaultyFiles(seed=seed), False
            store = FolderStore(files, "archive")
            files.stop_after(changes)
            with suppress(PowerCut):
                store.put("a", parts)
                is_written = True
            files.crash()
            store.remove_unfinished()
            outcomes.add(names := tuple(files.list("archive")))
            if names or is_written:
                assert (names, files.content("archive/a")) == (("a",), b"".join(parts))
    assert outcomes == {(), ("a",)}


def test_names_sort_like_ids_and_other_names_are_not_parsed() -> None:
    ids = [(2, 9), (2, 10), (10, 0)]

    assert [parse_name(name) for name in sorted(map(chunk_name, ids))] == ids
    assert parse_name(index_name((2, 9))) == (2, 9)
    assert parse_name(chunk_name((2, 9)) + ".new") is None
