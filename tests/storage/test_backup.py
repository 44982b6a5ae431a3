"""A backup contains the committed log, even if the member writes, truncates or trims meanwhile."""

import pytest

from chaos.doubles.fault_injection import FaultyFiles, PowerCut
from dledger_py.backup.backup import (
    BackupError,
    NotEmpty,
    back_up,
    check_backup,
    is_backup,
    read_manifest,
)
from dledger_py.backup.inspection import NoLog, dump
from dledger_py.backup.manifest import MANIFEST_NAME, UNFINISHED_NAME, BadBackup
from dledger_py.storage import Corrupt, recover
from dledger_py.storage.formats import KIND_CONFIG, End
from dledger_py.storage.snapshots import open_snapshots
from tests.storage.backups import (
    TAKEN,
    TO,
    create_model,
    end_at,
    save,
    segments_of,
    take_backup,
)
from tests.storage.log_harness import (
    CONFIGURATION,
    DIRECTORY,
    ME,
    Entry,
    LogModel,
    all_entries,
    open_log,
)


def indices(files: FaultyFiles) -> list[int]:
    return [entry.index for entry in dump(files, TO)]


@pytest.mark.parametrize("commit", range(1, 12))
@pytest.mark.parametrize("stop", [False, True])
def test_backup_contains_only_committed_entries(commit: int, stop: bool) -> None:
    model = create_model(commit=commit, stop=stop)
    end = End(0, 0, 0, 0) if stop else end_at(model, commit)
    model.files.trace.clear()
    made = take_backup(model)
    manifest = made.manifest

    assert (commit, 11 - commit) == (manifest.end.index, made.left_out)
    assert stop or end == manifest.end
    assert (ME, 4, commit, 0, TAKEN) == (
        manifest.identity,
        manifest.term,
        manifest.committed,
        manifest.snapshot,
        manifest.taken,
    )
    assert [] == [line for line in model.files.trace if f" {DIRECTORY}" in line]
    assert list(range(1, commit + 1)) == indices(model.files)
    for path in segments_of(model.files, TO):
        copy, whole = (
            model.files.content(file_path) for file_path in (path, path.replace(TO, DIRECTORY))
        )
        assert whole[4096:].startswith(copy[4096:])
    found = check_backup(model.files, TO)
    assert ((), manifest) == (found.damage, found.manifest)


def test_member_cannot_start_on_a_backup_directory() -> None:
    model = create_model(commit=9)
    take_backup(model)

    with pytest.raises(Corrupt, match=r"the hard state file .* is missing"):
        recover(model.files, TO, ME, 700)


def test_snapshot_proves_the_commit_index_and_is_included_in_the_backup() -> None:
    model = create_model(commit=3, snapshot=8)
    manifest = take_backup(model).manifest

    assert (8, 8, 8) == (manifest.end.index, manifest.committed, manifest.snapshot)
    copy = open_snapshots(model.files, f"{TO}/snapshots", ME).read(8)
    assert (b"state" * 300, 8) == (copy.body, copy.place.index)


def test_backup_waits_until_a_running_members_entries_are_known_to_be_committed() -> None:
    model = create_model(commit=3)
    waits = []

    def keep_waiting() -> bool:
        waits.append(len(waits))
        if len(waits) == 3:
            save(model, 11)
        return True

    assert 11 == take_backup(model, keep_waiting=keep_waiting).manifest.end.index
    assert 3 == len(waits)


def test_a_stopped_member_is_not_waited_for() -> None:
    model = create_model(commit=3, stop=True)

    def keep_waiting() -> bool:
        raise AssertionError("a stopped member must not be waited for")

    assert 3 == take_backup(model, keep_waiting=keep_waiting).manifest.end.index


def test_the_whole_log_of_a_stopped_member_can_be_copied() -> None:
    model = create_model(commit=3, stop=True)
    made = take_backup(model, whole=True)

    assert (11, 3, 0) == (made.manifest.end.index, made.manifest.committed, made.left_out)
    assert list(range(1, 12)) == indices(model.files)


def test_copying_the_whole_log_of_a_running_member_is_rejected() -> None:
    model = create_model(commit=3)

    with pytest.raises(BackupError, match="is in use by a running member"):
        take_backup(model, whole=True)
    assert TO not in model.files._directories


