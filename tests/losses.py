"""Leaves the gap that follows a loss in the offsets of a running broker, and allows for one."""

from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.feature_level import GAPS
from dledger_py.ledger.machine import LOSS_COMMAND


async def leave_gap(group):
    """Report a loss to a broker group, and return the offset at which queues continue."""
    broker = (await group.wait_leader()).broker.context
    await broker.ledger.commit(LOSS_COMMAND)
    await broker.proposer.commit(RaiseFeatureLevel(stamped_ms=broker.now_ms(), level=GAPS))
    return broker.state.queues.lowest_new_offset


async def first_offset(admin, topic="Orders"):
    """Return the offset of the oldest message in a topic's first queue, which a gap raises."""
    return (await admin.topic_status(topic))[0].min_offset
