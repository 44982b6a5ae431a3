"""Repairs a corrupt log with the other members' data.

It runs before the rest of the ledger, without Raft: this member neither votes nor leads nor
acknowledges while its log has a hole, since it has acknowledged entries there. For the same reason
it waits as long as it takes, and never shortens the log.

Only committed bytes are requested, from any member. A member that does not have them committed may
have them soon: as long as a majority of the others runs, they elect a leader, which commits what
this member is missing, or something later that proves that it was never committed.

A repair needs bytes that continue the good ones here and are continued by them. If these were never
committed, and others have committed something else in their place, there are none. Then, and where
all others have trimmed what is missing, the whole log is replaced by a copy of theirs.

See also: what is good and when a file is complete (`storage.repair`), the copy (`log_installer`),
the connection (`fetch_client`).
"""

from __future__ import annotations

import structlog
import trio
from attrs import define, field

from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.fetch_client import FetchFailed, FetchSources
from dledger_py.runtime.host import Host
from dledger_py.storage import (
    BadBatch,
    Contradicted,
    Corrupt,
    FileSystem,
    Identity,
    Repair,
    SegmentRepair,
    open_repair,
)

log = structlog.get_logger()


class NeedsCopy(Exception):
    """Refused: no other member can repair this log. They have trimmed the missing entries, or have
    committed others in their place. Nothing was changed."""

    def __init__(self, others: FetchSources, end_position: int) -> None:
        self.others = others
        self.end_position = end_position
        super().__init__(f"no other member has what would repair the log below {end_position}")


class _Dropped(FetchFailed):
    """This member has trimmed it."""


RETRY_S = 1.0
"""Pause after all other members were asked without success: an election takes about as long."""

LOG_DELAY_S = 5.0
"""How often a waiting repair is logged."""


@define(eq=False, kw_only=True)
class LogRepairer:
    """The repair of one member's data directory."""

    config: LedgerConfig
    identity: Identity
    files: FileSystem
    host: Host
    _others: FetchSources = field(init=False)

    async def run(self, error: Corrupt) -> None:
        """Repair what made recovery raise `error`, however long that takes.

        **Durability**: what was repaired is on disk. If it is interrupted, the next start begins it
        again. **Raises** Corrupt if the others cannot help: `error` itself, or the damage of which
        they have no copy; NeedsCopy; OSError.
        """
        repair = await self.host.run_in_thread(
            open_repair, self.files, self.config.data_dir, self.identity
        )
        try:
            self._others = FetchSources.of(self.config, repair.directory_id, repair.configuration)
            if not repair.segment_repairs or not self._others.names:
                raise error
            await self._fetch_and_write(repair)
        finally:
            repair.close()

    async def _fetch_and_write(self, repair: Repair) -> None:
        for segment_repair in repair.segment_repairs:
            file, offset = segment_repair.place
            log.warning("log.damaged", node=self.config.node, file=file, offset=offset)
        for segment_repair in repair.segment_repairs:
            await self.host.run_in_thread(segment_repair.begin)
            sources = await self._fetch(segment_repair, repair.end_position)
            await self.host.run_in_thread(segment_repair.finish)
            file, offset = segment_repair.place
            log.warning(
                "log.repaired",
                node=self.config.node,
                file=file,
                offset=offset,
                entries=segment_repair.fetched,
                peers=sources,
            )

    async def _fetch(self, segment_repair: SegmentRepair, end_position: int) -> list[str]:
        """Fetch until it is complete; returns the members that sent something."""
        sources: dict[str, None] = {}
        logged_at = trio.current_time()
        if segment_repair.complete:
            return []
        while True:
            reasons: list[str] = []
            hopeless = 0
            for peer in self._others.names:
                failure = await self._try(peer, segment_repair, sources)
                if failure is None:
                    return list(sources)
                if isinstance(
                    failure, Contradicted
                ):  # by committed entries, which all members share
                    raise NeedsCopy(self._others, end_position)
                reasons.append(f"{peer}: {failure}")
                # Bytes that do not continue this log may be corrupt there, but not on every member.
                hopeless += isinstance(failure, _Dropped | BadBatch)
            if hopeless == len(reasons):
                raise NeedsCopy(self._others, end_position)
            if trio.current_time() - logged_at >= LOG_DELAY_S:
                logged_at = trio.current_time()
                file, offset = segment_repair.place
                log.warning(
                    "log.repair_delayed",
                    node=self.config.node,
                    file=file,
                    offset=offset,
                    wanted_position=segment_repair.wanted,
                    reasons=reasons,
                )
            await trio.sleep(RETRY_S)

    async def _try(
        self, peer: str, segment_repair: SegmentRepair, sources: dict[str, None]
    ) -> FetchFailed | BadBatch | Contradicted | None:
        """Fetch what this member has; returns why that was not all."""
        try:
            await self._fetch_from(peer, segment_repair, sources)
        except (FetchFailed, BadBatch, Contradicted) as error:
            return error
        return None

    async def _fetch_from(
        self, peer: str, segment_repair: SegmentRepair, sources: dict[str, None]
    ) -> None:
        async with self._others.fetch_from(peer, self.host) as fetch:
            described = await fetch.describe()
            if segment_repair.wanted < described.start_position:
                raise _Dropped(f"it keeps nothing before {described.start_position}")
            while not segment_repair.complete:
                raw = await fetch.read_log(segment_repair.wanted)
                await self.host.run_in_thread(segment_repair.take, raw)
                sources[peer] = None