def test_truncations_and_writes_during_a_backup_do_not_matter() -> None:
    model = create_model(commit=7)
    wanted = [bytes(e.raw) for e in model.opened.log.read(1, 10_000)][:7]
    files = []

    def on_file(file) -> None:
        files.append(file.name)
        if len(files) == 1:
            model.truncate(8, 5, 900, 901, 902)

    assert 7 == take_backup(model, on_file=on_file).manifest.end.index
    joined = b"".join(model.files.content(path)[4096:] for path in segments_of(model.files, TO))
    assert b"".join(wanted) == joined


def test_backup_restarts_if_the_log_is_trimmed_meanwhile() -> None:
    model = create_model(commit=9, snapshot=9)
    dropped = []

    def on_file(file) -> None:
        if not dropped and file.name.endswith(".log"):
            model.drop(6)
            dropped.append(model.opened.log.first_index)

    manifest = take_backup(model, on_file=on_file).manifest

    assert 1 < dropped[0] == manifest.start.index + 1
    assert list(range(dropped[0], 10)) == indices(model.files)
    assert () == check_backup(model.files, TO).damage
    # The members come from the file that replaces the trimmed entries.
    assert ("n0", "n1") == manifest.members
    assert f"configuration-{CONFIGURATION[0]:020d}" in [file.name for file in manifest.files]


def test_a_backup_that_restarts_closes_every_file_that_it_created(monkeypatch) -> None:
    model = create_model(commit=9, snapshot=9)
    created, create = [], FaultyFiles.create

    def record(files, path):
        file = create(files, path)
        if path.startswith(TO):
            created.append(file)
        return file

    def trim(file) -> None:
        if file.name.endswith(".log") and model.opened.log.first_index == 1:
            model.drop(6)

    monkeypatch.setattr(FaultyFiles, "create", record)
    manifest = take_backup(model, on_file=trim).manifest

    assert len(created) > len(manifest.files) + 1
    assert [] == [file.path for file in created if not file._closed]


def test_manifest_lists_the_members_as_of_the_last_backed_up_entry() -> None:
    model = LogModel(FaultyFiles())
    model.open()
    log = model.opened.log
    for index in range(1, 9):
        kind = KIND_CONFIG if index in (3, 6) else 1
        log.write([log.encode([Entry(index, 1, kind, b"of %d" % index)])])
    memberships = []
    for commit in (2, 5, 6, 8):
        save(model, commit)
        made = back_up(
            model.files,
            DIRECTORY,
            f"to {commit}",
            taken=TAKEN,
            members_of=lambda p: (p.decode(),),
        )
        memberships.append(made.manifest.members)

    assert [(), ("of 3",), ("of 6",), ("of 6",)] == memberships


def test_a_backup_of_a_trimmed_log_needs_a_snapshot() -> None:
    model = create_model(commit=9)
    model.drop(6)

    with pytest.raises(BackupError, match="no snapshot covers the earlier entries"):
        take_backup(model)


@pytest.mark.parametrize("path", [f"{DIRECTORY}/{0:020d}.log", f"{DIRECTORY}/hard-state"])
def test_a_damaged_log_is_not_backed_up(path: str) -> None:
    model = create_model(commit=9, stop=True)
    for offset in (100, 2148, 4096 + 50):
        model.files.flip_bit(path, offset)

    with pytest.raises(Corrupt):
        take_backup(model)
    with pytest.raises((NoLog, BadBackup)):
        read_manifest(model.files, TO)


def test_log_with_missing_committed_entries_is_corrupt() -> None:
    model = create_model(commit=11, stop=True)
    last = segments_of(model.files, DIRECTORY)[-1]
    model.files.put(last, model.files.content(last)[:-3])

    with pytest.raises(Corrupt, match="the log ends with entry 10, but entry 11 is committed"):
        take_backup(model)


def test_a_damaged_snapshot_is_not_copied() -> None:
    model = create_model(commit=9, snapshot=9, stop=True)
    model.files.flip_bit(f"{DIRECTORY}/snapshots/{9:020d}.snapshot", 4096 + 700)

    with pytest.raises(Corrupt, match="CRC of the snapshot body"):
        take_backup(model)


