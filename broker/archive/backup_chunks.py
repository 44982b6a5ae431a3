"""Finds the chunks that a backup needs, and keeps their objects for a restored group.

All functions block. They **raise** `ObjectStoreError` if a request to the bucket fails.

See also: `backup.backup` copies the files, and `claims` explains how long objects are kept.
"""

import sys
from collections.abc import Sequence

from attrs import frozen

from dledger_py.archive.chunk_format import TRAILER_BYTES
from dledger_py.archive.folder import MISSING_NAME
from dledger_py.archive.object_store import ObjectNotFound, ObjectStore, read_parts
from dledger_py.backup.archive_backup import archive_files
from dledger_py.backup.inspection import dump
from dledger_py.backup.manifest import BadBackup, Manifest
from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.archive.claim_format import Claim, claim_name, encode_claim
from dledger_py.broker.archive.claims import read_claims
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.errors import CannotApply, SnapshotRefused
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.snapshot import restore_snapshot
from dledger_py.ledger.machine import Committed
from dledger_py.raft.types import Kind
from dledger_py.runtime.progress import ProgressReporter
from dledger_py.storage.files import FileSystem
from dledger_py.storage.formats import ENTRY_HEADER_BYTES
from dledger_py.storage.log_replacement import SNAPSHOTS_NAME
from dledger_py.storage.snapshots import open_snapshots


@frozen(kw_only=True)
class ObjectCheck:
    """The state of a backup's objects."""

    missing: Sequence[Chunk]
    """The chunks whose object is absent, or contains another chunk."""
    kept_until_ms: int
    """The time before which no broker group deletes any of the others."""


def final_state(files: FileSystem, backup: str, manifest: Manifest) -> ReplicatedState:
    """Return the replicated state at the end of a backup's log.

    **Raises** BadBackup, Corrupt or OSError if the log cannot be read.
    """
    state = ReplicatedState()
    try:
        if manifest.snapshot:
            snapshots = open_snapshots(files, f"{backup}/{SNAPSHOTS_NAME}", manifest.identity)
            state, _point = restore_snapshot(snapshots.read(manifest.snapshot).body)
        for entry in dump(files, backup, manifest.snapshot + 1, preview_bytes=sys.maxsize):
            if entry.kind == Kind.COMMAND:
                position = entry.position + ENTRY_HEADER_BYTES
                state.apply(Committed(entry.index, entry.term, position, memoryview(entry.preview)))
    except (CannotApply, SnapshotRefused, LookupError) as error:
        if set(archive_files(manifest)) <= {MISSING_NAME}:
            return ReplicatedState()  # The log may belong to another application of the ledger.
        raise BadBackup(f"cannot find the chunks that {backup} needs: {error}") from error
    return state


def check_objects(
    bucket: ObjectStore,
    chunks: Sequence[Chunk],
    progress: ProgressReporter,
    *,
    now_ms: int,
    keep_ms: int,
) -> ObjectCheck:
    """Look for the chunks' objects. An object that is still in use stays for `keep_ms` at least."""
    sizes = {stored.name: stored.size_bytes for stored in bucket.list()}
    found = {number: claim for number, claim in read_claims(bucket, sizes, {}).items() if claim}
    replaced = {number for claim in found.values() for number in claim.replaces}
    claims = [claim for number, claim in found.items() if number not in replaced]
    missing, kept_until_ms = [], now_ms + keep_ms
    progress.begin("checking the bucket", sum(chunk.size_bytes for chunk in chunks))
    for chunk in chunks:
        name = object_name(chunk.writer, chunk.id)
        if not has_chunk(bucket, chunk):
            missing.append(chunk)
        elif not any(name in claim.needed for claim in claims):
            times = (claim.unused[name] for claim in claims if name in claim.unused)
            kept_until_ms = min(kept_until_ms, max(times, default=kept_until_ms))
        progress.advance(chunk.size_bytes)
    return ObjectCheck(missing=missing, kept_until_ms=kept_until_ms)


def copy_objects(
    source: ObjectStore, target: ObjectStore, chunks: Sequence[Chunk], progress: ProgressReporter
) -> None:
    """Copy the objects that the target lacks."""
    progress.begin("copying objects", sum(chunk.size_bytes for chunk in chunks))
    for chunk in chunks:
        if not has_chunk(target, chunk):
            name = object_name(chunk.writer, chunk.id)
            parts = list(read_parts(source, name, chunk.size_bytes))
            target.put(name, parts)
        progress.advance(chunk.size_bytes)


def claim_objects(
    bucket: ObjectStore, chunks: Sequence[Chunk], directory_id: int, author: str
) -> None:
    """Keep the objects for a restored member, until its group has written a claim of its own."""
    needed = frozenset(object_name(chunk.writer, chunk.id) for chunk in chunks)
    bucket.put(claim_name(directory_id), [encode_claim(Claim(author=author, needed=needed))])


def has_chunk(bucket: ObjectStore, chunk: Chunk) -> bool:
    """Check the checksum that ends a chunk, which distinguishes it from any other chunk."""
    name = object_name(chunk.writer, chunk.id)
    try:
        trailer = bucket.read(name, chunk.size_bytes - TRAILER_BYTES, TRAILER_BYTES)
    except ObjectNotFound:
        return False
    return trailer[-4:] == chunk.checksum.to_bytes(4, "big")
