"""Repairing a log from other members either restores all corrupt entries or changes nothing."""

import pytest

from chaos.doubles.fault_injection import FaultyFiles, PowerCut
from dledger_py.storage import BadBatch, Corrupt, DirectoryInUse, HardState, WrongIdentity
from dledger_py.storage.formats import (
    HEADER_BLOCK_BYTES,
    Identity,
    segment_name,
)
from dledger_py.storage.repair import REPAIR_NAME, ConflictingEntries, open_repair
from tests.storage.log_harness import (
    DIRECTORY,
    ME,
    LogModel,
    all_entries,
    open_log,
    segments_of,
    small_model,
)

HARD_STATE = f"{DIRECTORY}/hard-state"


def log_bytes(files: FaultyFiles) -> bytes:
    """Return the bytes that an intact member would serve, assuming its whole log is committed."""
    opened = open_log(files.copy("bytes"))
    return bytes(opened.log.read_bytes(0, opened.log.end_position))


def repair_all(files: FaultyFiles, raw: bytes, piece_bytes: int = 97) -> int:
    """Repair the log from `raw` in small pieces, and return the number of bytes requested."""
    asked = 0
    repair = open_repair(files, DIRECTORY, ME)
    try:
        for segment_repair in repair.segment_repairs:
            segment_repair.begin()
            while not segment_repair.complete:
                piece = raw[
                    segment_repair.next_position : segment_repair.next_position + piece_bytes
                ]
                assert piece, "more is wanted than the others have"
                asked += len(piece)
                segment_repair.append_bytes(piece)
            segment_repair.finish()
    finally:
        repair.close()
    return asked


def contents(files: FaultyFiles) -> dict[str, bytes]:
    """Return the entry bytes of all segments, which must be the same on every member."""
    names = (name for name in files.list(DIRECTORY) if name.endswith(".log"))
    return {name: files.content(f"{DIRECTORY}/{name}")[HEADER_BLOCK_BYTES:] for name in names}


def refuses(files: FaultyFiles) -> Corrupt | None:
    try:
        open_log(files).close()
    except Corrupt as error:
        return error
    return None


@pytest.mark.parametrize("persisted", [False, True])
def test_flipped_bit_in_any_entry_is_repaired_exactly(persisted: bool) -> None:
    model = small_model(persisted=persisted)
    raw, whole = log_bytes(model.files), contents(model.files)
    repaired = 0
    for path in segments_of(model):
        # 7 and 40 are coprime, so every byte of the entry header is covered.
        for offset in range(HEADER_BLOCK_BYTES, len(model.files.content(path)), 7):
            files = model.files.copy(offset)
            files.flip_bit(path, offset, offset % 8)
            if refuses(files.copy("look")) is None:
                continue
            repaired += 1
            asked = repair_all(files, raw)

            assert refuses(files) is None
            assert whole == contents(files)
            assert asked <= len(raw) // 2 + 97, "what is good here was fetched all the same"

    assert repaired > 200


def test_damage_in_several_places_is_repaired_and_good_entries_are_not_fetched() -> None:
    model = LogModel(FaultyFiles())
    model.open()
    for size in range(100, 130):
        model.append(1, size)
    model.idle()
    model.files.kill()
    files, raw, whole = model.files, log_bytes(model.files), contents(model.files)
    first, second, *_others, last = segments_of(model)
    for path, offset in ((first, 60), (second, 10), (second, 500), (last, 44)):
        files.flip_bit(path, HEADER_BLOCK_BYTES + offset)
    asked = repair_all(files, raw)

    assert refuses(files) is None
    assert whole == contents(files)
    assert asked < 4 * (170 + 97)
    assert model.states[-1] == all_entries(open_log(files).log)


@pytest.mark.parametrize("what", ["header", "gone", "short", "empty"])
def test_lost_middle_file_is_repaired_by_extending_the_previous_file(what: str) -> None:
    model = small_model(persisted=True)
    files, raw = model.files, log_bytes(model.files)
    first, middle, last = segments_of(model)
    if what == "header":
        files.flip_bit(middle, 20)
    elif what == "gone":
        files.forget(middle)
    elif what == "short":
        files.put(middle, files.content(middle)[:-30])
    else:
        files.put(middle, b"")
    assert refuses(files) is not None
    repair_all(files, raw)

    assert refuses(files) is None
    assert model.states[-1] == all_entries(open_log(files).log)
    kept = [first, middle, last] if what == "short" else [first, last]
    assert kept == segments_of(model)


