"""A restored directory has the backup's log, one additional configuration, and a new identity."""

import pytest

from chaos.doubles.fault_injection import FaultyFiles, PowerCut
from dledger_py.backup.backup import NotEmpty
from dledger_py.backup.inspection import Severity, inspect
from dledger_py.backup.manifest import BadBackup, Manifest
from dledger_py.backup.restore import restore
from dledger_py.storage import Corrupt, HardState, Identity, RecoveryResult, recover
from dledger_py.storage.formats import KIND_CONFIG, SEGMENT_HEADER_BYTES
from dledger_py.storage.snapshots import open_snapshots
from tests.storage.backups import FOLDER, NEW, PAYLOAD, TO, create_model, segments_of, take_backup
from tests.storage.log_harness import CONFIGURATION, ME, Entries, Entry, all_entries


def backed_up(
    *, commit: int = 9, snapshot: int = 0, drop: int = 0
) -> tuple[FaultyFiles, Manifest, Entries]:
    model = create_model(commit=commit, snapshot=snapshot)
    if drop:
        model.drop(drop)
    entries = all_entries(model.opened.log)[: commit + 1 - model.opened.log.first_index]
    manifest = take_backup(model).manifest
    model.opened.close()
    return model.files, manifest, entries


def opened(files: FaultyFiles, folder: str = FOLDER, identity: Identity = NEW) -> RecoveryResult:
    return recover(files, folder, identity, 700)


@pytest.mark.parametrize("commit", range(1, 12))
def test_restored_log_is_the_backup_plus_one_configuration(commit: int) -> None:
    files, _manifest, entries = backed_up(commit=commit)
    end = restore(files, TO, FOLDER, NEW, PAYLOAD, 77)
    found = opened(files)

    # The member that was backed up had seen term 4.
    config_entry = Entry(commit + 1, 5, KIND_CONFIG, PAYLOAD)
    assert (*entries, config_entry) == all_entries(found.log)
    assert (commit + 1, 5, found.log.end_position) == (end.index, end.term, end.position)
    assert HardState(5, None, commit + 1) == found.hard_state
    assert (77, False) == (found.directory_id.number, found.directory_id.predates_id)
    assert ((commit + 1, PAYLOAD),) == found.configurations
    assert (None, False) == (found.torn_tail, found.created)


def test_restored_logs_are_identical_on_all_members() -> None:
    files, _manifest, _entries = backed_up(snapshot=8)
    for number in range(3):
        identity = Identity(cluster="c", group="g", member=f"n{number}")
        restore(files, TO, f"m{number}", identity, PAYLOAD, 100 + number)
    first, *others = ([files.content(p) for p in segments_of(files, f"m{n}")] for n in range(3))

    assert len(first) > 2
    for other in others:
        assert [content[SEGMENT_HEADER_BYTES:] for content in first] == [
            content[SEGMENT_HEADER_BYTES:] for content in other
        ]
        assert first != other  # The headers identify the member.


def test_inspecting_a_restored_directory_finds_no_problems() -> None:
    files, _manifest, _entries = backed_up(snapshot=8)
    restore(files, TO, FOLDER, NEW, PAYLOAD, 77)
    found = inspect(files, FOLDER)

    assert (NEW, (), PAYLOAD) == (found.identity, found.findings, found.configuration)
    assert all(segment.followed for segment in found.segments[:-1])
    assert found.segments[-1].end_position == found.segments[-1].watermark_position
    body = open_snapshots(files, f"{FOLDER}/snapshots", NEW).read(8).body
    assert b"state" * 300 == body


def test_restored_log_accepts_appends_and_rolls_segments() -> None:
    files, _manifest, entries = backed_up()
    restore(files, TO, FOLDER, NEW, PAYLOAD, 77)
    found = opened(files)
    more = tuple(Entry(11 + at, 6, 1, b"m" * 400) for at in range(4))
    found.log.write([found.log.encode(more)])
    found.close()

    assert (*entries, Entry(10, 5, KIND_CONFIG, PAYLOAD), *more) == all_entries(opened(files).log)


