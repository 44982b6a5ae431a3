"""The part of `dledger log backup`, `verify` and `restore` that concerns chunks and the bucket.

See also: `dledger_py.broker.archive.backup_chunks` does the work.
"""

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from attrs import define, evolve, field

from dledger_py.access.users import User
from dledger_py.archive.bucket_note import read_note
from dledger_py.archive.chunk_format import chunk_name
from dledger_py.archive.folder import ArchiveFolder
from dledger_py.archive.object_store import ObjectStore, ObjectStoreError
from dledger_py.archive.s3_store import open_bucket
from dledger_py.archive.settings import ArchiveSettings
from dledger_py.backup.archive_backup import archive_files
from dledger_py.backup.backup import check_backup, read_manifest
from dledger_py.backup.manifest import BadBackup
from dledger_py.broker.archive import backup_chunks
from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.feature_level import CLAIMS
from dledger_py.cli.options.broker_settings import load_broker_config
from dledger_py.cli.terminal.exits import USAGE, fail
from dledger_py.runtime.progress import ProgressReporter
from dledger_py.storage import Corrupt, Identity, RealFiles
from dledger_py.storage.directory_id import read_directory_id


@define(kw_only=True)
class BackupArchive:
    """The chunks that a backup needs, and whether they exist. Use `check_archive` to create one."""

    identity: Identity
    settings: ArchiveSettings
    has_claims: bool
    """Whether the group had reached the feature level at which it keeps unused objects."""
    objects: Sequence[Chunk]
    """The chunks that are in the bucket."""
    missing: list[Chunk] = field(factory=list)
    is_checked: bool = False
    kept_until: str | None = None
    """The time until which the objects are kept, if that is known."""
    failure: str | None = None
    """The reason why the bucket could not be checked."""

    @property
    def problems(self) -> tuple[str, ...]:
        """Describe each missing chunk, and the failure to check the bucket."""
        missing = (_describe_missing(chunk, self.settings) for chunk in self.missing)
        return (*missing, *filter(None, [self.failure]))

    @property
    def warning(self) -> str | None:
        """Describe why the objects of an older backup are not safe."""
        if self.objects and not self.settings.bucket:
            return (
                f"the backup needs {len(self.objects)} objects, but does not name their bucket, so "
                "they were not checked, copied or kept; give a member's settings with --config"
            )
        if self.objects and not self.has_claims:
            return (
                f"the backup is from below feature level {CLAIMS}; a member of release 0.8 that is "
                "still running can delete its objects at any time"
            )
        return None

    @property
    def summary(self) -> str | None:
        if self.kept_until is None:
            return None
        return (
            f"needs {len(self.objects)} objects in the bucket {self.settings.bucket}, which are "
            f"kept at least until {self.kept_until}"
        )

    def as_document(self) -> dict[str, Any]:
        return {"objects": len(self.objects), "objectsKeptUntil": self.kept_until}

    def check_bucket(self, progress: ProgressReporter) -> None:
        try:
            check = backup_chunks.check_objects(
                self._open(self.identity.cluster, self.identity.group),
                self.objects,
                progress,
                now_ms=time.time_ns() // 1_000_000,
                keep_ms=self.settings.keep_unused_s * 1000,
            )
        except ObjectStoreError as error:
            self.failure = (
                f"cannot check the {len(self.objects)} objects that the backup needs: {error} "
                "(use --config to give other settings)"
            )
            return
        self.missing += check.missing
        self.is_checked = True
        if self.has_claims:
            self.kept_until = _format_time(check.kept_until_ms // 1000)

    def copy_to(self, cluster: str, group: str, progress: ProgressReporter) -> None:
        """Copy the objects for a group with another name. **Raises** ObjectStoreError."""
        names = (self.identity.cluster, self.identity.group)
        if self.is_checked and (cluster, group) != names:
            missing = {chunk.id for chunk in self.missing}
            chunks = [chunk for chunk in self.objects if chunk.id not in missing]
            source, target = self._open(*names), self._open(cluster, group)
            backup_chunks.copy_objects(source, target, chunks, progress)

    def claim_for(self, identity: Identity, directory: str) -> list[str]:
        """Keep the objects for a restored member. **Raises** ObjectStoreError.

        Return a description of each object that was deleted while the member was being restored.
        """
        if not self.is_checked:
            return []
        bucket = self._open(identity.cluster, identity.group)
        author = f"the restore of {identity.member} into {directory}, {_format_time(time.time())}"
        directory_id = read_directory_id(RealFiles(), directory).number
        backup_chunks.claim_objects(bucket, self.objects, directory_id, author)
        known = {stored.name for stored in bucket.list()}
        known.update(object_name(chunk.writer, chunk.id) for chunk in self.missing)
        return [
            _describe_missing(chunk, self.settings)
            for chunk in self.objects
            if object_name(chunk.writer, chunk.id) not in known
            and not backup_chunks.has_chunk(bucket, chunk)
        ]

    def _open(self, cluster: str, group: str) -> ObjectStore:
        try:
            bucket = open_bucket(self.settings, cluster=cluster, group=group)
        except ValueError as error:
            raise ObjectStoreError(str(error)) from error
        assert bucket is not None
        return bucket


def check_archive(backup: str, config: Path | None, progress: ProgressReporter) -> BackupArchive:
    """Look for every chunk that a backup needs. `config` replaces the backup's bucket settings.

    **Raises** the same errors as `check_backup`, and BadBackup if the backup cannot be read.
    """
    files = RealFiles()
    manifest = read_manifest(files, backup)
    try:
        state = backup_chunks.final_state(files, backup, manifest)
        note = read_note(ArchiveFolder.of(files, backup))
    except (BadBackup, Corrupt, OSError, ValueError) as error:
        damage = check_backup(files, backup, progress=progress).damage
        raise BadBackup("; ".join(damage) or str(error)) from error
    settings = note.settings if note else ArchiveSettings()
    chunks, names = state.archive.chunks.values(), set(archive_files(manifest))
    archive = BackupArchive(
        identity=manifest.identity,
        settings=_load_settings(config) if config else settings,
        has_claims=state.feature_level.has(CLAIMS),
        objects=[chunk for chunk in chunks if chunk.in_bucket],
        missing=[c for c in chunks if not c.in_bucket and chunk_name(c.id) not in names],
    )
    if note:  # The group that deletes the objects decides how long they are kept.
        archive.settings = evolve(archive.settings, keep_unused_s=settings.keep_unused_s)
    if archive.objects and archive.settings.bucket:
        archive.check_bucket(progress)
    return archive


def users_in(backup: str) -> list[User]:
    """Return a backup's users, or none if it is damaged, which `check_archive` then reports."""
    files = RealFiles()
    try:
        return list(backup_chunks.final_state(files, backup, read_manifest(files, backup)).users)
    except BadBackup, Corrupt, OSError, ValueError:
        return []


def _load_settings(config: Path) -> ArchiveSettings:
    settings = load_broker_config(config).archive
    if not settings.bucket:
        fail(f"{config} does not set archive.bucket", USAGE)
    return settings


def _describe_missing(chunk: Chunk, settings: ArchiveSettings) -> str:
    name = object_name(chunk.writer, chunk.id)
    place = (
        f"in s3://{settings.bucket}/{settings.prefix}, the object {name} is missing or was replaced"
        if chunk.in_bucket
        else f"the file archive/{chunk_name(chunk.id)} is missing"
    )
    return (
        f"{place}; it has {chunk.messages} messages of topic {chunk.topic!r}, stored from "
        f"{_format_time(chunk.oldest_ms / 1000)} to {_format_time(chunk.newest_ms / 1000)}"
    )


def _format_time(time_s: float) -> str:
    return datetime.fromtimestamp(time_s, UTC).isoformat(timespec="seconds")
