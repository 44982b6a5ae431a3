"""Reads entries for followers from the disk, once they have left the memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from dledger_py.actors import Inbox
from dledger_py.ledger.errors import as_fail_stop
from dledger_py.ledger.log_tail import LogTail
from dledger_py.raft.types import EntriesRead, Entry, Index, ReadEntries
from dledger_py.runtime.host import Host
from dledger_py.storage import Corrupt, Log

READ_NOW_BYTES = 64 << 10
"""One read of this size from the page cache blocks the event loop for some 20 µs."""


class EntryReader:
    """Answers `ReadEntries` with `EntriesRead` and the entries' bytes.

    One thread for all followers: catching up must not take the disk and the processor from new
    writes.
    """

    def __init__(self, log: Log, answer: Callable[[EntriesRead, bytes], None], host: Host) -> None:
        self._log = log
        self._run_in_thread = host.run_in_thread
        self._answer = answer

    async def run(self, inbox: Inbox[ReadEntries]) -> None:
        """**Raises** FailStop when the log cannot be read."""
        async for request in inbox:
            try:
                entries, body = await self._run_in_thread(
                    self._read, request.first, request.max_bytes, abandon_on_cancel=True
                )
            except (Corrupt, OSError) as error:
                message = f"reading the log for {request.peer} failed: {error}"
                raise as_fail_stop(error, message) from error
            self._answer(EntriesRead(peer=request.peer, first=request.first, entries=entries), body)

    def _read(self, first: Index, max_bytes: int) -> tuple[tuple[Entry, ...], bytes]:
        try:
            stored = self._log.read(first, max_bytes)
        except LookupError:
            return (), b""  # truncated since the request: the core does not need it any more
        entries = tuple(
            Entry(index=each.index, term=each.term, kind=each.kind, payload=each.payload)
            for each in stored
        )
        return entries, b"".join([each.raw for each in stored])


def read_range(log: Log, tail: LogTail, first: int, last: int) -> Sequence[bytes | memoryview]:
    """The bytes of entries some of which have left the tail. Event loop.

    The core still has them: it learns later than the tail what is on the disk. This is rare, and
    shortly after the write they are in the page cache.
    """
    parts: list[bytes | memoryview] = []
    index = first
    while index <= last:
        if tail.get(index) is not None:
            parts += tail.raw(index, last - index + 1) or ()
            break
        stored = log.read(index, READ_NOW_BYTES)
        assert stored, f"entry {index} is neither in memory nor on the disk"
        stored = stored[: last - index + 1]
        parts += [entry.raw for entry in stored]
        index += len(stored)
    return parts
