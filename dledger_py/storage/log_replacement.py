"""Replaces this member's log with a copy of another member's log, in a crash-safe way.

The copy is built in the `incoming` subdirectory, and the log is left unchanged until the copy is
complete. The following steps then run in order, and each step is durable before the next one
starts:

1. The `install` file is updated to mark the switch as started and to list the copy's files.
2. The copy's segments, snapshot and configuration are moved into place, replacing old files with
   the same names.
3. All other files of the old log and all older snapshots are removed.
4. The hard state is updated. If the copy's last entry has a higher term, the member adopts that
   term and clears its vote. Otherwise the term and vote are kept. The commit hint is set to the end
   of the copy, because every copied entry is committed.
5. The `rejoin` file, if there is one, and the `install` file are removed.

A crash before step 1 is durable leaves the old log intact, and copying can resume. All later steps
are idempotent, and every startup first calls `finish_switch`, which repeats them.

See also: `ledger.repair.log_installer` decides whether the copy may replace the log, and `incoming`
builds the copy.
"""

from contextlib import closing
from typing import Final

from dledger_py.storage.files import FileSystem, replace_file
from dledger_py.storage.formats import Corrupt, segment_name, segment_start
from dledger_py.storage.hard_state import HARD_STATE_NAME, HardStateFile, read_hard_state
from dledger_py.storage.install_format import Marker, Phase, decode_marker, encode_marker
from dledger_py.storage.rejoin_mark import REJOIN_NAME
from dledger_py.storage.scan import read_all
from dledger_py.storage.snapshot_format import snapshot_index, snapshot_name
from dledger_py.storage.start_configuration import configuration_index, configuration_name
from dledger_py.storage.summaries import summary_start

INSTALL_NAME: Final = "install"
INCOMING_NAME: Final = "incoming"
SNAPSHOTS_NAME: Final = "snapshots"


def mark_for_replacement(files: FileSystem, directory: str) -> None:
    """Mark the directory so that the next startup copies another member's log.

    **Durability**: the mark is on disk on return. **Raises** OSError if I/O fails.
    """
    replace_file(files, directory, INSTALL_NAME, encode_marker(Marker(phase=Phase.WANTED)))


def is_marked_for_replacement(files: FileSystem, directory: str) -> bool:
    """Check whether the directory is marked for a log replacement.

    **Raises** Corrupt if the mark is damaged, and OSError if I/O fails.
    """
    return read_marker(files, directory) is not None


def drop_installation(files: FileSystem, directory: str) -> None:
    """Remove the `install` file. **Durability**: the removal is on disk on return."""
    files.remove(f"{directory}/{INSTALL_NAME}")
    files.fsync_directory(directory)


def read_marker(files: FileSystem, directory: str) -> Marker | None:
    """Read the `install` file, or return None if it is missing.

    **Raises** Corrupt if the file is damaged.
    """
    path = f"{directory}/{INSTALL_NAME}"
    try:
        file = files.open(path)
    except FileNotFoundError:
        return None
    with closing(file):
        return decode_marker(read_all(file), path)


def begin_switch(files: FileSystem, directory: str, marker: Marker) -> None:
    """Commit to replacing the log with the copy. Everything in `incoming` must be durable."""
    assert marker.phase is Phase.SWITCHING
    replace_file(files, directory, INSTALL_NAME, encode_marker(marker))


def check_not_switching(files: FileSystem, directory: str) -> None:
    """**Raises** Corrupt if the directory has files of both the old log and its replacement."""
    marker = read_marker(files, directory)
    if marker is not None and marker.phase is Phase.SWITCHING:
        reason = "a copy of the log is partly installed; start and stop the member to complete it"
        raise Corrupt(f"{directory}/{INSTALL_NAME}", 0, reason)


def finish_switch(files: FileSystem, directory: str) -> None:
    """Complete a switch that has been started. The caller must have locked the directory.

    **Raises** Corrupt if a file is damaged, and OSError if I/O fails.
    """
    marker = read_marker(files, directory)
    if marker is None or marker.phase is not Phase.SWITCHING:
        return
    names = [segment_name(start) for start in marker.starts]
    names.append(configuration_name(marker.configuration_index))
    _move(files, f"{directory}/{INCOMING_NAME}", directory, names)
    files.make_directory(f"{directory}/{SNAPSHOTS_NAME}")
    snapshots = [snapshot_name(marker.snapshot_index)] if marker.snapshot_index else []
    _move(
        files,
        f"{directory}/{INCOMING_NAME}/{SNAPSHOTS_NAME}",
        f"{directory}/{SNAPSHOTS_NAME}",
        snapshots,
    )
    _remove_others(files, directory, names)
    _remove_others(files, f"{directory}/{SNAPSHOTS_NAME}", snapshots)
    _raise_term(files, directory, marker)
    if REJOIN_NAME in files.list(directory):
        files.remove(f"{directory}/{REJOIN_NAME}")
    drop_installation(files, directory)


def _move(files: FileSystem, directory: str, to: str, names: list[str]) -> None:
    """Durably move the files that have not been moved yet."""
    if not names:
        return
    remaining = set(files.list(directory))
    for name in names:
        if name in remaining:
            files.rename(f"{directory}/{name}", f"{to}/{name}")
    files.fsync_directory(to)
    files.fsync_directory(directory)


def _remove_others(files: FileSystem, directory: str, retained_names: list[str]) -> None:
    """Durably remove the files that belong to the replaced log."""
    name_parsers = (segment_start, summary_start, snapshot_index, configuration_index)
    for name in files.list(directory):
        if name not in retained_names and any(parse(name) is not None for parse in name_parsers):
            files.remove(f"{directory}/{name}")
    files.fsync_directory(directory)


def _raise_term(files: FileSystem, directory: str, marker: Marker) -> None:
    record = read_hard_state(files, directory)
    state = record.state
    term, vote = state.term, state.vote
    if term < marker.last_term:
        term, vote = marker.last_term, None
    with closing(files.open(f"{directory}/{HARD_STATE_NAME}", write=True)) as file:
        HardStateFile(file, record).save(term, vote, marker.last_index)
