"""The requests that list unreadable chunks and give them up (extensions).

See docs/reference/archive.md.
"""

from typing import Final

from attrs import field, frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request

EXAMINATION_TIMEOUT_S: Final = 120.0
"""The timeout for a request that names a chunk. The broker reads every copy of that chunk."""


@frozen(kw_only=True)
class GetUnreadableChunks(Request[None]):
    """List the chunks that a member cannot read, or examine all copies of one chunk. The response
    body is a `ChunkList` or a `ChunkLoss`. Code 59020.
    """

    code = RequestCode.GET_UNREADABLE_CHUNKS
    chunk: str | None = None


@frozen(kw_only=True)
class GiveUpChunk(Request[None]):
    """Give up the messages of a chunk that no copy contains intact. The response body is a
    `ChunkLoss`. Code 59021.
    """

    code = RequestCode.GIVE_UP_CHUNK
    chunk: str
    lost_messages_max: int
    """The loss that the operator has accepted. The request is refused if it would lose more."""


@frozen(kw_only=True)
class UnreadableChunk:
    """A chunk of the archive that at least one member cannot read."""

    chunk: str
    """The chunk's id within its broker group, such as `3-17`."""
    broker_name: str
    topic: str
    kind: str
    """The kind of messages: `delayed`, `half`, `retry`, `lite` or `ordinary`."""
    messages: int
    size_bytes: int
    oldest_ms: int
    newest_ms: int
    problems: dict[str, str] = field(factory=dict)
    """What each member has found."""


@frozen(kw_only=True)
class ChunkList:
    chunks: tuple[UnreadableChunk, ...] = ()


@frozen(kw_only=True)
class LostMessages:
    """A range of one queue whose messages cannot be read."""

    queue_id: int
    first_offset: int
    last_offset: int
    messages: int
    pending: int
    """How many are still delayed, belong to an open transaction, or are in flight after a pop."""
    oldest_ms: int
    newest_ms: int
    """The store times. Without an index, they are those of the whole chunk."""
    first_due_ms: int | None = None
    last_due_ms: int | None = None
    """When the first and the last message are due in their delay queue, if an index tells."""


@frozen(kw_only=True)
class ChunkLoss:
    """What giving up a chunk loses, and what it keeps."""

    chunk: UnreadableChunk
    copies: dict[str, str]
    """For each member, and for `the bucket`: `intact`, `damaged`, `missing` or `not responding`."""
    intact_messages: int
    lost: tuple[LostMessages, ...] = ()
    unread: dict[str, int] = field(factory=dict)
    """For each consumer group, the number of lost messages that it has not consumed."""

    @property
    def lost_messages(self) -> int:
        """The total number of lost messages."""
        return sum(lost.messages for lost in self.lost)

    @property
    def intact_copies(self) -> list[str]:
        """The holders of a complete copy. The chunk cannot be given up while there are any."""
        return [holder for holder, state in self.copies.items() if state == "intact"]
