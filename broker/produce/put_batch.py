"""The put batch, which combines the messages of one replication round into one log entry.

Handlers add messages to the batch, which is proposed as one `PutMessages` command when the next
round starts. Once the entry has been applied, each send receives the offsets and log positions of
its messages.

Pending messages can be looked up by identity, so that a duplicate can share the original's reply
instead of being stored (see `duplicate_lookup`).

See also: `proposing.pacing` decides when a round starts.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from attrs import define, field

from dledger_py.broker.produce.deduplication_cache import DeduplicationCache
from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.put_messages import Message, encode_put_messages, with_lite_version
from dledger_py.broker.state.replies import MessageReply
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.broker.statistics.durations import Durations
from dledger_py.native.interface import MessageTuple
from dledger_py.remoting.router import ResponseWriter

MESSAGES_MAX: Final = 512  # Per entry. Even 64 messages give 80% of peak throughput.
BYTES_MAX: Final = 512 * 1024  # Per entry. Followers write one while the leader builds the next.

Completed = Callable[[Sequence[MessageReply]], None]
Failed = Callable[[Exception], None]
_Sends = list[tuple[int, int, Completed, Failed]]


class FastSend(NamedTuple):
    """A send that the compiled code has accepted. That code depends on the order of the fields."""

    first_message: int
    """The index of the send's first message in the entry."""
    messages: int
    connection: ResponseWriter
    opaque: int
    request_bytes: int
    topic: TopicConfig
    queue_id: int
    unique_id: str
    body_bytes: int
    stored_topic: str
    """The send's own topic, a delay topic or the half topic."""


class FastResponder(Protocol):
    """Responds to fast-path sends, handling a whole log entry at a time."""

    def stored(self, sends: Sequence[FastSend], replies: Sequence[MessageReply]) -> None:
        """Respond to sends whose entry was applied. `replies` covers the whole entry."""

    def failed(self, sends: Sequence[FastSend], error: Exception) -> None:
        """Respond to sends whose entry failed or has an unknown outcome."""


