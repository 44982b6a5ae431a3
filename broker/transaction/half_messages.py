"""Limits the number of pending half messages on the leader, and proposes their verdicts.

Invariants:

- A verdict is proposed only for a pending half message, and each half message has at most one
  verdict in flight. An identical verdict that arrives in the meantime receives the same response. A
  conflicting verdict is rejected.
- At most `HALF_MESSAGES_MAX` half messages are pending or about to be stored.

This state is not needed after a leader change, because a new leader has applied all earlier
entries.

See also: `state.transactions` contains the pending half messages.
"""

from collections.abc import Callable, Sequence
from typing import Final

from attrs import define, field

from dledger_py.broker.errors import TooManyHalfMessages
from dledger_py.broker.produce.put_batch import Completed, Failed
from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.transactions import EndTransaction, Verdict
from dledger_py.broker.state.put_messages import Message, encode_put_messages
from dledger_py.broker.state.replies import Declined, MessageReply
from dledger_py.broker.state.transactions import HALF_MESSAGES_MAX, Transactions
from dledger_py.broker.statistics.rates import Rates
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.message import decode_record

ENDED_MAX: Final = 10_000
"""The number of ended transactions to remember, so that a repeated verdict can succeed."""

Done = Callable[[Exception | None], None]
"""A callback that receives None once the transaction has ended, or the error for the client.
"""


@define(eq=False, kw_only=True)
class HalfMessages:
    """Tracks half messages that are being stored or ended. Each member has a single instance."""

    pending: Transactions
    proposer: Proposer
    rates: Rates
    now_ms: Callable[[], int]
    half_messages_max: int = HALF_MESSAGES_MAX
    _unstored_count: int = 0
    _verdicts_in_flight: dict[int, tuple[Verdict, list[Done]]] = field(factory=dict, init=False)
    _final_verdicts: dict[int, Verdict] = field(factory=dict, init=False)
    """The verdicts of ended transactions, keyed by log position, oldest first."""

    # --- storing ---------------------------------------------------------------------------------

    def admit(self) -> None:
        """Check that there is room for another half message.

        **Raises** `TooManyHalfMessages` if the limit has been reached.
        """
        if len(self.pending) + self._unstored_count >= self.half_messages_max:
            raise TooManyHalfMessages(self.half_messages_max)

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

    # --- ending ----------------------------------------------------------------------------------

    def verdict_in_flight(self, position: int) -> Verdict | None:
        """Return the verdict in flight for the half message at this log position, if any."""
        in_flight = self._verdicts_in_flight.get(position)
        return None if in_flight is None else in_flight[0]

    def final_verdict(self, position: int) -> Verdict | None:
        """Return the verdict that ended the half message at this log position, if it is known."""
        return self._final_verdicts.get(position)

    def join(self, position: int, done: Done) -> None:
        """Register another callback for the verdict that is in flight."""
        self._verdicts_in_flight[position][1].append(done)

    def end(
        self, position: int, verdict: Verdict, message: Message | None, done: Done, topic: str = ""
    ) -> None:
        """End the pending half message at this log position, storing `message` in the same entry.

        `done` is called exactly once, after this method returns. If the verdict came from a
        producer, it is counted in the statistics for `topic`.
        """
        assert self.pending.get(position) is not None
        assert position not in self._verdicts_in_flight
        self._verdicts_in_flight[position] = verdict, [done]
        now_ms = self.now_ms()
        command = EndTransaction(
            stamped_ms=now_ms,
            half_position=position,
            verdict=verdict,
            put=b"" if message is None else encode_put_messages(now_ms, (message,)),
        )

        def complete(error: Exception | None) -> None:
            _verdict, callbacks = self._verdicts_in_flight.pop(position)
            if error is None:
                self._count(verdict, message, topic)
                self._remember(position, verdict)
            for callback in callbacks:
                callback(error)

        def applied(reply: object) -> None:
            complete(Refused(reply.detail) if isinstance(reply, Declined) else None)

        self.proposer.submit(encode_command(command), applied, complete)

    def _remember(self, position: int, verdict: Verdict) -> None:
        self._final_verdicts[position] = verdict
        if len(self._final_verdicts) > ENDED_MAX:
            del self._final_verdicts[next(iter(self._final_verdicts))]

    def _count(self, verdict: Verdict, message: Message | None, topic: str) -> None:
        rates = self.rates
        meter = {
            Verdict.COMMITTED: rates.transactions_committed,
            Verdict.ROLLED_BACK: rates.transactions_rolled_back,
            Verdict.EXPIRED: rates.transactions_expired,
        }[verdict]
        meter.total += 1
        if topic:
            is_commit = verdict is Verdict.COMMITTED
            tally = rates.committed_by_topic if is_commit else rates.rolled_back_by_topic
            tally.of(topic).total += 1
        if message is not None:
            rates.stored(message[0], 1, len(decode_record(message[3]).body))
