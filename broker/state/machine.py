"""The replicated state machine of one broker group.

Invariants: Members that apply the same log have the same state, even after a restart. A command is
validated first and then applied atomically. Rejections that depend only on the replicated state are
deterministic, so they are returned as replies. If this member cannot interpret an entry, it raises
`errors.CannotApply` before changing any state, and stops.

See also: `commands` defines the commands, `codec` encodes them, and `tables` holds the state.
"""

from attrs import define

from dledger_py.broker.state.codec import decode_command
from dledger_py.broker.state.commands.losses import leave_gaps, note_loss
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.put_messages import HEAD, PutMessages
from dledger_py.broker.state.replies import Declined
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied, Committed, is_loss_command


@define(eq=False)
class ReplicatedState(Tables):
    """The replicated tables, together with the only method that may change them."""

    def apply(self, committed: Committed) -> Applied:
        """Apply one committed entry.

        **Raises** `CannotApply` if this build cannot apply the entry. The state is then unchanged,
        and the member must stop.
        """
        payload, losses = committed.payload, self.log_losses
        if losses.is_gap_due and not is_loss_command(payload):
            gaps = leave_gaps(self, committed.position, decode_command(payload).stamped_ms)
            outcome = self.apply(committed)
            return Applied(outcome.reply, [*gaps, *outcome.effects])
        position = committed.position + losses.shift
        if applied := self.queues.try_put_compiled(payload, self.topics, position):
            if HALF_TOPIC in self.queues.by_topic:
                self._begin_transactions(applied, HEAD.unpack_from(payload)[2])
            return applied
        if is_loss_command(payload):
            return note_loss(self)
        command = decode_command(payload)
        if isinstance(command, PutMessages):
            return self.put_messages(command, position)
        applied = command.apply(self, position)
        if not isinstance(applied.reply, Declined):
            self.idempotency_keys.forget(command.stamped_ms)
        return applied
