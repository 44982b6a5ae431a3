"""Replaces this member's log by a copy of another one's, where appends cannot bring what is
missing.

Members trim their logs. A member that was away for too long, or is new, then lacks entries that no
append can bring. It copies another member's log, from its first entry up to the last one known to
be committed, and a snapshot to go with it.

Raft does not run meanwhile, so this member never leads, votes or acknowledges with a state whose
messages are missing, or with half a log. It keeps its term and its vote.
`dledger_py.raft.far_behind` says why its log may be replaced; that is checked when the copy begins,
and the log does not change until the copy takes its place.

A damaged log cannot be checked. It may be replaced by a copy that ends behind everything it ever
held: at each position below that the committed log has an entry. Either that is the one that was
here, or it proves that the one here was not committed and never will be.

The copy survives crashes, and goes on at the byte it has reached, at any member that still has what
comes next. It is begun anew only when none has.

See also: the files (`storage.incoming`, `storage.log_replacement`), the connection
(`fetch_client`), how a member finds out that it fell behind (`dledger_py.raft`).
"""

from __future__ import annotations

from enum import Enum, auto

import structlog
import trio
from attrs import define, field

from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.fetch_client import Fetch, FetchFailed, FetchSources
from dledger_py.ledger.fetch_frames import LogDescribed
from dledger_py.ledger.logged_progress import LoggedProgress
from dledger_py.raft.far_behind import may_replace
from dledger_py.raft.log_view import LogView
from dledger_py.runtime.host import Host
from dledger_py.storage import (
    BadBatch,
    BadSnapshot,
    FileSystem,
    Identity,
    Incoming,
    SnapshotPlace,
    SnapshotSummary,
    begin_incoming,
    drop_installation,
    open_incoming,
)
from dledger_py.storage.recovery import LOCK_NAME

log = structlog.get_logger()

RETRY_S = 1.0
"""Pause after all other members were asked without success."""

LOG_DELAY_S = 5.0
"""How often a waiting copy is logged."""


class Outcome(Enum):
    """The result of asking one member."""

    INSTALLED = auto()
    NOT_BEHIND = auto()
    """It has all that this member lacks: appends are enough."""
    TOO_LATE = auto()
    """It has trimmed what the copy needs next."""
    FAILED = auto()


