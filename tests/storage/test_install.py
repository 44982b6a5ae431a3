"""A copy of another member's log replaces the local log atomically."""

import pytest
from attrs import evolve
from crc32c import crc32c
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from chaos.doubles.fault_injection import FaultyFiles, PowerCut
from dledger_py.storage import BadBatch, Corrupt, open_snapshots
from dledger_py.storage.formats import End
from dledger_py.storage.incoming import BadSnapshot, begin_incoming, open_incoming
from dledger_py.storage.install_format import (
    Marker,
    Phase,
    decode_marker,
    encode_marker,
)
from dledger_py.storage.log_replacement import (
    INSTALL_NAME,
    drop_installation,
    is_marked_for_replacement,
    mark_for_replacement,
)
from dledger_py.storage.snapshots import SnapshotSummary
from tests.storage.log_harness import DIRECTORY, ME, LogModel, all_entries, open_log

BEFORE = (3, b"others")
BODY = b"state of the machine|" * 200


class Source:
    """A source member with a trimmed log and a snapshot in the middle of that log."""

    def __init__(self) -> None:
        model = LogModel(FaultyFiles())
        model.open()
        for number in range(30):
            model.append(1 + number // 10, 90 + number)
        log = model.opened.log
        model.drop(12)
        self.log = log
        self.start = log.start
        self.entries = all_entries(log)
        self.raw = bytes(log.read_bytes(log.first_position, log.end_position - log.first_position))
        (entry,) = log.read(25, 1)
        (following,) = log.read(26, 1)
        place = End(
            index=25,
            term=entry.term,
            position=following.position,
            crc=int.from_bytes(following.raw[32:36], "big"),
        )
        self.snapshot = SnapshotSummary(place=place, body_bytes=len(BODY), body_crc=crc32c(BODY))

    def bytes_from(self, position: int, size: int) -> bytes:
        at = position - self.start.position
        return self.raw[at : at + size]


SOURCE = Source()


def behind(seed: int | str = 0) -> FaultyFiles:
    """Create a member that has a vote and five entries, two of which no other member has."""
    model = LogModel(FaultyFiles(seed=seed))
    model.open()
    model.save(2, "n2")
    model.append(1, 90, 91, 92)
    model.append(2, 10, 11)
    model.idle()
    snapshots = open_snapshots(model.files, f"{DIRECTORY}/snapshots", ME)
    snapshots.write(End(index=2, term=1, position=261, crc=7), [b"old"])
    mark_for_replacement(model.files, DIRECTORY)
    model.opened.close()
    return model.files


def install(files: FaultyFiles, source: Source = SOURCE, piece_bytes: int = 333) -> int:
    """Resume or start a copy and finish it. Return the number of bytes that were copied."""
    copied = 0
    incoming = open_incoming(files, DIRECTORY, ME, 700)
    if incoming is None:
        incoming = begin_incoming(files, DIRECTORY, ME, source.start, BEFORE, 700)
    while incoming.last_index < source.entries[-1].index:
        raw = source.bytes_from(incoming.next_position, piece_bytes)
        copied += len(raw)
        incoming.append_bytes(raw)
    while incoming.body_bytes() < len(BODY):
        at = incoming.body_bytes()
        incoming.append_body(at, BODY[at : at + 1000])
    try:
        incoming.finish_body(source.snapshot)
    except BadSnapshot:  # A crash can leave the snapshot body in any state.
        incoming.close()
        return copied + install(files, source)
    incoming.finish(source.snapshot.place.index)
    return copied


def check_installed(files: FaultyFiles) -> None:
    opened = open_log(files)
    state = opened.hard_state
    assert SOURCE.entries == all_entries(opened.log)
    assert SOURCE.start == opened.log.start
    assert (3, None, 30) == (state.term, state.vote, state.commit)
    assert ((3, b"others"),) == opened.configurations
    snapshots = open_snapshots(files, f"{DIRECTORY}/snapshots", ME)
    assert (25,) == snapshots.indices
    assert BODY == snapshots.read(25).body
    assert not is_marked_for_replacement(files, DIRECTORY)
    log = opened.log
    log.write([log.encode([evolve(SOURCE.entries[-1], index=31, term=4)])])
    opened.close()


def test_lagging_member_installs_a_copy_and_can_append_to_it() -> None:
    files = behind()
    directory_id = files.content(f"{DIRECTORY}/birth")
    copied = install(files)

    check_installed(files)
    assert len(SOURCE.raw) == copied
    assert directory_id == files.content(f"{DIRECTORY}/birth")
    assert 31 == open_log(files).log.last_index


def test_old_log_is_kept_until_the_copy_is_complete() -> None:
    files = behind()
    incoming = begin_incoming(files, DIRECTORY, ME, SOURCE.start, BEFORE, 700)
    incoming.append_bytes(SOURCE.raw[:2000])
    incoming.close()
    opened = open_log(files)

    assert 5 == opened.log.last_index
    assert (2, "n2") == (opened.hard_state.term, opened.hard_state.vote)
    assert is_marked_for_replacement(files, DIRECTORY)


def test_a_vote_in_the_term_of_the_copy_or_a_later_one_is_kept() -> None:
    for term in (3, 9):
        files = behind()
        opened = open_log(files)
        opened.hard_state_file.save(term, "n1", 2)
        opened.close()
        install(files)
        state = open_log(files).hard_state

        assert (term, "n1", 30) == (state.term, state.vote, state.commit)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(3))
