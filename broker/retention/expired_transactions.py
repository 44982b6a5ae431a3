"""Counts the expired transactions that wait for an operator.

An expired transaction is kept like a dead letter, and `state.dead_letter_marks` records that it has
been resumed or discarded.
"""

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.retention.sizes import stored_messages
from dledger_py.broker.state.names import CHECKS_EXHAUSTED_TOPIC
from dledger_py.remoting.commands.offset_ranges import outside


def count_expired(broker: BrokerContext) -> int:
    """Return the number of expired transactions that were neither resumed nor discarded."""
    queue = CHECKS_EXHAUSTED_TOPIC, 0
    handled = broker.state.dead_letter_marks.get(*queue).handled
    unmarked = outside(handled, broker.queues.bounds(*queue))
    return sum(stored_messages(broker, *queue, offsets) for offsets in unmarked)