@pytest.mark.parametrize("damage", ["entry", "header"])
def test_repair_can_be_repeated_after_a_power_cut_at_any_point(damage: str) -> None:
    model = small_model(persisted=True)
    raw = log_bytes(model.files)
    first, middle, last = segments_of(model)
    for path, offset in ((first, 4200), (middle, 20 if damage == "header" else 4300), (last, 4140)):
        model.files.flip_bit(path, offset)
    cuts = 0
    for seed in range(4):
        changes = 0
        while True:
            files = model.files.copy(f"{seed}/{changes}")
            files.stop_after(changes)
            try:
                repair_all(files, raw)
            except PowerCut:
                cuts += 1
                files.crash()
                repair_all(files, raw)
            else:
                break
            finally:
                changes += 1
            assert refuses(files) is None
            assert model.states[-1] == all_entries(open_log(files).log)

    assert cuts > 40


def test_wrong_bytes_are_rejected_and_correct_bytes_are_accepted_afterwards() -> None:
    model = small_model(persisted=True)
    files, raw, whole = model.files, log_bytes(model.files), contents(model.files)
    files.flip_bit(segments_of(model)[1], HEADER_BLOCK_BYTES + 70)
    repair = open_repair(files, DIRECTORY, ME)
    (segment_repair,) = repair.segment_repairs
    segment_repair.begin()
    at = segment_repair.next_position
    for wrong in (raw[at + 1 : at + 900], bytes(200), _flipped(raw[at : at + 2000])):
        with pytest.raises(BadBatch):
            segment_repair.append_bytes(wrong)
        assert at == segment_repair.next_position
    segment_repair.append_bytes(b"\0" + raw[at + 1 : at + 7])
    # The first piece was wrong, which is detected only when the rest arrives.
    with pytest.raises(BadBatch):
        segment_repair.append_bytes(raw[at + 7 :])
    assert at == segment_repair.next_position
    segment_repair.append_bytes(raw[at : at + 7])
    segment_repair.append_bytes(raw[at + 7 :])
    segment_repair.finish()
    repair.close()

    assert refuses(files) is None
    assert whole == contents(files)


def _flipped(raw: bytes) -> bytes:
    return raw[:100] + bytes([raw[100] ^ 1]) + raw[101:]


def test_the_last_file_must_reach_the_durable_watermark() -> None:
    model = small_model(persisted=True)
    files, raw = model.files, log_bytes(model.files)
    last = segments_of(model)[-1]
    for offset in range(HEADER_BLOCK_BYTES, len(files.content(last)), 20):
        files.flip_bit(last, offset)
    repair = open_repair(files, DIRECTORY, ME)
    (segment_repair,) = repair.segment_repairs
    segment_repair.begin()
    segment_repair.append_bytes(raw[segment_repair.next_position : -70])

    assert not segment_repair.complete
    segment_repair.append_bytes(raw[segment_repair.next_position :])
    assert segment_repair.complete
    segment_repair.finish()
    repair.close()
    assert refuses(files) is None


def of_another_term(term: int, *sizes: int) -> bytes:
    """Return the first two entries of `small_model`, followed by entries from another term."""
    model = LogModel(FaultyFiles())
    model.open()
    model.append(1, 100, 0)
    model.append(term, *sizes)
    return log_bytes(model.files)


def test_committed_entry_from_a_later_term_replaces_an_uncommitted_tail() -> None:
    """The entries below the watermark conflict with it, so they were not committed."""
    model = LogModel(FaultyFiles())
    model.open()
    model.append(1, 100, 0, 200, 90, 80)
    model.idle()
    model.files.kill()
    files = model.files
    (path,) = segments_of(model)
    files.flip_bit(path, HEADER_BLOCK_BYTES + 140 + 40 + 60)
    repair_all(files, of_another_term(7, 30))
    opened = open_log(files)

    assert [(1, 1), (3, 7)] == list(opened.log.terms)
    assert 3 == opened.log.last_index


def test_entries_of_a_later_term_raise_the_term() -> None:
    """A member whose log is ahead of its term would never be able to start again."""
    model = LogModel(FaultyFiles())
    model.open()
    model.append(1, 100, 0, 200, 90, 80)
    model.opened.hard_state_file.save(6, "n2", 2)
    model.idle()
    model.files.kill()
    files = model.files
    (path,) = segments_of(model)
    files.flip_bit(path, HEADER_BLOCK_BYTES + 140 + 40 + 60)
    repair_all(files, of_another_term(7, 30))
    files.crash()

    assert HardState(7, None, 2) == open_log(files).hard_state


