"""Applies the ledger's report that acknowledged entries may have been lost.

The report has no timestamp, because each member of a restored group writes it by itself. The gaps
are therefore left by the command that follows it.

See also: `state.log_losses` describes the gaps.
"""

from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.effects import Effect, LossCovered
from dledger_py.broker.state.feature_level import GAPS
from dledger_py.broker.state.log_losses import first_offset_after_loss
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


def note_loss(tables: Tables) -> Applied:
    """Apply `LOSS_COMMAND`.

    An older backup is raised to the level of gaps. That is safe, because all members of the new
    group have the command in their logs, and an earlier release stops there.
    """
    tables.log_losses.is_gap_due = True
    tables.idle_groups.since_ms.clear()  # The lost entries may have shown that a group is in use.
    stamped_ms = tables.topics.data_version.timestamp_ms
    return RaiseFeatureLevel(stamped_ms=stamped_ms, level=GAPS).apply(tables, 0)


def leave_gaps(tables: Tables, log_position: int, now_ms: int) -> list[Effect]:
    """Leave the gaps that are due, before the command at this byte of the log."""
    queues = tables.queues
    highest_offset, newest_ms = queues.lowest_new_offset, tables.topics.data_version.timestamp_ms
    for topic, of_topic in queues.by_topic.items():
        for queue_id, queue in of_topic.items():
            highest_offset = max(highest_offset, queue.next_offset)
            newest_ms = max(newest_ms, queue.last_stored_ms)
            if len(queue.gaps.ranges) > 1:  # Folding bounds the number of gaps.
                queue.gaps = queue.gaps.folded(tables.first_readable_offset(topic, queue_id))
    tables.log_losses.leave_gap(log_position, now_ms - newest_ms)
    queues.lowest_new_offset = first_offset_after_loss(now_ms, highest_offset)
    return [LossCovered(queues.lowest_new_offset), *queues.leave_gaps(queues.by_topic)]
