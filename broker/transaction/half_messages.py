"""Limits the number of pending half messages on the leader, and batches their verdicts.

Invariants:

- A verdict is proposed only for a pending half message, and each half message has at most one
  verdict in flight. An identical verdict that arrives in the meantime receives the same response. A
  conflicting verdict is rejected.
- The topics share `HALF_MESSAGES_MAX`, which covers the half messages that are pending or about to
  be stored. The table does not name their topics. A topic's usage is therefore what it has added
  beyond the limit, plus its half messages that `check_back` has read.

This state is not needed after a leader change, because a new leader has applied all earlier
entries.

See also: `state.transactions` contains the pending half messages.
"""

from bisect import bisect_right
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from attrs import define, field
from msgspec import Struct

from dledger_py.broker.errors import TooManyHalfMessages
from dledger_py.broker.produce.put_batch import BYTES_MAX, MESSAGES_MAX, Completed, Failed
from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state import transactions
from dledger_py.broker.state.commands.transaction_batches import encode_end_transactions
from dledger_py.broker.state.commands.transactions import Verdict
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.replies import Declined, Ended, MessageReply, Reply
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.transactions import Transactions
from dledger_py.broker.statistics.rates import Rates
from dledger_py.ledger.machine import Committed
from dledger_py.limits import ReachedLimits, Usage
from dledger_py.remoting.router import Refused

ENDED_MAX: Final = 10_000
"""The number of ended transactions to remember, so that a repeated verdict can succeed."""

Done = Callable[[Exception | None], None]
"""A callback that receives None once the transaction has ended, or the error for the client.
"""


RECENT_BYTES_MAX: Final = 2 * 1024 * 1024
"""The limit on the total size, which is enough for the entries of several replication rounds."""

RECENT_ENTRIES_MAX: Final = 256
"""The limit on the number of entries, which keeps the removal of the oldest one cheap."""


class _Ending(Struct):
    """A verdict that is batched or in flight. `HalfMessages.end` describes the fields."""

    position: int
    verdict: Verdict
    message: Message | None
    callbacks: list[Done]
    topic: str
    body_bytes: int


@define(eq=False)
class RecentEntries:
    """The payloads of the newest entries with half messages, in log order, on the leader.

    A verdict usually arrives within milliseconds of its half message. Reading the record from the
    log would then cost more than everything else that the leader does for the verdict.

    Invariants: Only applied entries are kept. Their bytes never change, so the copies stay valid
    when the leader changes.
    """

    _positions: list[int] = field(factory=list, init=False)
    _payloads: list[bytes] = field(factory=list, init=False)
    _bytes: int = field(default=0, init=False)

    def add(self, position: int, payload: bytes | memoryview) -> None:
        """Keep the payload at this log position, and drop the oldest ones that no longer fit."""
        if len(payload) > RECENT_BYTES_MAX:
            return
        self._positions.append(position)
        self._payloads.append(bytes(payload))
        self._bytes += len(payload)
        while self._bytes > RECENT_BYTES_MAX or len(self._positions) > RECENT_ENTRIES_MAX:
            del self._positions[0]
            self._bytes -= len(self._payloads.pop(0))

    def read(self, position: int, size: int) -> bytes | None:
        """Return these bytes of the log, or None if they are not within a kept payload."""
        index = bisect_right(self._positions, position) - 1
        if index < 0:
            return None
        offset = position - self._positions[index]
        data = self._payloads[index][offset : offset + size]
        return data if len(data) == size else None


