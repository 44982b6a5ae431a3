"""The put batch: all messages sent in one event-loop iteration become one log entry.

A handler adds its messages. At the end of the iteration they are proposed as one `PutMessages`;
when that entry has been applied, each send learns where its messages are.

Messages that have an identity can be found while they are pending, so that a duplicate of them
waits for the same reply instead of being stored (`duplicate_lookup`).

See also: how many entries are in flight, and why (`proposing.pipeline`).
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from attrs import define, field

from dledger_py.broker.produce.deduplication_cache import DeduplicationCache
from dledger_py.broker.proposing.pipeline import Pipeline
from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.put_messages import Message, encode_put_messages
from dledger_py.broker.state.replies import MessageReply
from dledger_py.broker.statistics.durations import Durations

MESSAGES_MAX: Final = 512  # per entry: 64 already reach four fifths of the peak rate
BYTES_MAX: Final = 512 * 1024  # per entry: what a follower writes while the leader makes the next

Completed = Callable[[Sequence[MessageReply]], None]
Failed = Callable[[Exception], None]

FastSend = tuple[Any, ...]
"""A send of the fast path: place and number of its messages, then what its answer needs."""


class FastResponder(Protocol):
    """Answers the fast path's sends, entry by entry instead of one by one."""

    def stored(self, sends: Sequence[FastSend], replies: Sequence[MessageReply]) -> None:
        """Their entry was applied; `replies` are those of the whole entry."""

    def failed(self, sends: Sequence[FastSend], error: Exception) -> None:
        """Their entry was not applied, or its outcome is unknown."""


@define(eq=False)
class PutBatch:
    """Gathers messages and proposes them."""

    _proposer: Proposer
    _now_ms: Callable[[], int]
    _deduplication_cache: DeduplicationCache | None = None
    _durations: Durations | None = None
    """Counts how long it takes until messages are stored."""
    pending: dict[int, list[Message] | Message] = field(factory=dict, init=False)
    """By identity: messages that are gathered or in flight."""
    _pipeline: Pipeline = field(init=False)
    _fast_answers: FastResponder = field(init=False)

    # What is gathered for the next entry.
    messages: list[Message] = field(factory=list, init=False)
    record_bytes: int = field(default=0, init=False)
    _sends: list[tuple[int, int, Completed, Failed]] = field(factory=list, init=False)
    """Place of the first message, number of messages, and what to call."""
    _fast_sends: list[FastSend] = field(factory=list, init=False)
    _identities: dict[int, int] = field(factory=dict, init=False)
    """By identity: the place of its first message."""
    _other_identities: list[int] = field(factory=list, init=False)
    """Of the second and later messages of each client's batch. Their duplicates do not wait for the
    reply."""
    _duplicates: dict[int, list[tuple[Completed, Failed]]] = field(factory=dict, init=False)
    """By identity: sends that wait for the reply to the pending messages."""

    def __attrs_post_init__(self) -> None:
        self._pipeline = Pipeline(self._proposer)

    def answer_fast_sends_by(self, answers: FastResponder) -> None:
        """Set what answers the messages that `add_fast` adds."""
        self._fast_answers = answers

    def add(
        self,
        messages: Sequence[Message],
        completed: Completed,
        failed: Failed,
        *,
        identity: int = 0,
        others: Sequence[int] = (),
    ) -> None:
        """Store these messages side by side, all of them or none.

        `completed` gets one reply per message once they are durable at a quorum and applied;
        `failed` gets what to tell the client instead. `identity` is that of the first message, and
        must not be pending; `others` are those of the messages behind it, as far as known.
        """
        size = sum([len(message[3]) for message in messages])
        gathered = self.messages
        if gathered and (
            len(gathered) + len(messages) > MESSAGES_MAX or self.record_bytes + size > BYTES_MAX
        ):
            self.propose()
        gathered = self.messages
        if identity:
            self.pending[identity] = list(messages)
            self._identities[identity] = len(gathered)
            self._other_identities += others
        self._sends.append((len(gathered), len(messages), completed, failed))
        gathered.extend(messages)
        self.record_bytes += size

    def add_fast(self, message: Message, identity: int, *answer: object) -> None:
        """Store a message of the fast path. `FastResponder` gets `answer` behind the message's
        place; `identity` is as in `add`.
        """
        size = len(message[3])
        gathered = self.messages
        if gathered and (len(gathered) == MESSAGES_MAX or self.record_bytes + size > BYTES_MAX):
            self.propose()
            gathered = self.messages
        if identity:
            self.pending[identity] = message
            self._identities[identity] = len(gathered)
        self._fast_sends.append((len(gathered), 1, *answer))
        gathered.append(message)
        self.record_bytes += size

    def gathered(self) -> tuple[Any, ...]:
        """For compiled code that does what `add_fast` does: where it adds, and how many messages
        and further bytes the entry may have. Its caller adds to `record_bytes`."""
        left = BYTES_MAX - self.record_bytes
        return (
            self.messages,
            self._fast_sends,
            self._identities,
            self._other_identities,
            self.pending,
            MESSAGES_MAX,
            left,
        )

    def join(self, identity: int, completed: Completed, failed: Failed) -> None:
        """Wait for the reply to the pending messages of this identity."""
        self._duplicates.setdefault(identity, []).append((completed, failed))

    def propose_if_due(self) -> None:
        """Called at the end of an event-loop iteration, and when an entry was applied."""
        if not self._pipeline.is_full:
            self.propose()

    def propose(self) -> None:
        """Propose what is gathered, if there is anything."""
        if not self.messages:
            return
        payload = encode_put_messages(self._now_ms(), self.messages)
        sends, fast_sends, identities = self._sends, self._fast_sends, self._identities
        others, durations, count = self._other_identities, self._durations, len(self.messages)
        self.messages, self.record_bytes, self._sends, self._fast_sends = [], 0, [], []
        self._identities, self._other_identities = {}, []
        began_ms = durations.monotonic_ms() if durations is not None else 0

        def completed() -> None:
            if durations is not None:
                durations.add(began_ms, count)
            sends.extend(self._end_pending(identities))

        def applied(replies: Sequence[MessageReply]) -> None:
            completed()
            if self._deduplication_cache is not None:
                self._deduplication_cache.completed(replies, identities, others)
            if fast_sends:
                self._fast_answers.stored(fast_sends, replies)
            for at, messages, completed_send, _failed in sends:
                completed_send(replies[at : at + messages])

        def failed(error: Exception) -> None:
            completed()
            if fast_sends:
                self._fast_answers.failed(fast_sends, error)
            for _at, _messages, _completed, failed_send in sends:
                failed_send(error)

        self._pipeline.propose(payload, applied, failed)

    def _end_pending(self, identities: dict[int, int]) -> list[tuple[int, int, Completed, Failed]]:
        """Messages of these identities are no longer pending. Returns the duplicates that waited
        for them, as in `_sends`."""
        pending, duplicates = self.pending, self._duplicates
        waited = []
        if duplicates:
            for identity, at in identities.items():
                for completed, failed in duplicates.pop(identity, ()):
                    waited.append((at, len(as_messages(pending[identity])), completed, failed))
        if len(identities) == len(pending):
            pending.clear()
        else:
            for identity in identities:
                del pending[identity]
        return waited


def as_messages(pending: list[Message] | Message) -> Sequence[Message]:
    """A value of `PutBatch.pending` as a sequence."""
    return pending if isinstance(pending, list) else (pending,)
