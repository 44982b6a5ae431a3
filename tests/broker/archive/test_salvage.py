"""Tests that salvaging a damaged chunk accounts for every message, and keeps only intact ones."""

from itertools import accumulate

import pytest

from dledger_py.archive.chunk_format import BLOCK_BYTES, PAGE_BYTES, UNIT, ChunkBuilder
from dledger_py.archive.chunks import BytesSource, ChunkReader
from dledger_py.broker.archive.salvage import Salvage, is_intact
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.store.chunk_runs import run_of
from dledger_py.remoting.wire.message import decode_records
from tests.broker.archive.archive_harness import ArchiveHarness

OFFSETS = {0: range(300), 1: [*range(0, 200, 2), *range(1 << 40, (1 << 40) + 200)]}


@pytest.fixture
def built(tmp_path):
    harness = ArchiveHarness(tmp_path)
    harness.populate()
    harness.send(*(b"%03d" % number for number in range(300)))
    units = harness.queues.range("orders", 0, 0, 300)
    records = harness.context.reader.read(units, range(300), messages_max=300).body
    places = [*accumulate((record.size for record in decode_records(records)), initial=0)]
    builder = ChunkBuilder("orders")
    for queue_id, offsets in OFFSETS.items():
        for number, offset in enumerate(offsets):
            unit = units.data[number * UNIT.size : (number + 1) * UNIT.size]
            record = records[places[number] : places[number + 1]]
            builder.add(run_of(queue_id, offset, unit, record))
    return builder.finish((1, 1))


def copy_of(built, *damaged_at):
    content = bytearray(b"".join(built.parts))
    for at in damaged_at:
        content[at] ^= 1
    return BytesSource("copy", content)


def messages_in(source):
    reader = ChunkReader.open(source)
    return {
        (queue_id, offset): reader.read(queue_id, offset, 1)
        for queue_id in OFFSETS
        for offset in reader.index.messages(queue_id, 0, 1000)[0]
    }


def salvage(built, *copies, expired=0):
    result = Salvage(Chunk.of(built.summary), copies)
    result.run({0: expired, 1: 0})
    kept = messages_in(copy_of(result.intact.finish((1, 2)))) if result.intact.messages else {}
    return kept, result.lost


def test_every_message_is_kept_intact_or_reported_wherever_the_damage_is(built) -> None:
    original, summary = messages_in(copy_of(built)), built.summary
    blocks = range(0, summary.data_bytes, BLOCK_BYTES)

    for at in (*blocks, *range(summary.data_bytes, summary.size_bytes, PAGE_BYTES), -1):
        kept, lost = salvage(built, copy_of(built, at))

        assert not is_intact(Chunk.of(summary), copy_of(built, at))
        assert kept.items() <= original.items()
        reported = {
            (queue_id, offset)
            for queue_id, offset in original
            if any(
                queue_id == r.queue_id and r.first_offset <= offset < r.next_offset for r in lost
            )
        }
        assert original.keys() - kept.keys() == reported
        assert len(reported) == sum(r.messages for r in lost)
        assert at not in blocks or len(reported) <= BLOCK_BYTES // len(original[0, 0]) + 2


def test_copies_with_different_damage_complete_each_other(built) -> None:
    copies = copy_of(built, 0, -1), copy_of(built, BLOCK_BYTES)

    assert (messages_in(copy_of(built)), []) == salvage(built, *copies)


def test_expired_messages_are_neither_kept_nor_lost(built) -> None:
    kept, lost = salvage(built, copy_of(built, 0), expired=299)

    assert (301, []) == (len(kept), lost)
