"""Deletes the files and objects of chunks that are not recorded and never will be.

Invariants:
- Only a chunk that `state.archive.is_garbage` is deleted. That condition is permanent, so a member
  with outdated state, or a former leader, cannot delete anything that is needed.
- The file of a dropped chunk is kept for a few seconds, so that reads and backups can finish.
- An object is deleted only if `claims` finds that no incarnation of the group needs it.
- An object is deleted only if the log of every standby member has dropped its chunk. After a
  promotion, neither site therefore deletes an object until the old site has rejoined.

A chunk that was stored but not recorded becomes garbage when a higher id is recorded. The leader
does not wait for that, because each failed attempt would use more disk space. It commits
`AbandonChunks` instead.
"""

from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import ChoreTask
from dledger_py.archive.chunk_format import parse_name
from dledger_py.archive.object_store import has_size
from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.archive.errors import StoreFailed
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.archive import ChunkId
from dledger_py.broker.state.commands.archive import AbandonChunks
from dledger_py.ledger.errors import LedgerError

log = structlog.get_logger()

CHECK_INTERVAL_S: Final = 2.0

FILE_GRACE_S: Final = 5.0
"""How long the file of a dropped chunk is kept. It is short because the disk may be nearly full."""

LIST_INTERVAL_S: Final = 3600.0
"""The interval at which the bucket is listed, unless `archive.keep_unused_s` is short."""

LISTS_PER_KEEP_TIME: Final = 4
"""A group must renew a claim that was deleted well before the objects in it can be deleted."""

RETRY_INTERVAL_S: Final = 60.0

STANDBY_WAIT_S: Final = 2.0
"""The lag up to which a standby member does not postpone deletions until the next listing."""

SLICE_NAMES: Final = 1024  # The number of names that are checked without yielding.


@define(eq=False)
class GarbageCollector(ChoreTask):
    """Deletes this member's unused files and, on the leader, the unused objects."""

    broker: BrokerContext
    _has_unrecorded_files: bool = field(default=False, init=False)

    async def work(self) -> None:
        archive = self.broker.archive
        async with trio.open_nursery() as nursery:
            if archive.has_bucket:
                nursery.start_soon(archive.claims.load_note_early)
            await archive.wait_used()
            nursery.start_soon(self._abandon_unrecorded)
            if archive.has_bucket:
                nursery.start_soon(self._collect_objects_repeatedly)
            checked = None
            while True:
                progress = (self.broker.state.archive.highest_id, archive.health.copied_files)
                if archive.dropped_s or checked != progress:
                    try:
                        await self._collect_files()
                        archive.health.succeeded("cleanup")
                        checked = progress
                    except OSError as error:
                        archive.health.failed("cleanup", str(error))
                await trio.sleep(CHECK_INTERVAL_S)

    async def _collect_files(self) -> None:
        archive, table = self.broker.archive, self.broker.state.archive
        await archive.load()
        expired_s = self.broker.environment.host.monotonic_s() - FILE_GRACE_S
        expired_ids = [key for key, dropped_s in archive.dropped_s.items() if dropped_s < expired_s]
        for expired_id in expired_ids:
            archive.open_chunks.evict(expired_id)
            del archive.dropped_s[expired_id]
        garbage, has_unrecorded = [], False
        names = await archive.run_on_disk(archive.folder.names)
        for start in range(0, len(names), SLICE_NAMES):
            for name in names[start : start + SLICE_NAMES]:
                chunk_id = ChunkId(*(parse_name(name) or (0, 0)))
                has_unrecorded |= chunk_id > table.highest_id
                if table.is_garbage(chunk_id) and chunk_id not in archive.dropped_s:
                    garbage.append(name)
            await trio.lowlevel.checkpoint()
        self._has_unrecorded_files = has_unrecorded
        if garbage:
            archive.held.difference_update(garbage)
            await archive.run_on_disk(archive.folder.remove, garbage)
            log.info("archive.files_deleted", files=len(garbage))

    async def _abandon_unrecorded(self) -> None:
        broker, archive = self.broker, self.broker.archive

        def is_needed() -> bool:
            return broker.leadership.leads and archive.last_id > broker.state.archive.highest_id

        while True:
            await trio.sleep(CHECK_INTERVAL_S)
            # Files from an earlier term will not be recorded by this leader.
            is_new_leader = broker.leadership.leads and (
                broker.state.archive.highest_id.term < broker.ledger.view.term
            )
            has_old_files = is_new_leader and self._has_unrecorded_files
            if not (has_old_files or is_needed()):
                continue
            async with archive.writing:
                if has_old_files or is_needed():
                    await self._abandon()

    async def _abandon(self) -> None:
        broker = self.broker
        try:
            command = AbandonChunks(stamped_ms=broker.now_ms(), up_to=broker.archive.next_id())
            await broker.proposer.commit(command)
        except (LedgerError, StoreFailed) as error:
            log.debug("archive.not_abandoned", reason=str(error))

    async def _collect_objects_repeatedly(self) -> None:
        broker, claims = self.broker, self.broker.archive.claims
        interval_s = min(LIST_INTERVAL_S, broker.config.archive.keep_unused_s / LISTS_PER_KEEP_TIME)
        due_at, checked = 0.0, None
        while True:
            term = broker.ledger.view.term
            try:
                if broker.ledger.view.leader is not None:
                    await claims.load_note()
                if broker.leadership.leads and (term != checked or trio.current_time() >= due_at):
                    await self._collect_objects()
                    due_at, checked = trio.current_time() + interval_s, term
                await claims.release_superseded()
            except (OSError, StoreFailed) as error:
                log.debug("archive.objects_not_deleted", reason=str(error))
                await trio.sleep(min(RETRY_INTERVAL_S, interval_s))
            await trio.sleep(min(CHECK_INTERVAL_S, interval_s))

    async def _collect_objects(self) -> None:
        archive, table = self.broker.archive, self.broker.state.archive
        survey = await archive.claims.renew()
        for chunk in survey.missing:
            if chunk.id in archive.health.damaged_objects:
                continue
            name = object_name(chunk.writer, chunk.id)
            exists = await archive.run_read(has_size, archive.bucket, name, chunk.size_bytes)
            if not exists and chunk.id in table:
                reason = f"the object {name} is missing or has the wrong size"
                archive.health.found_damaged_object(chunk.id, reason)
        garbage = survey.garbage
        if garbage and (lagging := await self._lagging_standbys()):
            log.warning("archive.deletion_postponed", objects=len(garbage), members=lagging)
            garbage = ()
        for name in (*survey.old_claims, *garbage):
            await archive.run_read(archive.bucket.delete, name)
        if garbage:
            log.info("archive.objects_deleted", objects=len(garbage))

    async def _lagging_standbys(self) -> list[str]:
        """Return the members of the other site that do not receive the applied entries in time."""
        ledger, members = self.broker.ledger, self.broker.ledger.members
        index = ledger.applied_index

        def lagging() -> list[str]:
            peers = ledger.parts.core.statistics().peers
            current = {peer.peer for peer in peers if peer.match >= index}
            remote = (name for name in members.names if members.site_of(name) != members.own_site)
            return [name for name in remote if name not in current]

        if lagging():
            await trio.sleep(STANDBY_WAIT_S)
        return lagging()
