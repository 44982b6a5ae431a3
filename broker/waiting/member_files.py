"""The names that a member creates in its data directory, and the permissions that they have.

The directory may contain other things, such as the directories of further groups, or everything
else in `/tmp`. It may also belong to another user, as the root of a Kubernetes volume does.
"""

import os
from pathlib import Path
from typing import Final

from dledger_py.archive.file_writer import TEMPORARY_SUFFIX
from dledger_py.archive.folder import ARCHIVE_NAME
from dledger_py.broker.clock import saved_time
from dledger_py.broker.settings import group_identity, live
from dledger_py.broker.store import queue_files
from dledger_py.broker.store.key_files import KEY_INDEX_DIRECTORY
from dledger_py.broker.waiting import removal_record
from dledger_py.ledger.peers import member_proof
from dledger_py.ledger.persistence import losses
from dledger_py.storage.directory_id import DIRECTORY_ID_NAME
from dledger_py.storage.files import RealFiles, make_private
from dledger_py.storage.formats import segment_start
from dledger_py.storage.hard_state import HARD_STATE_NAME
from dledger_py.storage.log_replacement import INCOMING_NAME, INSTALL_NAME, SNAPSHOTS_NAME
from dledger_py.storage.recovery import LOCK_NAME
from dledger_py.storage.rejoin_mark import REJOIN_NAME
from dledger_py.storage.repair import REPAIR_NAME
from dledger_py.storage.start_configuration import configuration_index
from dledger_py.storage.summaries import summary_start

MEMBER_DIRECTORIES: Final = (
    *(ARCHIVE_NAME, INCOMING_NAME, SNAPSHOTS_NAME),
    *(KEY_INDEX_DIRECTORY, queue_files.DIRECTORY_NAME),
)
_FILES: Final = (
    *(DIRECTORY_ID_NAME, HARD_STATE_NAME, INSTALL_NAME, REJOIN_NAME, REPAIR_NAME),
    *(live.FILE_NAME, losses.FILE_NAME, saved_time.FILE_NAME, removal_record.FILE_NAME),
    member_proof.FILE_NAME,
)


def is_member_file(name: str) -> bool:
    """Check whether a file is part of a member's data, or is the temporary file for one."""
    name = name.removesuffix(TEMPORARY_SUFFIX)
    numbers = segment_start(name), summary_start(name), configuration_index(name)
    return name in _FILES or any(number is not None for number in numbers)


def prepare_directory(directory: Path) -> None:
    """Create a private data directory, or make the member's data in an existing one private.

    **Blocks** on the disk. **Raises** OSError if the directory cannot be created or listed.
    """
    RealFiles().make_directory(str(directory))
    other_names = (*MEMBER_DIRECTORIES, LOCK_NAME, group_identity.FILE_NAME)
    for name in os.listdir(directory):
        if name in other_names or is_member_file(name):
            make_private(directory / name)
