"""Records in the log how consumer groups and topics are used. The leader does this.

Pops and offset commits end a group's idleness when they are applied. This module adds what only the
client table knows, so that a consumer also counts if it has nothing to consume. A group causes no
writes while its consumers stay connected, or stay away.

Broadcasting consumers have no subscription in the log, so the topics that they read are recorded.
"""

from collections.abc import Iterable
from itertools import batched
from typing import Final

from dledger_py.broker.clients.client_table import ConsumerGroup
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.idle_groups import RecordGroupUse
from dledger_py.broker.state.commands.unread_topics import RecordBroadcasts
from dledger_py.broker.state.feature_level import UNREAD_TOPICS
from dledger_py.remoting.commands.heartbeats import MessageModel

NAMES_PER_ENTRY_MAX: Final = 1000  # With maximum-length names, a full entry is below 1 MB.


def record_use(broker: BrokerContext, group: ConsumerGroup) -> None:
    """Record a group's use immediately, because its consumer may leave before the next check."""
    if group.name in broker.state.idle_groups.since_ms and broker.leadership.leads:
        broker.proposer.propose(RecordGroupUse(stamped_ms=broker.now_ms(), used=(group.name,)))
    record_broadcasts(broker, _broadcast_topics(group))


def record_broadcasts(broker: BrokerContext, topics: Iterable[str]) -> None:
    """Record that these topics do not wait for a first reader, unless the log already says so."""
    state = broker.state
    if not (broker.leadership.leads and state.feature_level.has(UNREAD_TOPICS)):
        return
    new_topics = filter(state.topics.__contains__, {*topics} - state.unread_topics.broadcast)
    for batch in batched(sorted(new_topics), NAMES_PER_ENTRY_MAX):
        broker.proposer.propose(RecordBroadcasts(stamped_ms=broker.now_ms(), topics=batch))


async def record_all_use(broker: BrokerContext) -> None:
    """Compare the log with the client table, and record the changes. **Raises** `LedgerError`."""
    state = broker.state
    recorded = state.idle_groups.since_ms.keys()
    groups = list(broker.client_table.consumer_groups())
    record_broadcasts(broker, (topic for group in groups for topic in _broadcast_topics(group)))
    connected = {group.name for group in groups}
    used = sorted(connected & recorded)
    idle = sorted(filter(state.subscribed_topics, {*state.groups.names()} - connected - recorded))
    if used or idle:
        command = RecordGroupUse(
            stamped_ms=broker.now_ms(),
            idle=tuple(idle[:NAMES_PER_ENTRY_MAX]),  # The next call records the rest.
            used=tuple(used[:NAMES_PER_ENTRY_MAX]),
        )
        await broker.proposer.commit(command)


def _broadcast_topics(group: ConsumerGroup) -> Iterable[str]:
    """Return the topics that a group reads by broadcasting. A tool that looks at one does not."""
    is_broadcasting = group.message_model is MessageModel.BROADCASTING
    return group.subscriptions if is_broadcasting and not names.is_system_group(group.name) else ()
