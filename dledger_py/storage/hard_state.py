"""Stores the term, vote and commit index in two slots that are overwritten alternately.

Each save writes and syncs one whole slot, which contains two copies of the record in different
sectors. The other slot keeps the previous record. After a power cut, each slot therefore still has
a readable copy of either the old or the new record. The file is overwritten in place, which takes
0.12 ms. Replacing the file (write, sync, rename, sync) would take 0.5 ms.

See also: `formats` defines the layout and explains why a slot with no readable copy is rejected.
Raft's `Persist` specifies what must be saved before a message is sent.
"""

from contextlib import closing

from dledger_py.storage.files import File, FileSystem
from dledger_py.storage.formats import (
    HARD_FILE_BYTES,
    INITIAL_HARD_STATE,
    Corrupt,
    HardRecord,
    HardState,
    Identity,
    LogFailed,
    decode_hard_state,
    encode_hard_slot,
    hard_slot_offset,
)
from dledger_py.storage.scan import read_at

HARD_STATE_NAME = "hard-state"


class HardStateFile:
    """The hard state of one member, created by `recovery.recover`. Only the writer may use it."""

    def __init__(self, file: File, record: HardRecord) -> None:
        self._file = file
        self._identity = record.identity
        self._seq = record.seq
        self._state = record.state
        self._broken = False

    def load(self) -> HardState:
        """Return the most recently saved state, without reading the disk."""
        return self._state

    def save(self, term: int, vote: str | None, commit: int) -> None:
        """Save the term, vote and commit index.

        The term must not decrease, and a vote must not change within its term. Both conditions are
        asserted. `commit` is a hint that helps recovery to detect missing entries, and must not
        exceed `Log.durable_index`. The hint does not have to be current, so it is enough to save it
        periodically or together with a new term or vote.

        **Blocks** for one 4 KiB pwrite and one fdatasync. **Durability**: the state is on disk on
        return. **Raises** OSError if I/O fails, and LogFailed on every later call. The process must
        then exit.
        """
        previous_state = self._state
        assert term >= previous_state.term
        assert (
            term > previous_state.term or previous_state.vote is None or vote == previous_state.vote
        )
        assert commit >= 0
        self._write(HardState(term, vote, commit))

    def rewrite(self) -> None:
        """Write the current state again, because it may exist only in the page cache."""
        self._write(self._state)

    def close(self) -> None:
        self._file.close()

    def _write(self, state: HardState) -> None:
        if self._broken:
            raise LogFailed(f"cannot write {self._file.path}: an earlier save failed")
        record = HardRecord(identity=self._identity, seq=self._seq + 1, state=state)
        self._broken = True
        self._file.pwrite(encode_hard_slot(record), hard_slot_offset(record.seq))
        self._file.fdatasync()
        self._broken = False
        self._seq = record.seq
        self._state = state


def create_hard_state(
    files: FileSystem, directory: str, identity: Identity, state: HardState = INITIAL_HARD_STATE
) -> None:
    """Create the file with `state` in both slots. The file and its name are durable on return.

    The default state is term 0 with no vote. Pass another state if the directory already has a log.
    """
    write_hard_state(files.create(f"{directory}/{HARD_STATE_NAME}"), identity, state)
    files.fsync_directory(directory)


def write_hard_state(file: File, identity: Identity, state: HardState) -> None:
    """Durably write `state` to both slots of a new file, and close the file."""
    for seq in (0, 1):
        record = HardRecord(identity=identity, seq=seq, state=state)
        file.pwrite(encode_hard_slot(record), hard_slot_offset(seq))
    file.fsync()
    file.close()


def require_hard_state(files: FileSystem, directory: str) -> HardRecord:
    """Read the hard state of a directory that has a log. **Raises** Corrupt if that fails."""
    try:
        return read_hard_state(files, directory)
    except FileNotFoundError as error:
        reason = "the directory has a log, but the hard state file (term and vote) is missing"
        raise Corrupt(f"{directory}/{HARD_STATE_NAME}", 0, reason) from error


def read_hard_state(files: FileSystem, directory: str) -> HardRecord:
    """Read the hard state.

    **Raises** FileNotFoundError if the file is missing, and Corrupt if it is unreadable.
    """
    path = f"{directory}/{HARD_STATE_NAME}"
    with closing(files.open(path)) as file:
        return decode_hard_state(read_at(file, HARD_FILE_BYTES, 0), path)