def test_a_trimmed_log_is_restored_with_its_snapshot_and_configuration() -> None:
    files, manifest, entries = backed_up(snapshot=9, drop=6)
    restore(files, TO, FOLDER, NEW, PAYLOAD, 77)
    found = opened(files)

    assert manifest.start == found.log.start
    assert 1 < found.log.first_index
    assert (*entries, Entry(10, 5, KIND_CONFIG, PAYLOAD)) == all_entries(found.log)
    assert (CONFIGURATION, (10, PAYLOAD)) == found.configurations


def test_corrupt_backup_is_rejected_before_anything_is_created() -> None:
    files, manifest, _entries = backed_up(snapshot=8)
    for listed in manifest.files:
        damaged = files.copy(listed.name)
        damaged.flip_bit(f"{TO}/{listed.name}", listed.size_bytes // 2)
        with pytest.raises(
            BadBackup,
            match=f"{listed.name}: checksum does not match the manifest",
        ):
            restore(damaged, TO, FOLDER, NEW, PAYLOAD, 77)
        assert FOLDER not in damaged._directories


def test_restore_into_a_directory_in_use_is_rejected() -> None:
    files, _manifest, _entries = backed_up()
    restore(files, TO, FOLDER, NEW, PAYLOAD, 77)
    before = {name: files.content(f"{FOLDER}/{name}") for name in files.list(FOLDER)}
    with pytest.raises(NotEmpty, match="new is not empty"):
        restore(files, TO, FOLDER, NEW, PAYLOAD, 78)

    assert before == {name: files.content(f"{FOLDER}/{name}") for name in files.list(FOLDER)}


def test_an_interrupted_restore_is_never_opened_and_can_be_repeated() -> None:
    """Whenever the power fails, the directory is either rejected, still empty, or complete."""
    whole, _manifest, entries = backed_up(snapshot=8)
    seen = {"refused": 0, "nothing": 0, "whole": 0}
    for seed in range(6):
        changes = 0
        while True:
            files = whole.copy(f"{seed}/{changes}")
            files.stop_after(changes)
            try:
                restore(files, TO, FOLDER, NEW, PAYLOAD, 77)
            except PowerCut:
                done = False
            else:
                done = True
            files.crash()
            again = files.copy("again")
            how = check_restored(files, entries)
            if how != "whole":
                restore(again, TO, FOLDER, NEW, PAYLOAD, 77)
                assert "whole" == check_restored(again, entries)
            seen[how] += 1
            if done:
                assert "whole" == how
                break
            changes += 1

    assert seen["refused"] > 100
    assert seen["whole"] > 6  # Some crashes happen after the last step.


def check_restored(files: FaultyFiles, entries: Entries) -> str:
    looked = inspect(files, FOLDER) if any_log(files) else None
    try:
        found = opened(files)
    except Corrupt:
        assert looked is not None
        assert Severity.DAMAGE in {finding.severity for finding in looked.findings}
        return "refused"
    if found.created:  # The first file had no header yet, so the directory is effectively empty.
        assert 0 == found.log.last_index
        return "nothing"
    assert (*entries, Entry(10, 5, KIND_CONFIG, PAYLOAD)) == all_entries(found.log)
    assert (HardState(5, None, 10), 77) == (found.hard_state, found.directory_id.number)
    return "whole"


def any_log(files: FaultyFiles) -> bool:
    return FOLDER in files._directories and bool(segments_of(files, FOLDER))


def test_restored_member_has_a_different_identity_from_the_original() -> None:
    files, _manifest, _entries = backed_up()
    restore(files, TO, FOLDER, ME, PAYLOAD, 77)
    old = recover(files, "data", ME, 700)
    new = recover(files, FOLDER, ME, 700)

    assert old.directory_id.number != new.directory_id.number
    assert old.hard_state.term < new.hard_state.term
