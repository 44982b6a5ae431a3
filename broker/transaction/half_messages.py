"""Half messages on the leader: limits how many are pending, and proposes their ends.

Invariants:
- One proposal at a time ends a half message, and only a pending one. A verdict that comes meanwhile
  gets the same answer, or a refusal.
- At most `HALVES_MAX` half messages are pending or about to be stored.

What is remembered here is not needed after a change of leader: a new leader has applied whatever
came before.

See also: the pending half messages (`state.transactions`).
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
from dledger_py.broker.state.transactions import HALVES_MAX, Transactions
from dledger_py.broker.statistics.rates import Rates
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.message import decode_record

ENDED_MAX: Final = 10_000
"""How many ends are remembered, to answer a repeated verdict."""

Done = Callable[[Exception | None], None]
"""Called with None once a half message has ended, or with what to tell the client instead."""


@define(eq=False, kw_only=True)
class HalfMessages:
    """One instance serves the whole member."""

    pending: Transactions
    proposer: Proposer
    rates: Rates
    now_ms: Callable[[], int]
    halves_max: int = HALVES_MAX
    _beginning: int = 0
    _ending: dict[int, tuple[Verdict, list[Done]]] = field(factory=dict, init=False)
    _ended: dict[int, Verdict] = field(factory=dict, init=False)
    """By log position, the oldest first."""

    # --- beginning -------------------------------------------------------------------------------

    def admit(self) -> None:
        """**Raises** TooManyHalves if there is no room for another."""
        if len(self.pending) + self._beginning >= self.halves_max:
            raise TooManyHalfMessages(self.halves_max)

    def counted(self, completed: Completed, failed: Failed) -> tuple[Completed, Failed]:
        """The same two callbacks, counting the half message until one of them is called."""
        self._beginning += 1

        def count_and_complete(replies: Sequence[MessageReply]) -> None:
            self._beginning -= 1
            completed(replies)

        def count_and_fail(error: Exception) -> None:
            self._beginning -= 1
            failed(error)

        return count_and_complete, count_and_fail

    # --- ending ----------------------------------------------------------------------------------

    def ending(self, position: int) -> Verdict | None:
        """The verdict that is in flight for the half message at this position, if there is one."""
        found = self._ending.get(position)
        return None if found is None else found[0]

    def ended(self, position: int) -> Verdict | None:
        """How the half message at this position has ended, if that is remembered."""
        return self._ended.get(position)

    def join(self, position: int, done: Done) -> None:
        """Be called, too, when the verdict in flight is applied."""
        self._ending[position][1].append(done)

    def end(
        self, position: int, verdict: Verdict, message: Message | None, done: Done, topic: str = ""
    ) -> None:
        """End the pending half message at this position, and store the message by the same entry.

        `done` is called once, later. A producer's verdict is counted for `topic`.
        """
        assert self.pending.get(position) is not None
        assert position not in self._ending
        self._ending[position] = verdict, [done]
        now_ms = self.now_ms()
        command = EndTransaction(
            stamped_ms=now_ms,
            half_position=position,
            verdict=verdict,
            put=b"" if message is None else encode_put_messages(now_ms, (message,)),
        )

        def complete(error: Exception | None) -> None:
            _verdict, waiting = self._ending.pop(position)
            if error is None:
                self._count(verdict, message, topic)
                self._remember(position, verdict)
            for each in waiting:
                each(error)

        def applied(reply: object) -> None:
            complete(Refused(reply.detail) if isinstance(reply, Declined) else None)

        self.proposer.submit(encode_command(command), applied, complete)

    def _remember(self, position: int, verdict: Verdict) -> None:
        self._ended[position] = verdict
        if len(self._ended) > ENDED_MAX:
            del self._ended[next(iter(self._ended))]

    def _count(self, verdict: Verdict, message: Message | None, topic: str) -> None:
        rates = self.rates
        meter = {
            Verdict.COMMITTED: rates.transactions_committed,
            Verdict.ROLLED_BACK: rates.transactions_rolled_back,
            Verdict.EXPIRED: rates.transactions_expired,
        }[verdict]
        meter.total += 1
        if topic:
            committed = verdict is Verdict.COMMITTED
            tally = rates.committed_by_topic if committed else rates.rolled_back_by_topic
            tally.of(topic).total += 1
        if message is not None:
            rates.stored(message[0], 1, len(decode_record(message[3]).body))
