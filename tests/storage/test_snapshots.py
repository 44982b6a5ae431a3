"""A snapshot file is complete or absent after any power failure, and corruption is reported."""

import errno

import pytest

from chaos.doubles.fault_injection import FaultyFiles, PowerCut
from dledger_py.storage import Corrupt, FileSystem, Identity, LogFailed, RealFiles, WrongIdentity
from dledger_py.storage.formats import End
from dledger_py.storage.snapshot_format import HEADER_BLOCK_BYTES, snapshot_name
from dledger_py.storage.snapshots import (
    RETAINED_SNAPSHOTS,
    Snapshots,
    StoredSnapshot,
    open_snapshots,
)

IDENTITY = Identity(cluster="c", group="g", member="n0")
FOLDER = "disk/snapshots"
SEEDS = 60  # A crash that tears both copies of the header is rare.


def place(index: int) -> End:
    return End(index=index, term=3, position=index * 100, crc=index ^ 0xFFFF)


def body(index: int) -> bytes:
    """Return a body that spans several sectors and differs for each index."""
    return b"%d|" % index * 700


def opened(files: FileSystem, folder: str = FOLDER, identity: Identity = IDENTITY) -> Snapshots:
    return open_snapshots(files, folder, identity)


def write(snapshots: Snapshots, index: int) -> None:
    whole = body(index)
    snapshots.write(place(index), (whole[at : at + 500] for at in range(0, len(whole), 500)))


@pytest.mark.parametrize("kind", ["real", "fault-injecting"])
def test_a_snapshot_is_read_as_it_was_written(kind: str, tmp_path) -> None:
    files: FileSystem = RealFiles() if kind == "real" else FaultyFiles()
    folder = str(tmp_path / "s") if kind == "real" else FOLDER
    write(opened(files, folder), 7)
    found = opened(files, folder)

    assert 7 == found.newest_index
    assert StoredSnapshot(place=place(7), body=body(7)) == found.read(7)


def test_empty_directory_has_no_snapshot_and_an_empty_snapshot_is_valid() -> None:
    files = FaultyFiles()
    snapshots = opened(files)

    assert (0, ()) == (snapshots.newest_index, snapshots.indices)
    with pytest.raises(LookupError, match="no snapshot at index 3"):
        snapshots.read(3)

    snapshots.write(place(3), ())

    assert b"" == opened(files).read(3).body


def test_only_the_newest_snapshots_are_kept() -> None:
    files = FaultyFiles()
    snapshots = opened(files)
    for index in (1, 5, 9, 12):
        write(snapshots, index)

    assert (9, 12) == snapshots.indices == opened(files).indices
    assert RETAINED_SNAPSHOTS == len(files.list(FOLDER))


def test_old_snapshots_left_by_a_crash_are_deleted_at_the_next_startup() -> None:
    files = FaultyFiles()
    snapshots = opened(files)
    for index in (1, 2):
        write(snapshots, index)
    left = files.content(f"{FOLDER}/{snapshot_name(1)}")
    write(snapshots, 3)
    files.put(f"{FOLDER}/{snapshot_name(1)}", left)

    assert (2, 3) == opened(files).indices
    assert [snapshot_name(2), snapshot_name(3)] == files.list(FOLDER)


@pytest.mark.sampled(10)
@pytest.mark.parametrize("seed", range(SEEDS))
def test_each_snapshot_is_complete_or_absent_after_a_crash_at_any_point(seed: int) -> None:
    changes = 0
    while True:
        files = FaultyFiles(seed=f"{seed}/{changes}")
        durable = 0
        files.stop_after(changes)
        try:
            snapshots = opened(files)
            for index in (2, 4, 6, 8):
                write(snapshots, index)
                durable = index
            break
        except PowerCut:
            files.crash()
        again = opened(files)
        newest = again.newest_index

        assert durable <= newest <= 8, f"after {changes} changes"
        assert len(again.indices) == len(files.list(FOLDER))
        for index in again.indices:
            assert body(index) == again.read(index).body
        write(again, 10)  # New snapshots can still be written.
        assert 10 == opened(files).newest_index
        changes += 1

    assert changes > 20


@pytest.mark.parametrize("offset", [0, 12, 247, 512, 600, 759])
def test_second_header_copy_is_used_if_one_is_corrupt(offset: int) -> None:
    files = FaultyFiles()
    write(opened(files), 5)
    files.flip_bit(f"{FOLDER}/{snapshot_name(5)}", offset)

    assert body(5) == opened(files).read(5).body


def test_a_snapshot_without_a_readable_header_is_corrupt() -> None:
    of_both_copies = [(offset, 512 + offset) for offset in range(248)]
    of_the_body = [(HEADER_BLOCK_BYTES,), (HEADER_BLOCK_BYTES + len(body(5)) - 1,)]
    for offsets in (*of_both_copies, *of_the_body):
        files = FaultyFiles()
        write(opened(files), 5)
        for offset in offsets:
            files.flip_bit(f"{FOLDER}/{snapshot_name(5)}", offset)
        with pytest.raises(Corrupt):
            opened(files).read(5)


def test_truncated_snapshot_body_is_reported_with_its_file_and_position(tmp_path) -> None:
    folder = str(tmp_path)
    write(opened(RealFiles(), folder), 5)
    path = tmp_path / snapshot_name(5)
    path.write_bytes(path.read_bytes()[:-3])

    with pytest.raises(
        Corrupt, match=rf"{snapshot_name(5)}, byte \d+: the snapshot body ends after"
    ):
        opened(RealFiles(), folder).read(5)


def test_another_members_snapshot_is_rejected() -> None:
    files = FaultyFiles()
    write(opened(files), 5)

    with pytest.raises(WrongIdentity, match=r"member 'n0', not to .*member 'n1'"):
        opened(files, identity=Identity(cluster="c", group="g", member="n1"))


@pytest.mark.parametrize("operation", ["pwrite", "fdatasync", "fsync_directory", "create"])
def test_after_a_failed_write_nothing_more_is_written(operation: str) -> None:
    files = FaultyFiles()
    snapshots = opened(files)
    files.fail(operation, errno.EIO)
    with pytest.raises(OSError, match=r"."):
        write(snapshots, 5)

    with pytest.raises(LogFailed):
        write(snapshots, 6)
    assert 0 == snapshots.newest_index


def test_a_finished_snapshot_is_read_piece_by_piece():
    snapshots = opened(FaultyFiles())
    assert 0 == snapshots.newest().place.index
    write(snapshots, 7)
    whole = body(7)
    pieces = [snapshots.read_chunk(7, at, 1000) for at in range(0, len(whole), 1000)]

    assert place(7) == snapshots.newest().place
    assert len(whole) == snapshots.newest().body_bytes
    assert whole == b"".join(pieces)
    for index, offset in ((8, 0), (7, len(whole)), (7, len(whole) + 5), (7, -1)):
        with pytest.raises(LookupError):
            snapshots.read_chunk(index, offset, 10)


def test_reading_from_a_removed_snapshot_raises_lookup_error():
    snapshots = opened(FaultyFiles())
    for index in range(1, RETAINED_SNAPSHOTS + 2):
        write(snapshots, index)

    assert body(2)[:5] == snapshots.read_chunk(2, 0, 5)
    with pytest.raises(LookupError, match="snapshot at index 1 no longer exists"):
        snapshots.read_chunk(1, 0, 5)