@define(eq=False, kw_only=True)
class LogInstaller:
    """One copy into one data directory. `of` is the log to replace or, if that is damaged, the
    position below which all of it is."""

    config: LedgerConfig
    identity: Identity
    files: FileSystem
    host: Host
    others: FetchSources
    of: LogView | int
    _incoming: Incoming | None = field(init=False, default=None)
    _reasons: list[str] = field(init=False, factory=list)
    _body_of: tuple[int, int] | None = field(init=False, default=None)
    """Index and crc of the snapshot whose body is being fetched."""

    async def run(self) -> None:
        """Run until the data directory holds the copy, or no copy is needed any more.

        The data directory must be closed. **Durability**: on disk on return. If it is interrupted,
        the next start goes on with it. **Raises** OSError, Corrupt, DirectoryInUse.
        """
        directory = self.config.data_dir
        lock = self.files.lock(f"{directory}/{LOCK_NAME}")
        try:
            self._incoming = await self.host.run_in_thread(
                open_incoming,
                self.files,
                directory,
                self.identity,
                self.config.segment_size_bytes,
            )
            await self._ask_all()
        finally:
            if self._incoming is not None:
                self._incoming.close()
            lock.release()

    async def _ask_all(self) -> None:
        logged_at = trio.current_time()
        while True:
            self._reasons = []
            outcomes = [Outcome.FAILED]
            for peer in self.others.names:
                outcomes.append(await self._try(peer))
                if outcomes[-1] is Outcome.INSTALLED:
                    self._incoming = None  # it has become the log
                    return
            answered = set(outcomes) - {Outcome.FAILED}
            if answered == {Outcome.NOT_BEHIND}:
                log.info("log.install_dropped", node=self.config.node)
                await self.host.run_in_thread(drop_installation, self.files, self.config.data_dir)
                return
            if answered == {Outcome.TOO_LATE} and self._incoming is not None:
                self._incoming.close()
                self._incoming = None
                continue
            if trio.current_time() - logged_at >= LOG_DELAY_S:
                logged_at = trio.current_time()
                log.warning("log.install_delayed", node=self.config.node, reasons=self._reasons)
            await trio.sleep(RETRY_S)

    async def _try(self, peer: str) -> Outcome:
        try:
            async with self.others.fetch_from(peer, self.host) as fetch:
                return await self._copy_from(fetch)
        except (FetchFailed, BadBatch, BadSnapshot) as error:
            self._reasons.append(f"{peer}: {error}")
            return Outcome.FAILED

    async def _copy_from(self, fetch: Fetch) -> Outcome:
        described = await fetch.describe()
        if self._incoming is None:
            if not self._may_replace(described):
                return Outcome.NOT_BEHIND
            if described.snapshot_index < described.start_index:
                raise FetchFailed(f"its snapshot is of {described.snapshot_index}, before its log")
            self._incoming = await self._begin(fetch.peer, described)
        incoming = self._incoming
        if incoming.wanted < described.start_position:
            return Outcome.TOO_LATE
        if described.snapshot_index < incoming.start.index:
            raise FetchFailed(f"its snapshot is of {described.snapshot_index}, before the copy")
        # The snapshot may have been taken after the commit index was read.
        target = max(described.commit_index, described.snapshot_index)
        first_byte, progress = incoming.start.position, LoggedProgress(peer=fetch.peer)
        total = described.commit_position - first_byte
        progress.begin("copying the log", total, done=incoming.wanted - first_byte)
        while incoming.last_index < target:
            raw = await fetch.read_log(incoming.wanted)
            await self.host.run_in_thread(incoming.take, raw)
            progress.update(incoming.wanted - first_byte)
        progress.finish()
        if described.snapshot_index:
            await self._copy_snapshot(fetch, incoming, described)
        first, last = incoming.start.index + 1, incoming.last_index
        await self.host.run_in_thread(incoming.finish, described.snapshot_index)
        log.warning(
            "log.installed",
            node=self.config.node,
            first_index=first,
            last_index=last,
            snapshot_index=described.snapshot_index,
            peer=fetch.peer,
        )
        return Outcome.INSTALLED

    def _may_replace(self, described: LogDescribed) -> bool:
        """**Raises** FetchFailed if the answer may change later."""
        if isinstance(self.of, LogView):
            first, last = described.start_index + 1, described.commit_index
            return may_replace(self.of, first, described.start_term, last)
        if described.commit_position < self.of:
            raise FetchFailed(
                f"it knows {described.commit_position} bytes to be committed, {self.of} were here"
            )
        return True

    async def _begin(self, peer: str, described: LogDescribed) -> Incoming:
        log.warning(
            "log.install_began",
            node=self.config.node,
            peer=peer,
            first_index=described.start_index + 1,
            last_index=described.commit_index,
            size_bytes=described.commit_position - described.start_position,
        )
        return await self.host.run_in_thread(
            begin_incoming,
            self.files,
            self.config.data_dir,
            self.identity,
            described.start,
            (described.configuration_index, described.configuration),
            self.config.segment_size_bytes,
        )

    async def _copy_snapshot(
        self, fetch: Fetch, incoming: Incoming, described: LogDescribed
    ) -> None:
        which = (described.snapshot_index, described.snapshot_crc)
        if self._body_of not in (
            None,
            which,
        ):  # after a crash the body's snapshot is unknown: go on with it
            await self.host.run_in_thread(incoming.drop_body)
        self._body_of = which
        progress = LoggedProgress(peer=fetch.peer)
        progress.begin("copying the snapshot", described.snapshot_bytes)
        while (at := await self.host.run_in_thread(incoming.body_bytes)) < described.snapshot_bytes:
            piece = await fetch.read_snapshot(described.snapshot_index, at)
            await self.host.run_in_thread(incoming.take_body, at, piece)
            progress.update(at + len(piece))
        progress.finish()
        announced = SnapshotSummary(
            place=SnapshotPlace(
                index=described.snapshot_index,
                term=described.snapshot_term,
                position=described.snapshot_position,
                crc=described.snapshot_entry_crc,
            ),
            body_bytes=described.snapshot_bytes,
            body_crc=described.snapshot_crc,
        )
        await self.host.run_in_thread(incoming.finish_body, announced)
