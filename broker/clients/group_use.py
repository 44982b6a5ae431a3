"""Records in the log which consumer groups have no consumers. The leader does this.

Pops and offset commits end a group's idleness when they are applied. This module adds what only the
client table knows, so that a consumer also counts if it has nothing to consume. A group causes no
writes while its consumers stay connected, or stay away.
"""

from typing import Final

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.commands.idle_groups import RecordGroupUse
from dledger_py.broker.state.feature_level import IDLE_GROUPS

GROUPS_PER_ENTRY_MAX: Final = 1000  # With maximum-length names, a full entry is below 1 MB.


def record_use(broker: BrokerContext, group: str) -> None:
    """End a group's idleness immediately, because its consumer may leave before the next check."""
    if group in broker.state.idle_groups.since_ms and broker.leadership.leads:
        broker.proposer.propose(RecordGroupUse(stamped_ms=broker.now_ms(), used=(group,)))


async def record_idle_groups(broker: BrokerContext) -> None:
    """Compare the log with the client table, and record the changes. **Raises** `LedgerError`."""
    state = broker.state
    if not state.feature_level.has(IDLE_GROUPS):
        return
    recorded = state.idle_groups.since_ms.keys()
    connected = {group.name for group in broker.client_table.consumer_groups()}
    used = sorted(connected & recorded)
    idle = sorted(filter(state.subscribed_topics, {*state.groups.names()} - connected - recorded))
    if used or idle:
        command = RecordGroupUse(
            stamped_ms=broker.now_ms(),
            idle=tuple(idle[:GROUPS_PER_ENTRY_MAX]),  # The next call records the rest.
            used=tuple(used[:GROUPS_PER_ENTRY_MAX]),
        )
        await broker.proposer.commit(command)
