"""Ends a consumer group's pops from a queue when its offset is reset or purged.

Invariant: From feature level 8, an ordered message that a consumer is handling keeps its lease, so
no other message with its key can start meanwhile.
"""

from dledger_py.broker.state.feature_level import KEPT_LEASES
from dledger_py.broker.state.pops import GroupQueue, PopQueue
from dledger_py.broker.state.tables import Tables


def reset_pops(
    tables: Tables,
    group_queue: GroupQueue,
    offset: int,
    stamped_ms: int,
    *,
    keeps_later: bool = False,
) -> None:
    """Drop the messages in flight, except for ordered leases. The next pop starts at `offset`.

    With `keeps_later`, the messages from `offset` on stay in flight instead of being repeated.
    """
    pops = tables.pops
    queue = pops.get(group_queue)
    pops.drop(group_queue)
    if queue is None or not queue.order.held or not tables.feature_level.has(KEPT_LEASES):
        return
    held = queue.order.held
    end = max(offset, next(reversed(held)) + 1)
    kept = PopQueue(offset, order=queue.order, in_flight=len(held), purged_end=end)
    if keeps_later and offset >= queue.purged_end:
        kept.next_offset, kept.purged_end = end, offset
    kept.order.forget_attempts_and_deferrals()
    pops.restore(group_queue, kept)
    pops.drop_purged(group_queue[0], kept, stamped_ms)
    if next(reversed(held), -1) < offset:  # No running message will be repeated.
        kept.purged_end = offset
    pops.complete(group_queue)
