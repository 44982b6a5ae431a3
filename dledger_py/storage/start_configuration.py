"""Stores the configuration that was in effect before the first entry of a trimmed log.

    offset  size  field                          integers are big-endian and unsigned
    0       8     magic "DLEDGCFG"
    8       2     version (1)
    10      2     flags (0)
    12      8     index of the configuration, or 0 for the initial one
    20      4     payload length
    24      4     CRC-32C of bytes 0-23 and the payload
    28            payload: the configuration, encoded as in its log entry

The file is named `configuration-<index, 20 digits>`.

Invariants: the file is made durable before the log is trimmed. Older configuration files are
removed only after the trim. If a file is torn, the previous one can be used, so a trimmed log
always has at least one intact file.

See also: `dledger_py.raft.membership` defines the payload.
"""

import struct
from contextlib import closing
from typing import Final

from crc32c import crc32c

from dledger_py.storage.files import FileSystem
from dledger_py.storage.formats import ADVICE_UPGRADE, NAME_DIGITS, Corrupt, number_in_name
from dledger_py.storage.scan import read_all

_MAGIC: Final = b"DLEDGCFG"
_VERSION: Final = 1
_HEAD: Final = struct.Struct(">8sHHQI")
_CRC: Final = struct.Struct(">I")
_PREFIX: Final = "configuration-"
assert _HEAD.size == 24


def configuration_name(index: int) -> str:
    return f"{_PREFIX}{index:0{NAME_DIGITS}d}"


def configuration_index(name: str) -> int | None:
    """Return the index from a configuration file's name, or None for any other name."""
    return number_in_name(name, prefix=_PREFIX)


def write_start_configuration(
    files: FileSystem, directory: str, index: int, payload: bytes
) -> None:
    """Durably write the configuration file and its directory entry. This function is idempotent."""
    path = f"{directory}/{configuration_name(index)}"
    if configuration_name(index) in files.list(directory):
        if _read(files, path) == (index, payload):
            return
        files.remove(path)
    with closing(files.create(path)) as file:
        file.pwrite(encode(index, payload), 0)
        file.fsync()
    files.fsync_directory(directory)


def remove_start_configurations(files: FileSystem, directory: str, *, below: int) -> None:
    """Remove the files with an index less than `below`. They may safely reappear after a crash."""
    for index in _indices(files, directory):
        if index < below:
            files.remove(f"{directory}/{configuration_name(index)}")


def read_start_configuration(files: FileSystem, directory: str) -> tuple[int, bytes]:
    """Return the (index, payload) of the newest intact file.

    **Raises** Corrupt if there is none.
    """
    for index in reversed(_indices(files, directory)):
        configuration = _read(files, f"{directory}/{configuration_name(index)}")
        if configuration is not None:
            return configuration
    reason = "the log has been trimmed, but no intact configuration file was found"
    raise Corrupt(directory, 0, reason)


def encode(index: int, payload: bytes) -> bytes:
    """Encode the content of the file."""
    head = _HEAD.pack(_MAGIC, _VERSION, 0, index, len(payload))
    return head + _CRC.pack(crc32c(payload, crc32c(head))) + payload


def _indices(files: FileSystem, directory: str) -> list[int]:
    indices = (configuration_index(name) for name in files.list(directory))
    return sorted(index for index in indices if index is not None)


def _read(files: FileSystem, path: str) -> tuple[int, bytes] | None:
    """Return the file's (index, payload), or None if it is torn."""
    with closing(files.open(path)) as file:
        content = read_all(file)
    if len(content) < _HEAD.size + _CRC.size:
        return None
    magic, version, flags, index, length = _HEAD.unpack_from(content)
    (crc,) = _CRC.unpack_from(content, _HEAD.size)
    payload = content[_HEAD.size + _CRC.size :]
    if magic != _MAGIC or len(payload) != length:
        return None
    if crc32c(payload, crc32c(content[: _HEAD.size])) != crc:
        return None
    if version != _VERSION or flags:
        reason = (
            f"unsupported configuration file version {version} with flags {flags} (expected "
            f"version {_VERSION})"
        )
        raise Corrupt(path, 8, reason, ADVICE_UPGRADE)
    return index, payload
