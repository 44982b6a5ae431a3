"""Reserves file descriptors for each member's storage and peer connections."""

from contextvars import ContextVar
from typing import Final

from dledger_py.broker.store.queue_files import OPEN_FILES_MAX
from dledger_py.ledger.peers.peer_listener import UNIDENTIFIED_CONNECTIONS_MAX
from dledger_py.runtime import descriptors
from dledger_py.storage.segment import READ_FILES_MAX

MEMBER_DESCRIPTORS: Final = 48
"""The number of descriptors per member, not counting its three open-file caches. This covers
listeners, files open for appending, and a few connections to each peer and name server. It also
includes one file per worker thread for snapshots, checkpoints and the key index.
"""

OPEN_CHUNKS_MAX: Final = 32  # Opening a chunk again takes only two small reads.

QUEUE_FILES_SHARE: Final = 4  # Consume queues may use at most a quarter of the descriptor limit.

_QUEUE_FILES_MAX: Final = ContextVar("maximum open queue files per member", default=OPEN_FILES_MAX)


def reserve_for_members(members: int) -> None:
    """Reserve descriptors for this task's members, so that clients cannot use them up."""
    share = descriptors.file_limit() // QUEUE_FILES_SHARE // members
    _QUEUE_FILES_MAX.set(max(1, min(OPEN_FILES_MAX, share)))
    per_member = queue_files_max() + READ_FILES_MAX + OPEN_CHUNKS_MAX + MEMBER_DESCRIPTORS
    descriptors.reserve(UNIDENTIFIED_CONNECTIONS_MAX + members * per_member)


def queue_files_max() -> int:
    """Return the number of consume queue files that each member in this process may keep open."""
    return _QUEUE_FILES_MAX.get()
