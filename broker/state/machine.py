"""The replicated state machine of one broker group.

Invariants: members that apply the same log have the same state, also after a restart. A command is
validated first and then carried out whole. A refusal that every member reaches alike is a reply; an
entry that this member cannot understand raises `errors.Unappliable` before anything changed, and
the member stops.

See also: what each command does (`commands`), how it lies in the log (`codec`), the state it
changes (`tables`).
"""

from typing import Protocol

from attrs import define

from dledger_py import native
from dledger_py.broker.state.codec import decode_command
from dledger_py.broker.state.effects import IndexMessages
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.put_messages import PutMessages
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


class CommittedEntry(Protocol):
    """A committed entry of the log."""

    @property
    def position(self) -> int:
        """Log position of the payload's byte 0."""

    @property
    def payload(self) -> bytes | memoryview:
        """The command."""


@define(eq=False)
class ReplicatedState(Tables):
    """The tables, and the only way to change them."""

    def apply(self, committed: CommittedEntry) -> Applied:
        """Carry out one committed entry.

        **Raises** `Unappliable`: the member must stop; nothing changed.
        """
        payload, position, queues = committed.payload, committed.position, self.queues
        if native.compiled and (
            stored := native.compiled.apply_put_messages(
                payload, position, self.topics.by_name, queues.by_topic, HALF_TOPIC, IndexMessages
            )
        ):
            replies, effects, stored_bytes = stored
            queues.messages_total += len(replies)
            queues.bytes_total += stored_bytes
            return Applied(replies, effects)
        command = decode_command(payload)
        if isinstance(command, PutMessages):
            return self.put_messages(command, position)
        return command.apply(self, position)
