"""The commands of the replicated log: what each says, and what applying it changes.

    topics_and_groups   create, change and delete topics and consumer groups
    offsets             commit and reset how far a group has consumed
    locks               own queues, for groups that consume in order
    delays              move delayed messages when their time has come; recall them
    transactions        end half messages; count checks of their producers
    pops                pop messages, acknowledge them, redeliver them
    users               create, change and delete users and their policies
    log                 trim the log; raise the feature level

Invariants: the proposer stamps the time, so applying needs no clock. A command says what is wanted,
not what the proposer saw: applying decides against the state at the entry's place in the log.

See also: tags and bytes (`state.codec`); `PutMessages`, which carries every message that a producer
sends (`state.put_messages`).
"""

from typing import Protocol

from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


class Command(Protocol):
    """A command; a frozen record."""

    @property
    def stamped_ms(self) -> int:
        """When it was proposed."""

    def apply(self, tables: Tables, position: int) -> Applied:
        """Carry it out. `position` is the log's, of the command's payload.

        **Raises** `Unappliable`, before anything changed.
        """
