"""Sends the log and snapshots to members that repair or replace theirs.

Invariants:

- Only committed entries are sent, and only what is applied here counts as committed: an entry that
  may still be overwritten must not reach another member's log. Whether this member leads does not
  matter.
- Bytes are sent as they are on the disk, unchecked: the receiver verifies them by the chain of the
  entries.
- Clients come first. All fetching members share one rate, and each connection has one read at a
  time, in a worker thread. The connections that carry Raft are separate.

See also: the bytes of requests and answers (`fetch_frames`), which members are accepted
(`admission`).
"""

from __future__ import annotations

import structlog
import trio
from attrs import define, field
from crc32c import crc32c

from dledger_py.ledger.applier import Applier
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.driver import Driver
from dledger_py.ledger.fetch_frames import (
    PIECE_MAX_BYTES,
    Answer,
    DescribeLog,
    LogDescribed,
    LogRead,
    ReadLog,
    ReadSnapshot,
    Request,
    SnapshotRead,
    Unavailable,
    decode_request,
    encode_answer,
)
from dledger_py.ledger.frame_stream import FrameStream
from dledger_py.ledger.machine import StatePlace
from dledger_py.ledger.peer_frames import Hello, PeerFrameError
from dledger_py.runtime.host import Host
from dledger_py.storage import Corrupt, Log, Snapshots
from dledger_py.storage.snapshots import NO_SNAPSHOT

log = structlog.get_logger()

FETCHERS_MAX = 2
"""Members that fetch at the same time. More would share the same rate, and take memory."""

IDLE_S = 30.0
"""A connection without requests, or that takes no data, is closed after this time."""


@define(eq=False)
class Pace:
    """A rate that several connections share, in order of their requests."""

    bytes_per_s: int
    _free_at: float = field(default=0.0, init=False)

    async def wait(self, size_bytes: int) -> None:
        """Wait until this many more bytes may be sent."""
        begin = max(self._free_at, trio.current_time())
        self._free_at = begin + size_bytes / self.bytes_per_s
        await trio.sleep_until(begin)


@define(eq=False)
class FetchServer:
    """Answers the members that fetch from this one."""

    _log: Log
    _snapshots: Snapshots | None
    _applier: Applier
    _driver: Driver
    _config: LedgerConfig
    _host: Host
    _pace: Pace = field(init=False)
    _fetchers: int = field(default=0, init=False)

    @_pace.default
    def _configured_pace(self) -> Pace:
        return Pace(self._config.fetch_max_bytes_per_s)

    async def serve(self, hello: Hello, stream: FrameStream) -> None:
        """Answer until the other side closes. **Raises** FrameError to have the connection closed,
        OSError."""
        if self._fetchers >= FETCHERS_MAX:
            raise PeerFrameError(f"{self._fetchers} members are fetching already")
        self._fetchers += 1
        log.info("fetch.began", peer=hello.sender)
        sent_bytes = 0
        try:
            while True:
                request = None
                with trio.move_on_after(IDLE_S):
                    request = await stream.receive()
                if request is None:
                    break
                head, body = encode_answer(await self._answer(decode_request(*request)))
                await self._pace.wait(len(body))
                with trio.move_on_after(IDLE_S) as timeout:
                    await stream.send(head, body)
                if timeout.cancelled_caught:
                    raise PeerFrameError(f"{hello.sender!r} reads nothing")
                sent_bytes += len(body)
        finally:
            self._fetchers -= 1
            log.info("fetch.ended", peer=hello.sender, sent_bytes=sent_bytes)

    async def _answer(self, request: Request) -> Answer:
        applier = self._applier
        applied = StatePlace(
            index=applier.applied_index,
            term=applier.applied_term,
            position=applier.applied_position,
        )
        try:
            return await self._host.run_in_thread(self._look_up, request, applied)
        except LookupError as error:
            return Unavailable(reason=str(error))
        except (Corrupt, OSError) as error:
            # Other readers of this entry stop or repair this member. The fetching member asks
            # another one.
            log.warning("fetch.read_failed", reason=str(error))
            return Unavailable(reason=f"unreadable: {error}")

    def _look_up(self, request: Request, applied: StatePlace) -> Answer:
        """Worker thread. **Raises** LookupError, Corrupt, OSError."""
        match request:
            case DescribeLog():
                return self._describe(applied)
            case ReadLog(position=position, max_bytes=max_bytes):
                size = min(max_bytes, PIECE_MAX_BYTES, applied.position - position)
                if size <= 0:
                    reason = f"position {position}: committed up to {applied.position} here"
                    return Unavailable(reason=reason)
                raw = self._log.read_bytes(position, size)
                return LogRead(position=position, raw=bytes(raw))
            case ReadSnapshot(index=index, offset=offset, max_bytes=max_bytes):
                return self._piece(index, offset, min(max_bytes, PIECE_MAX_BYTES))

    def _describe(self, applied: StatePlace) -> LogDescribed:
        snapshots = self._snapshots
        newest = snapshots.newest() if snapshots is not None else NO_SNAPSHOT
        start = self._log.start
        configuration_index, configuration = self._driver.committed_configuration
        return LogDescribed(
            start_index=start.index,
            start_term=start.term,
            start_position=start.position,
            start_crc=start.crc,
            commit_index=max(applied.index, start.index),
            commit_term=applied.term if applied.index > start.index else start.term,
            commit_position=max(applied.position, start.position),
            snapshot_index=newest.place.index,
            snapshot_term=newest.place.term,
            snapshot_position=newest.place.position,
            snapshot_entry_crc=newest.place.crc,
            snapshot_bytes=newest.body_bytes,
            snapshot_crc=newest.body_crc,
            configuration_index=configuration_index,
            configuration=configuration,
        )

    def _piece(self, index: int, offset: int, max_bytes: int) -> Answer:
        snapshots = self._snapshots
        if snapshots is None:
            return Unavailable(reason="this member's machine has no snapshots")
        piece = snapshots.read_piece(index, offset, max_bytes)
        return SnapshotRead(index=index, offset=offset, crc=crc32c(piece), piece=piece)
