"""The id of a data directory, a random number that is chosen when the directory is created.

    offset  size  field                          integers are big-endian and unsigned
    0       8     magic "DLEDGBTH"
    8       2     version (1)
    10      2     flags: 1 = the directory is older than its id
    12      8     the number, never 0
    20      4     CRC-32C of bytes 0-19

The file is named `birth`, and has a second copy of the record at byte 512, in a separate sector. If
a member's directory is wiped, the member restarts with the same name but has no record of its votes
or acknowledgements. The broker group detects this because the directory id has changed. The file is
created before the hard state, and is replaced only when an operator rescues a member to form a new
group (`ledger.repair.group_recovery`).

The id of a restored directory has bit 62 set, and bits 36 to 61 identify the log that it started
with. Every release sends the id to its peers, so this needs no further file or protocol field.

Data directories from old versions have no id. Such a directory is assigned an id when it is opened.
Flag 1 is set in this case, because the directory may already contain votes.

See also: `ledger.membership.members` stores directory ids and handles mismatches.
"""

import struct
from collections.abc import Callable
from contextlib import closing
from hashlib import blake2b
from typing import Final

from attrs import frozen
from crc32c import crc32c

from dledger_py.storage.files import FileSystem
from dledger_py.storage.formats import ADVICE_UPGRADE, SECTOR_BYTES, Corrupt
from dledger_py.storage.scan import read_at

DIRECTORY_ID_NAME: Final = "birth"
_NEW_NAME: Final = "birth.new"
DIRECTORY_ID_BITS: Final = 62  # The chance of a collision is less than 1e-18.
_RESTORED: Final = 1 << DIRECTORY_ID_BITS
_RESTORED_RANDOM_BITS: Final = 36  # These only have to distinguish the restores of one log.
_MAGIC: Final = b"DLEDGBTH"
_VERSION: Final = 1
_FLAG_OLDER: Final = 1
_COPIES: Final = (0, SECTOR_BYTES)
_RECORD: Final = struct.Struct(">8sHHQI")
assert _RECORD.size == 24


@frozen
class DirectoryId:
    """A directory's id. `predates_id` is true if the id was added to an existing directory."""

    number: int
    predates_id: bool


def restored_directory_id(log_description: bytes, random_bits: Callable[[int], int]) -> int:
    """Return a new id for a directory that starts with the described log."""
    digest = int.from_bytes(blake2b(log_description, digest_size=8).digest(), "big")
    origin = (digest << _RESTORED_RANDOM_BITS) % _RESTORED
    return _RESTORED | origin | random_bits(_RESTORED_RANDOM_BITS)


def restore_of(number: int) -> int:
    """Return the part of an id that identifies the restored log, or 0 if the id has none."""
    return number >> _RESTORED_RANDOM_BITS if number > _RESTORED else 0


def create_directory_id(files: FileSystem, directory: str, directory_id: DirectoryId) -> None:
    """Durably create the id file, replacing a partial file that a crash left behind."""
    _write(files, directory, DIRECTORY_ID_NAME, directory_id)
    files.fsync_directory(directory)


def replace_directory_id(files: FileSystem, directory: str, directory_id: DirectoryId) -> None:
    """Atomically and durably give the directory a new id.

    Members that knew the old id treat this member as an unknown peer from then on.
    """
    _write(files, directory, _NEW_NAME, directory_id)
    files.rename(f"{directory}/{_NEW_NAME}", f"{directory}/{DIRECTORY_ID_NAME}")
    files.fsync_directory(directory)


def read_directory_id(files: FileSystem, directory: str) -> DirectoryId:
    """Read the directory id.

    **Raises** FileNotFoundError if the file is missing, and Corrupt if it is unreadable.
    """
    path = f"{directory}/{DIRECTORY_ID_NAME}"
    with closing(files.open(path)) as file:
        content = read_at(file, _COPIES[-1] + _RECORD.size, 0)
    return decode_directory_id(content, path)


def _write(files: FileSystem, directory: str, name: str, directory_id: DirectoryId) -> None:
    path = f"{directory}/{name}"
    if name in files.list(directory):
        files.remove(path)
    with closing(files.create(path)) as file:
        for at in _COPIES:
            file.pwrite(encode_directory_id(directory_id), at)
        file.fsync()


def encode_directory_id(directory_id: DirectoryId) -> bytes:
    """Encode one copy of the record."""
    packed = _RECORD.pack(
        _MAGIC, _VERSION, directory_id.predates_id * _FLAG_OLDER, directory_id.number, 0
    )
    return packed[:-4] + crc32c(packed[:-4]).to_bytes(4, "big")


def decode_directory_id(content: bytes, file: str) -> DirectoryId:
    """Decode the first intact copy of the record.

    **Raises** Corrupt if no copy is intact or the version is unknown.
    """
    for at in _COPIES:
        copy = content[at : at + _RECORD.size]
        if len(copy) < _RECORD.size:
            continue
        magic, version, flags, number, crc = _RECORD.unpack(copy)
        if magic != _MAGIC or crc32c(copy[:-4]) != crc:
            continue
        if version != _VERSION or flags & ~_FLAG_OLDER:
            reason = (
                f"unsupported directory id version {version} with flags {flags} (expected "
                f"version {_VERSION})"
            )
            raise Corrupt(file, at + 8, reason, ADVICE_UPGRADE)
        return DirectoryId(number, bool(flags & _FLAG_OLDER))
    raise Corrupt(file, 0, "no copy of the directory id is readable")
