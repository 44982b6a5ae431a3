"""The commands of the replicated log, and the code that applies them.

    topics_and_groups   create, update and delete topics and consumer groups
    offsets             record subscriptions, and commit and reset consumer offsets
    idle_groups         record which consumer groups have no consumers
    unread_topics       record which topics do not wait for a first reader
    locks               lock and unlock queues for ordered consumption
    delays              move delayed messages when they are due, or recall them
    transactions        resolve half messages, and count transaction checks
    transaction_batches resolve many half messages in one entry
    pops                pop, acknowledge and redeliver messages
    tags                record a group's tags, and set aside the messages of other consumers
    lite                subscribe to lite topics, and delete expired ones
    users               create, update and delete users, their policies and their quotas
    peers               record the other broker groups, place topics, and close this group
    settings            change the broker group's settings, and record those of its members
    copies              store users and consumer groups from another broker group
    versions            decline a command whose subject has changed since it was requested
    archive             record and drop chunks, and expire messages
    writers             record the numbers that name the group's objects in the bucket
    trims               archive and delete messages, after checking what is still needed
    lost_chunks         give up a chunk that cannot be read
    losses              leave gaps in the offsets and positions after the log has lost entries
    log                 trim the log, and raise the feature level

Invariants: The proposer timestamps each command, so members can apply it without reading a clock. A
command describes the desired change rather than the state that the proposer observed. Its outcome
depends on the state at the entry's position in the log.

See also: `state.codec` defines the tags and the encoding. `state.put_messages` defines
`PutMessages`, which carries every message that a producer sends.
"""

from typing import Protocol

from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


class Command(Protocol):
    """The interface of a command. Every command is a frozen record."""

    @property
    def stamped_ms(self) -> int:
        """The time at which the command was proposed."""

    def apply(self, tables: Tables, position: int) -> Applied:
        """Apply the command. `position` is the log position of its payload.

        **Raises** `CannotApply`, before changing any state, if this build cannot apply the command.
        """
