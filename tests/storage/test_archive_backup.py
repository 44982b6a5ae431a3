"""A backup contains the archive, even if the member adds and deletes chunks meanwhile."""

import pytest

from chaos.doubles.fault_injection import FaultyFiles, PowerCut
from dledger_py.archive.chunk_format import UNIT, ChunkBuilder, Run, chunk_name
from dledger_py.archive.folder import MISSING_NAME, ArchiveFolder, Piece
from dledger_py.backup.backup import check_backup
from dledger_py.backup.inspection import inspect_archive
from dledger_py.backup.restore import restore
from tests.storage.backups import FOLDER, NEW, PAYLOAD, TO, create_model, save, take_backup
from tests.storage.log_harness import DIRECTORY


def encoded(chunk_id):
    builder = ChunkBuilder("orders")
    units = UNIT.pack(0, 3000)
    builder.add(Run(queue_id=0, first_offset=0, units=units, records=b"r" * 3000, stored_ms=[1]))
    return b"".join(builder.finish(chunk_id).parts)


def add_chunks(files, directory, *chunk_ids):
    folder = ArchiveFolder.of(files, directory)
    folder.create(0, 0)
    for chunk_id in chunk_ids:
        folder.write(chunk_name(chunk_id), [encoded(chunk_id)])
    return folder


def test_a_restore_durably_copies_the_chunks_except_those_whose_ids_it_would_use_again():
    model = create_model(commit=9)
    add_chunks(model.files, DIRECTORY, (2, 1), (4, 1), (5, 1))
    take_backup(model)
    model.files.crash()
    restore(model.files, TO, FOLDER, NEW, PAYLOAD, 77)
    model.files.crash()

    restored = ArchiveFolder.of(model.files, FOLDER)
    assert [chunk_name((2, 1)), chunk_name((4, 1))] == restored.names()
    assert encoded((4, 1)) == model.files.content(restored.path(chunk_name((4, 1))))


def test_a_backup_ends_at_a_later_entry_if_a_chunk_is_replaced_during_the_copy():
    model = create_model(commit=9)
    folder = add_chunks(model.files, DIRECTORY, (2, 1))

    def change_archive(file):
        if file.name.endswith(chunk_name((2, 1))):
            add_chunks(model.files, DIRECTORY, (3, 1), (3, 2))
        elif file.name.endswith(chunk_name((3, 1))):
            add_chunks(model.files, DIRECTORY, (3, 3))
            folder.remove([chunk_name((3, 2))])
            save(model, 11)

    assert 11 == take_backup(model, on_file=change_archive).manifest.end.index
    assert chunk_name((3, 3)) in ArchiveFolder.of(model.files, TO).names()


def test_a_damaged_chunk_is_found_in_a_data_directory_and_in_a_backup():
    model = create_model(commit=9, stop=True)
    path = add_chunks(model.files, DIRECTORY, (2, 1)).path(chunk_name((2, 1)))
    assert () == inspect_archive(model.files, DIRECTORY)
    take_backup(model)
    model.files.flip_bit(path.replace(DIRECTORY, TO, 1), 100)
    assert 1 == len(check_backup(model.files, TO).damage)

    model.files.flip_bit(path, 100)
    model.files.empty(TO)
    (damage,) = inspect_archive(model.files, DIRECTORY)
    assert damage.startswith(f"{path} is damaged")
    assert (chunk_name((2, 1)),) == take_backup(model).missing_chunks
    assert () == check_backup(model.files, TO).damage
    assert [] == ArchiveFolder.of(model.files, TO).names()


def test_a_backup_reports_the_chunks_that_the_member_lacks():
    model = create_model(commit=9)
    folder = add_chunks(model.files, DIRECTORY, (2, 1))
    folder.write_lines(MISSING_NAME, [chunk_name((2, 1)), chunk_name((2, 2))])

    assert (chunk_name((2, 2)),) == take_backup(model).missing_chunks
    check = check_backup(model.files, TO)
    assert ((), (chunk_name((2, 2)),)) == (check.damage, check.missing_chunks)


def test_a_cached_piece_is_read_only_if_that_needs_no_disk_access():
    name, content, files = chunk_name((2, 1)), encoded((2, 1)), FaultyFiles(seed=0)
    folder = add_chunks(files, DIRECTORY)
    folder.write(name, [content])

    assert Piece(name, len(content), 10, content[10:30]) == folder.read_cached_piece(name, 10, 20)
    files.cold = True
    with pytest.raises(BlockingIOError):
        folder.read_cached_piece(name, 10, 20)


def test_a_copy_that_loses_its_source_within_one_write_leaves_no_file():
    name, content, files = chunk_name((2, 1)), encoded((2, 1)), FaultyFiles(seed=0)
    folder = add_chunks(files, DIRECTORY)
    pieces = [Piece(name, len(content), 0, content[:2000]), Piece(name, 0, 2000, b"")]

    assert [] == folder.write_pieces(pieces, 1)
    assert [] == files.list(folder.directory)


@pytest.mark.parametrize("changes", range(7))
def test_a_power_cut_during_a_copy_leaves_the_whole_chunk_or_nothing(changes):
    name, content = chunk_name((2, 1)), encoded((2, 1))
    for seed in range(10):
        files = FaultyFiles(seed=seed)
        folder = add_chunks(files, DIRECTORY)
        files.stop_after(changes)
        try:
            folder.write_pieces([Piece(name, len(content), 0, content[:2000])], 1)
            folder.write_pieces([Piece(name, len(content), 2000, content[2000:])], 1)
            folder.sync()
            allowed = [[content]]
        except PowerCut:
            allowed = [[content], []]
        files.crash()
        names = folder.recover()
        assert [files.content(folder.path(name)) for name in names] in allowed
        assert names == files.list(folder.directory)
