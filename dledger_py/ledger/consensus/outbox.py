"""Encodes the Raft core's messages and passes them to the links.

Nothing is encoded twice: the followers share one frame, and an append reuses the bytes with which
its entries were written or read.
"""

from collections.abc import Sequence

from attrs import define, field

from dledger_py.ledger.peers.links import Links
from dledger_py.ledger.peers.peer_frames import encode_head
from dledger_py.ledger.peers.peer_link import PARTS_LIMIT
from dledger_py.ledger.persistence.entry_reader import read_range
from dledger_py.ledger.persistence.log_tail import LogTail
from dledger_py.raft.types import AppendEntries, Entry, Message, Send
from dledger_py.storage import Log

type Parts = Sequence[bytes | memoryview]


@define(eq=False)
class Outbox:
    """Performs the core's `Send` effects."""

    _links: Links
    _log: Log
    _tail: LogTail
    encoded: tuple[Sequence[Entry], bytes] = field(default=((), b""), init=False)
    """The entries that were last written or read, and their bytes. The driver sets this field."""
    _last_message: Message | None = field(default=None, init=False)
    _last_frame: tuple[Parts, int] = field(default=((), 0), init=False)

    def send(self, effect: Send) -> None:
        message = effect.message
        if message is not self._last_message:
            self._last_message = message
            if type(message) is AppendEntries and message.entries:
                self._last_frame = self.encode_append(message)
            else:
                head = encode_head(message)
                self._last_frame = (head,), len(head)
        # The link may have been removed in the meantime.
        if link := self._links.by_peer.get(effect.to):
            link.send(*self._last_frame)

    def encode_append(self, append: AppendEntries) -> tuple[Parts, int]:
        """Return the parts of the frame for an append with entries, and their total size."""
        entries, data = self.encoded
        if append.entries is entries:
            head = encode_head(append, len(data))
            return (head, data), len(head) + len(data)
        first, last = append.entries[0], append.entries[-1]
        body: Parts = read_range(self._log, self._tail, first.index, last.index)
        if len(body) >= PARTS_LIMIT:
            body = (b"".join(body),)
        body_bytes = sum(map(len, body))
        head = encode_head(append, body_bytes)
        return (head, *body), len(head) + body_bytes
