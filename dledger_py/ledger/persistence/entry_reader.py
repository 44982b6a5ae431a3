"""Reads entries from disk when a follower needs entries that are not cached in memory."""

from collections.abc import Callable, Sequence

from dledger_py.actors import Inbox
from dledger_py.ledger.errors import as_fail_stop
from dledger_py.ledger.persistence.log_tail import LogTail
from dledger_py.raft.types import EntriesRead, Entry, Index, ReadEntries
from dledger_py.runtime.host import Host
from dledger_py.storage import Corrupt, Log

INLINE_READ_BYTES = 64 << 10
"""The size of a read on the event loop. Such a read takes about 20 µs from the page cache."""


class EntryReader:
    """Responds to each `ReadEntries` effect with `EntriesRead` and the encoded entries.

    All followers share one reader thread. This limits the disk and CPU time that catch-up can take
    away from new writes.
    """

    def __init__(self, log: Log, on_read: Callable[[EntriesRead, bytes], None], host: Host) -> None:
        self._log = log
        self._run_in_thread = host.run_in_thread
        self._on_read = on_read

    async def run(self, inbox: Inbox[ReadEntries]) -> None:
        """Serve read requests until the inbox is closed.

        **Raises** FailStop if the log cannot be read.
        """
        async for request in inbox:
            try:
                entries, body = await self._run_in_thread(
                    self._read, request.first, request.max_bytes, abandon_on_cancel=True
                )
            except (Corrupt, OSError) as error:
                message = f"cannot read the log for {request.peer}: {error}"
                raise as_fail_stop(error, message) from error
            self._on_read(
                EntriesRead(peer=request.peer, first=request.first, entries=entries), body
            )

    def _read(self, first: Index, max_bytes: int) -> tuple[tuple[Entry, ...], bytes]:
        try:
            stored_entries = self._log.read(first, max_bytes)
        except LookupError:
            return (), b""  # The entries were removed, so the core does not need them.
        entries = tuple(
            Entry(index=entry.index, term=entry.term, kind=entry.kind, payload=entry.payload)
            for entry in stored_entries
        )
        return entries, b"".join([entry.raw for entry in stored_entries])


def read_range(log: Log, tail: LogTail, first: int, last: int) -> Sequence[bytes | memoryview]:
    """Return the encoded entries from `first` to `last`, reading from disk if necessary.

    This function runs on the event loop. The tail may drop an entry as soon as the entry is
    durable. The core is notified slightly later, so it may still try to send that entry from
    memory. This is rare, and the read is fast because the entry is still in the page cache.
    """
    parts: list[bytes | memoryview] = []
    index = first
    while index <= last:
        if cached_parts := tail.raw(index, last):
            parts += cached_parts
            break
        stored_entries = log.read(index, INLINE_READ_BYTES)
        assert stored_entries, f"entry {index} is neither in memory nor on disk"
        stored_entries = stored_entries[: last - index + 1]
        parts += [entry.raw for entry in stored_entries]
        index += len(stored_entries)
    return parts
