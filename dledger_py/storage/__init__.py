"""Blocking file storage for the Raft log, built on a small file system interface.

This package does not use Trio. `recover` opens a directory and returns a `Log` and a
`HardStateFile`. The ledger uses them from its event loop thread and its writer thread.

See also: `formats` for the on-disk formats, `appender` for the order of writes, and `recovery` for
the rules on discarding data at startup.
"""

from dledger_py.storage.batch import BadBatch, Batch, StoredEntry
from dledger_py.storage.directory_id import DirectoryId
from dledger_py.storage.files import DirectoryInUse, FileSystem, RealFiles
from dledger_py.storage.formats import Corrupt, HardState, Identity, LogFailed, WrongIdentity
from dledger_py.storage.hard_state import HardStateFile
from dledger_py.storage.incoming import BadSnapshot, IncomingLog, begin_incoming, open_incoming
from dledger_py.storage.log import Log, LogStatistics, Truncation
from dledger_py.storage.log_replacement import (
    drop_installation,
    is_marked_for_replacement,
    mark_for_replacement,
)
from dledger_py.storage.recovery import RecoveryResult, recover
from dledger_py.storage.refusal import read_refusal_file, write_refusal_file
from dledger_py.storage.repair import ConflictingEntries, Repair, SegmentRepair, open_repair
from dledger_py.storage.snapshots import Snapshots, SnapshotSummary, StoredSnapshot, open_snapshots
from dledger_py.storage.summaries import remove_all_summaries

__all__ = [
    "BadBatch",
    "BadSnapshot",
    "Batch",
    "ConflictingEntries",
    "Corrupt",
    "DirectoryId",
    "DirectoryInUse",
    "FileSystem",
    "HardState",
    "HardStateFile",
    "Identity",
    "IncomingLog",
    "Log",
    "LogFailed",
    "LogStatistics",
    "RealFiles",
    "RecoveryResult",
    "Repair",
    "SegmentRepair",
    "SnapshotSummary",
    "Snapshots",
    "StoredEntry",
    "StoredSnapshot",
    "Truncation",
    "WrongIdentity",
    "begin_incoming",
    "drop_installation",
    "is_marked_for_replacement",
    "mark_for_replacement",
    "open_incoming",
    "open_repair",
    "open_snapshots",
    "read_refusal_file",
    "recover",
    "remove_all_summaries",
    "write_refusal_file",
]