def test_vote_is_kept_if_the_term_is_not_raised() -> None:
    model = small_model(persisted=True)
    raw, files = log_bytes(model.files), model.files
    before = open_log(files.copy("look")).hard_state
    files.flip_bit(segments_of(model)[-1], HEADER_BLOCK_BYTES + 50)
    repair_all(files, raw)

    assert before == open_log(files).hard_state


def test_committed_entries_that_do_not_lead_to_the_next_file_are_a_contradiction() -> None:
    model = small_model(persisted=True)
    files = model.files
    first = segments_of(model)[0]
    files.flip_bit(first, HEADER_BLOCK_BYTES + 140 + 40 + 60)
    before = files.content(first)
    repair = open_repair(files, DIRECTORY, ME)
    (segment_repair,) = repair.segment_repairs
    segment_repair.begin()
    with pytest.raises(ConflictingEntries):
        segment_repair.append_bytes(
            of_another_term(1, 600, 20, 300)[segment_repair.next_position :]
        )
    repair.close()

    assert before == files.content(first)


@pytest.mark.parametrize("what", ["hard state", "first header", "last header", "last file"])
def test_damage_that_other_members_cannot_repair_is_rejected(what: str) -> None:
    model = small_model(persisted=True)
    files = model.files
    first, _middle, last = segments_of(model)
    match what:
        case "hard state":
            for offset in range(0, 8192, 2048):
                files.flip_bit(HARD_STATE, offset + 20)
        case "first header":
            files.flip_bit(first, 20)
        case "last header":
            files.flip_bit(last, 20)
        case _:
            files.forget(last)
    before = {path: files.content(path) for path in segments_of(model)}
    with pytest.raises(Corrupt) as refused:
        open_repair(files, DIRECTORY, ME)

    assert "Nothing was changed" in str(refused.value)
    assert before == {path: files.content(path) for path in segments_of(model)}
    files.lock(f"{DIRECTORY}/LOCK").release()  # The lock was released.


def test_a_trimmed_log_is_repaired_too() -> None:
    model = LogModel(FaultyFiles())
    model.open()
    for size in range(100, 130):
        model.append(1, size)
    raw = log_bytes(model.files.copy("whole"))
    model.drop(20)
    model.idle()
    model.files.kill()
    files, whole = model.files, contents(model.files)
    path = segments_of(model)[0]
    assert path != f"{DIRECTORY}/{segment_name(0)}"
    files.flip_bit(path, HEADER_BLOCK_BYTES + 60)
    repair_all(files, raw)

    assert refuses(files) is None
    assert whole == contents(files)


def test_intact_foreign_and_locked_logs_are_left_unchanged() -> None:
    model = small_model(persisted=True)
    repair = open_repair(model.files, DIRECTORY, ME)
    with pytest.raises(DirectoryInUse):
        open_repair(model.files, DIRECTORY, ME)
    repair.close()
    with pytest.raises(WrongIdentity):
        open_repair(model.files, DIRECTORY, Identity(cluster="c", group="g", member="n1"))

    assert () == repair.segment_repairs
    assert REPAIR_NAME not in model.files.list(DIRECTORY)


def test_an_unreadable_sector_is_repaired_like_a_corrupt_one() -> None:
    model = small_model(persisted=True)
    files, raw, whole = model.files, log_bytes(model.files), contents(model.files)
    middle = segments_of(model)[1]

    class Failing:
        """A file system on which reading the middle file's entries fails until it is replaced."""

        broken = True

        def __getattr__(self, name):
            return getattr(files, name)

        def rename(self, path, to):
            self.broken = self.broken and to != middle
            files.rename(path, to)

        def open(self, path, *, write=False):
            file = files.open(path, write=write)
            return _Unreadable(file) if path == middle and self.broken else file

    failing = Failing()
    repair_all(failing, raw)

    assert not failing.broken
    assert refuses(files) is None
    assert whole == contents(files)


class _Unreadable:
    def __init__(self, file):
        self._file = file

    def __getattr__(self, name):
        return getattr(self._file, name)

    def pread_into(self, buffer, offset, *, nowait=False):
        raise OSError(5, "Input/output error")
