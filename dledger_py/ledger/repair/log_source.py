"""Works out from a data directory whether its log may lack what the group has acknowledged.

A backup records the result in the file `source.json`, unless the member was at the active site and
had the group's log. It is a separate file because earlier releases reject new fields in a manifest.

The functions in this module block.
"""

from contextlib import closing, suppress
from typing import Final

import msgspec
from attrs import frozen

from dledger_py.backup.manifest import SOURCE_NAME, Manifest
from dledger_py.ledger.membership import member_info
from dledger_py.raft import membership
from dledger_py.raft.types import NodeId
from dledger_py.storage import Corrupt, FileSystem
from dledger_py.storage.directory_id import read_directory_id
from dledger_py.storage.hard_state import read_hard_state
from dledger_py.storage.incoming import is_copying
from dledger_py.terms import MAIN_SITE, epoch_of, is_promoted_in

_NOTE_BYTES_MAX: Final = 4096

_LIMITATIONS: Final = {
    "standby": "was a standby member, so its log lacks the writes that it had not received yet",
    "superseded": "was superseded by the promotion of the other site, so its log has nothing that "
    "the group has stored since, and may have writes that the promotion has undone",
    "fenced": "knew of a promotion that had not reached its log, so that log has nothing that the "
    "group has stored since, and may have writes that the promotion has undone",
    "copying": "had fallen far behind and was copying a newer log, which is not included",
    "joining": "was still joining its group or had been removed, so its log may have only a part "
    "of the group's entries",
}


@frozen(kw_only=True)
class LogSource:
    """The state of the member that a log comes from."""

    state: str = "active"
    """One of `active`, `standby`, `superseded`, `fenced`, `copying` and `joining`."""
    site: str | None = None
    """The member's site. It is None if the member was active, or if the site is not recorded."""

    @property
    def is_outdated(self) -> bool:
        """Whether the log may lack more than the usual lag of a replica."""
        return self.state not in ("active", "standby")

    def limitation(self, member: str) -> str | None:
        """Describe what the log lacks, unless the member was active."""
        if self.state == "active":
            return None
        place = f" at the site {self.site}" if self.site else ""
        return f"{member}{place} {_LIMITATIONS.get(self.state, f'was {self.state}')}"


def directory_source(
    files: FileSystem, directory: str, last_term: int, configuration: bytes | None
) -> LogSource:
    """Describe a member, given the last term and configuration of its log or of a prefix of it.

    **Raises** Corrupt if the hard state is damaged, and OSError if I/O fails.
    """
    record = read_hard_state(files, directory)
    node, term = NodeId(record.identity.member), record.state.term
    if configuration is None:  # A sole member has none, but it has voted for itself.
        is_joining = bool(last_term) and record.state.vote is None
        return LogSource(state="joining") if is_joining else LogSource()
    try:
        group = membership.decode(configuration)
        details = {name: member_info.decode(raw) for name, raw in group.details}
    except ValueError:  # A later release wrote it, which must not prevent a check or a backup.
        return LogSource()
    sites = {name: details[name].site if name in details else MAIN_SITE for name in group.members}
    if node not in sites:
        return LogSource(state="joining")
    site, recorded_id = sites[node], details[node].directory_id if node in details else 0
    if _is_another(files, directory, recorded_id) if recorded_id else node in group.learners:
        state = "joining"
    elif epoch_of(last_term) < epoch_of(term):
        is_superseded = node in group.all_voters and not is_promoted_in(site, term)
        state = "superseded" if is_superseded else "fenced"
    elif is_copying(files, directory):
        state = "copying"
    elif all(sites[voter] != site for voter in group.all_voters):
        state = "standby"
    else:
        return LogSource()
    return LogSource(state=state, site=site)


def source_note(
    files: FileSystem, directory: str, last_term: int, configuration: bytes | None
) -> bytes:
    """Return the content of a backup's `source.json`, which is empty if it needs none."""
    source = directory_source(files, directory, last_term, configuration)
    return b"" if source == LogSource() else msgspec.json.encode(source) + b"\n"


def backup_source(files: FileSystem, backup: str, manifest: Manifest) -> LogSource:
    """Describe the member that was backed up. Damage is left for `check_backup` to report."""
    if any(file.name == SOURCE_NAME for file in manifest.files):
        path = f"{backup}/{SOURCE_NAME}"
        with suppress(OSError, ValueError, msgspec.DecodeError), closing(files.open(path)) as file:
            return msgspec.json.decode(file.pread(_NOTE_BYTES_MAX, 0), type=LogSource)
    is_fenced = epoch_of(manifest.end.term) < epoch_of(manifest.term)  # Release 0.9 has no note.
    return LogSource(state="fenced") if is_fenced else LogSource()


def _is_another(files: FileSystem, directory: str, recorded_id: int) -> bool:
    """Check whether the log describes an earlier directory of a member that has been replaced."""
    try:
        return read_directory_id(files, directory).number != recorded_id
    except FileNotFoundError, Corrupt:
        return False