def test_a_power_cut_anywhere_leaves_the_old_log_or_the_copy(
    seed: int,
) -> None:
    changes, old, new = 0, 0, 0
    while True:
        files = behind(f"{seed}/{changes}")
        files.stop_after(changes)
        try:
            install(files)
        except PowerCut:
            files.crash()
        else:
            break
        finally:
            changes += 1
        opened = open_log(files)
        assert opened.log.last_index in (5, 30)
        next_position = is_marked_for_replacement(files, DIRECTORY)
        assert next_position == (opened.log.last_index == 5)
        opened.close()
        if next_position:
            old += 1
            install(files)
        else:
            new += 1
        check_installed(files)

    assert old > 50
    assert new > 5


def test_interrupted_copy_resumes() -> None:
    files = behind()
    incoming = begin_incoming(files, DIRECTORY, ME, SOURCE.start, BEFORE, 700)
    incoming.append_bytes(SOURCE.raw[:3000])
    incoming.append_body(0, BODY[:1500])
    incoming.close()
    files.kill()
    copied = install(files)

    check_installed(files)
    assert copied <= len(SOURCE.raw) - 3000 + 200


def test_wrong_bytes_are_rejected() -> None:
    files = behind()
    incoming = begin_incoming(files, DIRECTORY, ME, SOURCE.start, BEFORE, 700)
    for wrong in (SOURCE.raw[1:500], SOURCE.raw[:100] + b"\1" + SOURCE.raw[101:500]):
        with pytest.raises(BadBatch):
            incoming.append_bytes(wrong)
        assert SOURCE.start.position == incoming.next_position
    incoming.append_bytes(SOURCE.raw)
    for wrong_snapshot in (
        evolve(SOURCE.snapshot, body_crc=1),
        evolve(SOURCE.snapshot, place=replace(SOURCE.snapshot.place, crc=1)),
        evolve(SOURCE.snapshot, place=replace(SOURCE.snapshot.place, index=31)),
        evolve(SOURCE.snapshot, place=replace(SOURCE.snapshot.place, index=3)),
    ):
        incoming.append_body(0, BODY)
        with pytest.raises(BadSnapshot):
            incoming.finish_body(wrong_snapshot)
        assert 0 == incoming.body_bytes()
    incoming.close()
    install(files)

    check_installed(files)


def test_corrupt_copy_is_restarted() -> None:
    files = behind()
    incoming = begin_incoming(files, DIRECTORY, ME, SOURCE.start, BEFORE, 700)
    incoming.append_bytes(SOURCE.raw[:3000])
    incoming.close()
    first = min(n for n in files.list(f"{DIRECTORY}/incoming") if n.endswith(".log"))
    files.flip_bit(f"{DIRECTORY}/incoming/{first}", 4200)
    install(files)

    check_installed(files)


def test_a_whole_log_can_be_copied_without_a_snapshot() -> None:
    model = LogModel(FaultyFiles())
    model.open()
    model.append(1, 100, 200)
    raw = bytes(model.opened.log.read_bytes(0, model.opened.log.end_position))
    files = behind()
    incoming = begin_incoming(files, DIRECTORY, ME, End(0, 0, 0, 0), (0, b"us"), 700)
    incoming.append_bytes(raw)
    incoming.finish(0)

    assert all_entries(model.opened.log) == all_entries(open_log(files).log)
    assert () == open_snapshots(files, f"{DIRECTORY}/snapshots", ME).indices


def test_a_cancelled_installation_is_forgotten() -> None:
    files = behind()
    drop_installation(files, DIRECTORY)
    files.crash()

    assert not is_marked_for_replacement(files, DIRECTORY)
    assert 5 == open_log(files).log.last_index


def test_a_damaged_marker_stops_the_member() -> None:
    files = behind()
    files.flip_bit(f"{DIRECTORY}/{INSTALL_NAME}", 30)
    with pytest.raises(Corrupt, match="CRC mismatch"):
        open_log(files)


@given(
    st.sampled_from(Phase),
    st.lists(st.integers(0, 2**60), min_size=4, max_size=4),
    st.lists(st.integers(0, 2**60), max_size=5),
)
def test_marker_round_trips(phase, numbers, starts) -> None:
    index, term, snapshot, configuration = numbers
    marker = Marker(
        phase=phase,
        last_index=index,
        last_term=term,
        snapshot_index=snapshot,
        configuration_index=configuration,
        starts=tuple(starts),
    )

    assert marker == decode_marker(encode_marker(marker), "f")


def test_every_flipped_bit_and_every_missing_byte_of_the_marker_is_found() -> None:
    content = encode_marker(Marker(phase=Phase.SWITCHING, last_index=9, starts=(1, 2)))
    decode_marker(content, "f")
    for at in range(len(content)):
        damaged = content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]
        for wrong in (damaged, content[:at]):
            with pytest.raises(Corrupt):
                decode_marker(wrong, "f")


def test_marker_encoding_is_stable() -> None:
    marker = Marker(
        phase=Phase.SWITCHING,
        last_index=9,
        last_term=2,
        snapshot_index=5,
        configuration_index=3,
        starts=(255,),
    )
    expected = (
        "444c454447494e53"
        "0001"
        "0002"
        "0000000000000009"
        "0000000000000002"
        "0000000000000005"
        "0000000000000003"
        "00000001"
        "00000000000000ff"
    )
    crc = crc32c(bytes.fromhex(expected)).to_bytes(4, "big").hex()

    assert expected + crc == encode_marker(marker).hex()
