"""The format of `manifest.json`, the manifest of a backup. This module does no I/O.

The file is JSON, because a person may want to read it years later:

    {"manifest": {"version": 1, "identity": …, "taken": …, "files": […], …}, "sha256": …}

`sha256` is the digest of `manifest`, encoded with sorted keys and no whitespace. `files` contains
the SHA-256 of every other file, so a backup can also be checked with `sha256sum`.

See also: `backup` describes the files, and `restore` restores them.
"""

from hashlib import sha256
from typing import Final

import msgspec
from attrs import field, frozen

from dledger_py.storage.formats import End, Identity

MANIFEST_NAME: Final = "manifest.json"
UNFINISHED_NAME: Final = "manifest.unfinished"
SOURCE_NAME: Final = "source.json"
VERSION: Final = 1
MANIFEST_MAX_BYTES: Final = 64 << 20  # Enough for a million files of 64 MiB.


class BadBackup(Exception):
    """The directory is not a backup, or the backup is incomplete or was modified."""


@frozen(kw_only=True)
class BackupFile:
    """One file of a backup, identified by its path within the backup."""

    name: str
    size_bytes: int
    sha256: str


@frozen(kw_only=True)
class Manifest:
    """The description of a backup. `identity` identifies the member that was backed up."""

    version: int = field(default=VERSION)
    identity: Identity
    taken: str
    """The time at which the backup was taken, in UTC and ISO 8601 format."""
    term: int
    """The member's current term at the time of the backup."""
    start: End
    """The last entry before the start of the backup."""
    end: End
    """The last entry of the backup."""
    committed: int
    """The highest index that is known to be committed.

    This is the last index of the backup, unless uncommitted entries were also copied.
    """
    snapshot: int
    """The index of the included snapshot, or 0 if there is none."""
    members: tuple[str, ...]
    """The members according to the latest configuration in the log, or empty if there is none."""
    files: tuple[BackupFile, ...]

    @property
    def size_bytes(self) -> int:
        return sum(file.size_bytes for file in self.files)


@frozen(kw_only=True)
class _Document:
    manifest: Manifest
    sha256: str


@frozen(kw_only=True)
class _Versioned:
    version: int


@frozen(kw_only=True)
class _AnyDocument:
    manifest: _Versioned


def encode_manifest(manifest: Manifest) -> bytes:
    """Encode the content of `manifest.json`."""
    document = _Document(manifest=manifest, sha256=_digest(manifest))
    return msgspec.json.format(msgspec.json.encode(document, order="sorted"), indent=2) + b"\n"


def decode_manifest(content: bytes, file: str) -> Manifest:
    """Decode a manifest.

    **Raises** BadBackup if the manifest is invalid, was modified or has an unknown version.
    """
    try:
        version = msgspec.json.decode(content, type=_AnyDocument).manifest.version
        if version != VERSION:
            raise BadBackup(f"unsupported backup version {version} in {file} (expected {VERSION})")
        document = msgspec.json.decode(content, type=_Document)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BadBackup(f"{file} is not a backup manifest: {error}") from error
    if document.sha256 != _digest(document.manifest):
        raise BadBackup(f"manifest {file} was changed after the backup was taken")
    return document.manifest


def _digest(manifest: Manifest) -> str:
    return sha256(msgspec.json.encode(manifest, order="sorted")).hexdigest()