def test_any_flipped_bit_of_a_backup_is_found() -> None:
    model = create_model(commit=9, snapshot=8)
    manifest = take_backup(model).manifest
    for listed in manifest.files:
        for offset in range(0, listed.size_bytes, 97):
            files = model.files.copy(offset)
            files.flip_bit(f"{TO}/{listed.name}", offset)
            (line,) = check_backup(files, TO).damage
            assert f"{TO}/{listed.name}: checksum does not match the manifest" == line


def test_missing_and_short_files_of_a_backup_are_reported() -> None:
    model = create_model(commit=9)
    first, second, *_more = [file.name for file in take_backup(model).manifest.files]
    model.files.forget(f"{TO}/{first}")
    content = model.files.content(f"{TO}/{second}")
    model.files.put(f"{TO}/{second}", content[:-1])

    assert (
        f"{TO}/{first}: file is missing",
        f"{TO}/{second}: wrong size: {len(content) - 1} bytes (expected {len(content)})",
    ) == check_backup(model.files, TO).damage


def test_modified_manifest_is_rejected() -> None:
    model = create_model(commit=9)
    take_backup(model)
    path = f"{TO}/{MANIFEST_NAME}"
    content = model.files.content(path)
    for old, new, reason in [
        (b'"committed": 9', b'"committed": 8', "was changed after the backup was taken"),
        (b'"version": 1', b'"version": 2', "unsupported backup version 2"),
        (b'"index"', b'"inde"', "not a backup manifest"),
        (b"{", b"[", "not a backup manifest"),
    ]:
        assert old in content
        model.files.put(path, content.replace(old, new))
        with pytest.raises(BadBackup, match=reason):
            read_manifest(model.files, TO)


def test_an_unfinished_backup_is_not_a_backup() -> None:
    whole = create_model(commit=9, snapshot=8, stop=True)
    ends = {False: 0, True: 0}
    for seed in range(6):
        changes = 0
        while True:
            files = whole.files.copy(f"{seed}/{changes}")
            before = {path: files.content(path) for path in segments_of(files, DIRECTORY)}
            model = LogModel(files)
            files.stop_after(changes)
            try:
                take_backup(model)
            except PowerCut:
                files.crash()
                done = False
            else:
                files.crash()
                done = True
            assert before == {path: files.content(path) for path in before}
            ends[check_stopped(files)] += 1
            if done:
                assert check_stopped(files)
                break
            changes += 1

    assert ends[False] > 100
    assert ends[True] >= 6


def check_stopped(files: FaultyFiles) -> bool:
    """Return whether a backup exists, and check that it is complete if it does."""
    try:
        found = check_backup(files, TO)
    except NoLog, BadBackup:
        return False
    assert () == found.damage
    assert 9 == found.manifest.end.index
    return True


def test_a_backup_needs_a_new_or_empty_directory() -> None:
    model = create_model(commit=9)
    take_backup(model)
    with pytest.raises(NotEmpty, match="backup is not empty"):
        take_backup(model)

    model.files.rename(f"{TO}/{MANIFEST_NAME}", f"{TO}/{UNFINISHED_NAME}")
    with pytest.raises(NotEmpty, match="an unfinished backup; remove it"):
        take_backup(model)
    with pytest.raises(BadBackup, match="is unfinished; take another one"):
        read_manifest(model.files, TO)
    assert is_backup(model.files, TO)
    assert not is_backup(model.files, DIRECTORY)


def test_a_log_without_committed_entries_is_not_backed_up() -> None:
    model = create_model(commit=0)

    with pytest.raises(BackupError, match="no entry is known to be committed"):
        take_backup(model)
    with pytest.raises(NoLog, match="directory nowhere does not exist"):
        back_up(model.files, "nowhere", TO, taken=TAKEN, members_of=lambda payload: ())
    model.files.make_directory("empty")
    with pytest.raises(NoLog, match="directory empty contains no log"):
        back_up(model.files, "empty", TO, taken=TAKEN, members_of=lambda payload: ())


def test_a_backup_does_not_change_the_member() -> None:
    model = create_model(commit=9)
    take_backup(model)
    model.append(5, 300)
    model.opened.close()
    again = open_log(model.files)

    assert 12 == len(all_entries(again.log))
