"""Decides whether a member can answer a pull at or past the end of its copy of a queue.

A follower's copy may lag. Without a stable address, clients return to the leader by themselves.
With one, they may stay on a follower for good, so the follower leaves these pulls to the leader:

- A pull that reaches the end and does not wait. It would miss the messages that have just been
  acknowledged.
- A pull past the end. Its consumer would wait, and skip every message below its offset.

A follower whose disk is full also forwards the pulls from the archive, because it may lack chunks.
"""

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.store.message_reader import MESSAGES_MAX
from dledger_py.remoting.commands.pull import MAY_SUSPEND, PullMessage
from dledger_py.remoting.router import RequestContext


def needs_leader(broker: BrokerContext, request: PullMessage, context: RequestContext) -> bool:
    """Check whether a follower must forward a pull."""
    queues, offset = broker.state.queues, request.queue_offset
    if broker.disk.low_on_space and offset < queues.min_offset(request.topic, request.queue_id):
        return FORWARDED_BY not in context.frame.fields and broker.view().leader is not None
    if not stands_in_for_leader(broker, context):
        return False
    end = queues.next_offset(request.topic, request.queue_id)
    if request.sys_flag & MAY_SUSPEND and request.suspend_timeout_millis > 0:
        return offset > end and not waits_for_gap(broker.state, offset)
    count = queues.gaps(request.topic, request.queue_id).count(offset, end)
    return count <= min(request.max_msg_nums, MESSAGES_MAX)


def stands_in_for_leader(broker: BrokerContext, context: RequestContext) -> bool:
    """Check whether a client may take this follower for the leader, and a leader is known."""
    if not broker.config.stable_address or FORWARDED_BY in context.frame.fields:
        return False
    return broker.view().leader not in (None, broker.config.node)


def waits_for_gap(state: Tables, offset: int) -> bool:
    """Check whether an offset past the end of a queue will be in a gap that follows a loss."""
    return state.log_losses.is_gap_due or offset <= state.queues.lowest_new_offset
