"""The file `archive/bucket.json`, in which a member notes how it uses the bucket.

A backup includes the file, so that the commands can find its objects, and so that a restored member
notices that it is not the member that wrote it. The file contains no credentials.

See also: `broker.archive.claims` writes the file.
"""

import json
from typing import Final

import msgspec
from attrs import asdict, frozen

from dledger_py.archive.folder import ArchiveFolder
from dledger_py.archive.settings import ArchiveSettings
from dledger_py.storage.checked_json import add_checksum, verified

NOTE_NAME: Final = "bucket.json"


@frozen(kw_only=True)
class BucketNote:
    """The member's bucket, and the data directory in which the note was written."""

    settings: ArchiveSettings
    directory_id: int
    inode: int
    """The inode number of the file that has the directory id."""
    inherited_term: int
    """The term before the first leader that this directory knew after it was created or copied."""


def read_note(folder: ArchiveFolder) -> BucketNote | None:
    """Return the note, or None if there is none. **Blocks**. **Raises** ValueError if damaged."""
    if not (lines := folder.read_lines(NOTE_NAME)):
        return None
    try:
        return msgspec.json.decode(verified("".join(lines).encode()), type=BucketNote)
    except (msgspec.DecodeError, ValueError) as error:
        raise ValueError(f"{folder.path(NOTE_NAME)} is damaged: {error}") from error


def write_note(folder: ArchiveFolder, note: BucketNote) -> None:
    """Replace the note. **Blocks**. **Durability**: it is on disk on return."""
    folder.write_lines(NOTE_NAME, [add_checksum(json.dumps(asdict(note)).encode()).decode()])
