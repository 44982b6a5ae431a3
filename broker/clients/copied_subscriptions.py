"""Records the subscriptions that another broker group has for one of this group's topics.

A consumer group may be offline when this broker group gets its topic. The copy holds the topic's
messages for it.

Invariants: The history of a copy ends at the time of the original subscription. A subscription is
not copied if an operator has since ended it here, or has deleted its consumer group.
"""

from collections.abc import Mapping
from contextlib import suppress
from itertools import batched

import trio

from dledger_py.broker.clients.group_creation import commands_for_missing_groups, ensure_groups
from dledger_py.broker.clients.new_subscriptions import ROWS_PER_ENTRY_MAX
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.change_times import GROUP, SUBSCRIPTION, subscription_name
from dledger_py.broker.state.commands.offsets import Subscribe
from dledger_py.broker.state.positions import history_end_for_new_group, needs_subscription
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.store.consume_queues import Boundary
from dledger_py.remoting.definition_tables import SIMULTANEOUS_MS
from dledger_py.remoting.router import Refused


async def restore_groups(
    broker: BrokerContext, changed_ms: Mapping[str, int], clock_offset_ms: int
) -> None:
    """Re-create the deleted consumer groups that the other broker group has changed since.

    A recent deletion is not undone, because the report may have been sent just before the other
    group received the same deletion.

    A subscription's time cannot show that a name is in use again. It may be unknown, or the
    subscription may have outlived the deletion. **Raises** LedgerError like `copy_subscriptions`.
    """
    returned = [
        group
        for group, remote_ms in changed_ms.items()
        if (deleted_ms := _deleted_ms(broker.state, group)) is not None
        and remote_ms + clock_offset_ms > deleted_ms
        and broker.now_ms() > deleted_ms + SIMULTANEOUS_MS
    ]
    for command in commands_for_missing_groups(broker, returned):
        await broker.proposer.commit(command)


async def copy_subscriptions(
    broker: BrokerContext, topic: str, subscribed_ms: Mapping[str, int], clock_offset_ms: int
) -> None:
    """Record the missing subscriptions, and create their groups if the settings allow it.

    `subscribed_ms` is on the other group's clock, which is `clock_offset_ms` behind this group's. A
    time of 0 is unknown. **Raises** LedgerError if this member cannot commit them.
    """
    rows = []
    for group, remote_ms in subscribed_ms.items():
        since_ms = remote_ms and max(0, remote_ms + clock_offset_ms)
        if is_missing(broker.state, group, topic, since_ms):
            history_ends = await history_ends_at(broker, topic, since_ms)
            rows.append(SubscriberRow(group, topic, since_ms, history_ends))
    for batch in batched(rows, ROWS_PER_ENTRY_MAX):
        missing = tuple(row for row in batch if is_missing(broker.state, *row[:3]))
        ensure_groups(broker, (row.group for row in missing))
        await broker.proposer.commit(Subscribe(stamped_ms=broker.now_ms(), rows=missing))


def is_missing(state: Tables, group: str, topic: str, since_ms: int) -> bool:
    """Check whether a subscription from this time is unrecorded, and no operator has ended it."""
    ended_ms = state.change_times.get(SUBSCRIPTION, subscription_name(group, topic))
    deleted_ms = _deleted_ms(state, group)
    has_ended = any(time is not None and time >= since_ms for time in (ended_ms, deleted_ms))
    return not has_ended and needs_subscription(state, group, topic)


def _deleted_ms(state: Tables, group: str) -> int | None:
    return None if group in state.groups else state.change_times.get(GROUP, group)


async def history_ends_at(
    broker: BrokerContext, topic: str, since_ms: int
) -> tuple[tuple[int, int], ...]:
    """Find where the queues ended at a time. A queue that cannot be read has no history."""
    ends = []
    for queue_id in broker.state.queues.queue_ids(topic) if since_ms else ():
        if history_end_for_new_group(broker.state, topic, queue_id) is not None:
            with suppress(Refused):
                end = await broker.stored_times.search(topic, queue_id, since_ms, Boundary.LOWER)
                ends.append((queue_id, end))
            await trio.lowlevel.checkpoint()
    return tuple(ends)