@define(eq=False)
class PutBatch:
    """Collects messages and proposes them in batches."""

    _proposer: Proposer
    _now_ms: Callable[[], int]
    _deduplication_cache: DeduplicationCache | None
    _durations: Durations
    """Records how long messages take to be stored."""
    pending: dict[int, list[MessageTuple] | MessageTuple] = field(factory=dict, init=False)
    """The newest send of each identity that is batched or in flight."""
    _in_flight: dict[int, tuple[dict[int, int], _Sends]] = field(factory=dict, init=False)
    """The `_identities` and `_sends` of each proposed entry, keyed by the `id` of the latter."""
    fast_responder: FastResponder = field(init=False)
    """Responds to the sends that are added through `native_view`. `FastSends` sets it."""

    # The following fields contain the batch for the next entry.
    messages: list[MessageTuple] = field(factory=list, init=False)
    record_bytes: int = field(default=0, init=False)
    _sends: _Sends = field(factory=list, init=False)
    """For each send, the index of its first message, its message count, and its callbacks."""
    _has_lite_messages: bool = field(default=False, init=False)
    _fast_sends: list[FastSend] = field(factory=list, init=False)
    _identities: dict[int, int] = field(factory=dict, init=False)
    """The index of the first message of each send, keyed by identity."""
    _other_identities: list[int] = field(factory=list, init=False)
    """The identities of all but the first message in each client batch. A duplicate cannot wait on
    these identities, because they are not in `pending`.
    """
    _duplicates: dict[int, list[tuple[Completed, Failed]]] = field(factory=dict, init=False)
    """The duplicate sends that are waiting for pending messages, keyed by identity."""

    @property
    def waiting(self) -> int:
        """The number of messages in the batch."""
        return len(self.messages)

    def add(
        self,
        messages: Sequence[Message],
        completed: Completed,
        failed: Failed,
        *,
        identity: int = 0,
        others: Sequence[int] = (),
        is_lite: bool = False,
    ) -> None:
        """Store these messages consecutively and atomically.

        `completed` receives one reply per message once the messages are durable on a quorum and
        applied. Otherwise, `failed` receives the error to send to the client. `identity` belongs to
        the first message. `others` contains the known identities of the remaining messages.
        """
        size = sum([len(message.record) for message in messages])
        batch = self.messages
        if batch and (
            len(batch) + len(messages) > MESSAGES_MAX or self.record_bytes + size > BYTES_MAX
        ):
            self.propose()
        batch = self.messages
        if identity:
            if identity in self.pending:
                self._release(identity)
            self.pending[identity] = list(messages)
            self._identities[identity] = len(batch)
            self._other_identities += others
        self._sends.append((len(batch), len(messages), completed, failed))
        batch.extend(messages)
        self._has_lite_messages |= is_lite
        self.record_bytes += size

    def _release(self, identity: int) -> None:
        """Detach an identity from its pending send, which keeps the duplicates that wait for it."""
        for identities, sends in ((self._identities, self._sends), *self._in_flight.values()):
            if identity in identities:
                sends.extend(self._take_duplicates({identity: identities.pop(identity)}))

    def native_view(self) -> tuple[Any, ...]:
        """Return the batch's containers and limits, for the compiled equivalent of `add`.

        The limits are the maximum number of messages and the number of bytes that still fit in the
        entry. The caller must update `record_bytes`.
        """
        bytes_left = BYTES_MAX - self.record_bytes
        return (
            self.messages,
            self._fast_sends,
            self._identities,
            self._other_identities,
            self.pending,
            MESSAGES_MAX,
            bytes_left,
        )

    def join(self, identity: int, completed: Completed, failed: Failed) -> None:
        """Register callbacks to run when the pending send with this identity completes."""
        self._duplicates.setdefault(identity, []).append((completed, failed))

    def propose(self) -> None:
        """Propose the batch, unless it is empty."""
        if not self.messages:
            return
        payload = encode_put_messages(self._now_ms(), self.messages)
        if self._has_lite_messages:
            payload, self._has_lite_messages = with_lite_version(payload), False
        sends, fast_sends, identities = self._sends, self._fast_sends, self._identities
        others, durations, count = self._other_identities, self._durations, len(self.messages)
        self.messages, self.record_bytes, self._sends, self._fast_sends = [], 0, [], []
        self._identities, self._other_identities = {}, []
        self._in_flight[id(sends)] = identities, sends
        started_ms = durations.monotonic_ms()

        def completed() -> None:
            del self._in_flight[id(sends)]
            durations.add(started_ms, count)
            if self._duplicates:
                sends.extend(self._take_duplicates(identities))
            if len(identities) == len(self.pending):
                self.pending.clear()
            else:
                for identity in identities:
                    del self.pending[identity]

        def applied(replies: Sequence[MessageReply]) -> None:
            completed()
            if self._deduplication_cache is not None:
                self._deduplication_cache.completed(replies, identities, others)
            if fast_sends:
                self.fast_responder.stored(fast_sends, replies)
            for index, messages, completed_send, _failed in sends:
                completed_send(replies[index : index + messages])

        def failed(error: Exception) -> None:
            completed()
            if fast_sends:
                self.fast_responder.failed(fast_sends, error)
            for _index, _messages, _completed, failed_send in sends:
                failed_send(error)

        self._proposer.submit(payload, applied, failed)

    def _take_duplicates(self, identities: dict[int, int]) -> _Sends:
        """Remove and return the duplicates that wait for these messages, as in `_sends`."""
        return [
            (index, len(as_messages(self.pending[identity])), completed, failed)
            for identity, index in identities.items()
            for completed, failed in self._duplicates.pop(identity, ())
        ]


def as_messages(pending: list[MessageTuple] | MessageTuple) -> Sequence[Message]:
    """Return a value from `PutBatch.pending` as a sequence of messages with named fields."""
    return [*map(Message._make, pending if isinstance(pending, list) else (pending,))]
