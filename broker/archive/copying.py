"""Copies chunks and indexes between members.

A member always reads the files that it needs from another member, one piece at a time. To store a
new chunk, the leader asks the other members to read it from the leader's folder. A slow member
continues to do so after a majority has finished.

See also: `channel` defines the requests, and `peer_server` handles them.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from dledger_py.archive.chunk_format import CHUNK_BYTES_TARGET, INDEX_SUFFIX, parse_name
from dledger_py.archive.folder import ArchiveFolder, Piece
from dledger_py.broker.archive.channel import (
    NAMES_MAX,
    RESPONSE_TIMEOUT_S,
    Kind,
    PeerRequest,
    PeerSilent,
    open_peer,
)
from dledger_py.ledger.membership.members import Members
from dledger_py.ledger.repair.fetch_client import FetchFailed

if TYPE_CHECKING:
    from dledger_py.broker.context import BrokerContext

SYNC_BYTES_PER_S_MIN: Final = 2 << 20
"""The slowest disk that the leader waits for, once a member has stopped reading."""

FILE_TIME_S: Final = 0.1  # The time allowed for syncing each file.
CLEANUP_TIMEOUT_S: Final = 1.0  # The next startup removes whatever is left.

PIECES_PER_WRITE: Final = 8
"""How many pieces of a large file share one hand-over to a thread. They are held in memory."""

STANDBY_WAIT_S: Final = 5.0
"""How long a new chunk waits for standby members, whose logs would otherwise stall to fetch it."""

STANDBY_WAIT_GROWTH: Final = 0.25
"""How far the log may grow during that wait, as a share of what one step of a trim frees."""

GROWTH_POLL_INTERVAL_S: Final = 0.05

RESERVE_DIVISOR: Final = 4
"""A copy leaves this fraction of `disk_floor_bytes` free. A failed write to the log is fatal."""


async def distribute(broker: BrokerContext, names: Sequence[str], size_bytes: int) -> str | None:
    """Ask the other members to copy this member's files, and wait for a majority of the voters.

    Standby members get a limited time to copy local chunks too. Return None on success,
    and otherwise the reason for the failure.
    """
    members = broker.ledger.members
    holders, failures = {broker.config.node}, list[str]()
    timeout_s = RESPONSE_TIMEOUT_S + size_bytes / SYNC_BYTES_PER_S_MIN + len(names) * FILE_TIME_S
    peers, has_chunks = broker.other_members(), not all(n.endswith(INDEX_SUFFIX) for n in names)
    awaited = {peer for peer in peers if has_chunks and peer in members.standbys}

    def stop_if_done() -> None:
        if is_majority(members, holders) and not awaited:
            nursery.cancel_scope.cancel()

    async def give_up_on_standbys() -> None:
        ledger = broker.ledger
        step_bytes = min(ledger.config.segment_size_bytes, CHUNK_BYTES_TARGET)
        limit = ledger.committed_position + STANDBY_WAIT_GROWTH * step_bytes
        with trio.move_on_after(STANDBY_WAIT_S):
            while awaited and ledger.committed_position < limit:  # noqa: ASYNC110
                await trio.sleep(GROWTH_POLL_INTERVAL_S)
        awaited.clear()
        stop_if_done()

    async def send_to(peer: str) -> None:
        try:
            for start in range(0, len(names), NAMES_MAX):
                await _request_copy(broker, peer, names[start : start + NAMES_MAX], timeout_s)
            holders.add(peer)
        except FetchFailed as error:
            failures.append(str(error))
        awaited.discard(peer)
        stop_if_done()

    if awaited or not is_majority(members, holders):
        async with trio.open_nursery() as nursery:
            if awaited:
                nursery.start_soon(give_up_on_standbys)
            for peer in peers:
                nursery.start_soon(send_to, peer)
    if is_majority(members, holders):
        return None
    return f"a majority of the voters could not copy it ({'; '.join(failures)})"


async def _request_copy(
    broker: BrokerContext, peer: str, names: Sequence[str], timeout_s: float
) -> None:
    """Wait until a member has copied files, for as long as it keeps reading from this member."""
    request: PeerRequest | None = PeerRequest(Kind.HOLD, names)
    async with open_peer(broker.ledger, peer) as connection:
        while True:
            served = broker.archive.reads_served[peer]
            try:
                await connection.call(request, timeout_s)
                return
            except PeerSilent:
                if broker.archive.reads_served[peer] == served:
                    raise
            request = None


def is_majority(members: Members, holders: Collection[str]) -> bool:
    """Check for a majority of the voters, and also of the previous voters during a change."""
    return all(
        2 * sum(name in holders for name in voters) > len(voters)
        for voters in (
            [view.name for view in members.views() if view.role in ("voter", changing_role)]
            for changing_role in ("joining", "leaving")
        )
    )


def check_terms(broker: BrokerContext, names: Sequence[str]) -> None:
    """**Raises** FetchFailed if a file is of a later term, whose ids a rescue would use again."""
    term = broker.ledger.view.term
    if any((chunk_id := parse_name(name)) and chunk_id.term > term for name in names):
        raise FetchFailed("it has not yet heard of the leader's term")


def sources(broker: BrokerContext) -> list[str]:
    """Return the other members in the order in which to ask them for files.

    A connected member of the same site spares the link between the sites. The leader is most likely
    to have the files, and to be running.
    """
    ledger, members = broker.ledger, broker.ledger.members

    def rank(peer: str) -> tuple[bool, bool]:
        is_near = members.site_of(peer) == members.own_site and ledger.is_connected_to(peer)
        return not is_near, peer != ledger.view.leader

    return sorted(broker.other_members(), key=rank)


async def copy_available(broker: BrokerContext, peer: str, names: Sequence[str]) -> None:
    """Copy those files that this member lacks and `peer` has. **Raises** like `copy_from`."""
    if lacking := [name for name in names if name not in broker.archive.held]:
        # A file that the member knows to be damaged is not worth reading.
        async with open_peer(broker.ledger, peer) as connection:
            available = sorted(await connection.inventory(lacking))
        if available:
            await copy_from(broker, peer, available)


async def copy_from(broker: BrokerContext, peer: str, names: Sequence[str]) -> list[str]:
    """Copy files from a member, and return those of which it had an intact copy.

    **Durability**: the returned files are on disk. **Raises** FetchFailed if the member fails, and
    OSError if this member's disk is full or fails. Files that were already complete are kept.
    """
    archive, copied = broker.archive, list[str]()
    copy_id = broker.environment.host.random.getrandbits(32)
    reserved_bytes = broker.disk.floor_bytes // RESERVE_DIVISOR
    at = offset = 0
    try:
        async with open_peer(broker.ledger, peer) as connection:
            while at < len(names):
                pieces = await connection.read(names[at : at + NAMES_MAX], offset)
                while not (last := pieces[-1]).is_last and len(pieces) < PIECES_PER_WRITE:
                    pieces += await connection.read([last.name], last.end)
                finished = await archive.run_on_disk(
                    write_pieces, archive.folder, pieces, copy_id, reserved_bytes
                )
                archive.files_copied(finished)
                copied += finished
                at += sum(piece.is_last for piece in pieces)
                offset = 0 if pieces[-1].is_last else pieces[-1].end
            # The member may believe that it has these files, which would block membership changes.
            failed = sorted(set(names).difference(copied))[:NAMES_MAX]
            if failed:
                await connection.call(PeerRequest(Kind.VERIFY, failed))
    except FetchFailed, OSError, trio.Cancelled:
        with trio.move_on_after(CLEANUP_TIMEOUT_S, shield=True), suppress(OSError):
            await archive.run_on_disk(archive.folder.abandon, copy_id)
        raise
    return copied


def write_pieces(
    folder: ArchiveFolder, pieces: Sequence[Piece], copy_id: int, reserved_bytes: int
) -> list[str]:
    """Write pieces, and return the files that are now complete and durable. This blocks."""
    needed = {piece.name: max(0, piece.file_bytes - piece.offset) for piece in reversed(pieces)}
    folder.create(sum(needed.values()), reserved_bytes)
    finished = folder.write_pieces(pieces, copy_id)
    if finished:
        folder.sync()
    return finished