@define(eq=False, kw_only=True)
class HalfMessages:
    """Tracks half messages that are being stored or ended. Each member has a single instance."""

    pending: Transactions
    proposer: Proposer
    rates: Rates
    now_ms: Callable[[], int]
    limits: ReachedLimits
    half_messages_max: int = field(factory=lambda: transactions.HALF_MESSAGES_MAX)
    recent_entries: RecentEntries = field(factory=RecentEntries, init=False)
    overdue: Usage[str] = field(factory=Usage, init=False)
    """The number of half messages that `check_back` has read, by topic."""
    waiting: int = field(default=0, init=False)
    """The number of verdicts that are waiting for the next round."""
    _in_reserve: Usage[str] = field(factory=Usage, init=False)
    _unstored_count: int = 0
    _batch: list[_Ending] = field(factory=list, init=False)
    _batch_bytes: int = field(default=0, init=False)
    _verdicts_in_flight: dict[int, _Ending] = field(factory=dict, init=False)
    """The verdicts that are batched or proposed, keyed by log position."""
    _final_verdicts: OrderedDict[int, Verdict] = field(factory=OrderedDict, init=False)
    """The verdicts of ended transactions, keyed by log position, oldest first."""

    # --- storing ---------------------------------------------------------------------------------

    def admit(self, state: Tables, topic: str) -> None:
        """Make room for another half message of this topic.

        **Raises** `TooManyHalfMessages` if the topic has used up its share.
        """
        total, in_reserve = len(self.pending) + self._unstored_count, self._in_reserve
        if total < self.half_messages_max:
            if in_reserve.total:
                self._in_reserve = Usage()
            return
        if not state.topic_has_room(self.half_messages_max, total, topic, in_reserve, self.overdue):
            self.limits.record("half_messages", f"topic {topic}")
            raise TooManyHalfMessages(topic, self.half_messages_max)
        in_reserve.add(topic)

    def count_unstored(self, change: int) -> None:
        """Adjust the number of half messages that are being stored by the fast path."""
        self._unstored_count += change

    def count_until_stored(self, completed: Completed, failed: Failed) -> tuple[Completed, Failed]:
        """Count a new half message towards the limit while it is being stored.

        Return wrappers for `completed` and `failed` that stop counting the message.
        """
        self._unstored_count += 1

        def count_and_complete(replies: Sequence[MessageReply]) -> None:
            self._unstored_count -= 1
            completed(replies)

        def count_and_fail(error: Exception) -> None:
            self._unstored_count -= 1
            failed(error)

        return count_and_complete, count_and_fail

    def put_applied(self, entry: Committed) -> None:
        """Keep an applied `PutMessages` in memory if it may contain this leader's half messages."""
        if self._unstored_count:
            self.recent_entries.add(entry.position, entry.payload)

    # --- ending ----------------------------------------------------------------------------------

    def verdict_in_flight(self, position: int) -> Verdict | None:
        """Return the verdict in flight for the half message at this log position, if any."""
        in_flight = self._verdicts_in_flight.get(position)
        return None if in_flight is None else in_flight.verdict

    def final_verdict(self, position: int) -> Verdict | None:
        """Return the verdict that ended the half message at this log position, if it is known."""
        return self._final_verdicts.get(position)

    def join(self, position: int, done: Done) -> None:
        """Register another callback for the verdict that is in flight."""
        self._verdicts_in_flight[position].callbacks.append(done)

    def end(
        self,
        position: int,
        verdict: Verdict,
        message: Message | None,
        done: Done,
        topic: str = "",
        body_bytes: int = 0,
    ) -> None:
        """End the pending half message at this log position, storing `message` in the same entry.

        `done` is called exactly once, after this method returns. The verdict is counted for
        `topic`, unless that is empty. `body_bytes` is the size of the message's body.
        """
        assert position not in self._verdicts_in_flight
        size = 0 if message is None else len(message.record)
        if self.waiting >= MESSAGES_MAX or self._batch_bytes + size > BYTES_MAX:
            self.propose()
        ending = _Ending(position, verdict, message, [done], topic, body_bytes)
        self._verdicts_in_flight[position] = ending
        self._batch.append(ending)
        self._batch_bytes += size
        self.waiting += 1

    def propose(self) -> None:
        """Propose the batched verdicts, if there are any."""
        batch, self._batch, self._batch_bytes, self.waiting = self._batch, [], 0, 0
        if not batch:
            return
        payload = encode_end_transactions(
            self.now_ms(),
            [ending.position for ending in batch],
            [ending.verdict for ending in batch],
            [ending.message for ending in batch if ending.message is not None],
        )
        self.proposer.submit(payload, partial(self._applied, batch), partial(self._complete, batch))

    def _applied(self, batch: list[_Ending], reply: Reply) -> None:
        declined: Mapping[int, Declined] = {}
        if isinstance(reply, Ended):
            declined = reply.declined
        elif isinstance(reply, Declined):
            declined = {0: reply}
        ended = batch
        if declined:
            ended = [ending for number, ending in enumerate(batch) if number not in declined]
        self._count(ended)
        self._remember(ended)
        self._complete(ended, None)
        for number, rejection in declined.items():
            self._complete([batch[number]], Refused(rejection.detail))

    def _complete(self, batch: list[_Ending], error: Exception | None) -> None:
        for ending in batch:
            del self._verdicts_in_flight[ending.position]
            for callback in ending.callbacks:
                callback(error)

    def _remember(self, ended: list[_Ending]) -> None:
        final_verdicts = self._final_verdicts
        for ending in ended:
            final_verdicts[ending.position] = ending.verdict
        for _ in range(len(final_verdicts) - ENDED_MAX):
            final_verdicts.popitem(last=False)

    def _count(self, ended: list[_Ending]) -> None:
        rates = self.rates
        kinds = [
            (
                ending.verdict,
                ending.topic,
                ending.message and ending.message.topic,
                ending.body_bytes,
            )
            for ending in ended
        ]
        for (verdict, topic, stored_topic, body_bytes), count in Counter(kinds).items():
            if verdict is Verdict.COMMITTED:
                meter, tally = rates.transactions_committed, rates.committed_by_topic
            elif verdict is Verdict.ROLLED_BACK:
                meter, tally = rates.transactions_rolled_back, rates.rolled_back_by_topic
            else:
                meter, tally = rates.transactions_expired, None
            meter.total += count
            if self._in_reserve.total:
                self._in_reserve.add(topic, -min(count, self._in_reserve.of(topic)))
            if topic and tally is not None:
                tally.of(topic).total += count
            if stored_topic:
                rates.stored(stored_topic, count, count * body_bytes)
