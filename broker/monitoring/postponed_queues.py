"""Recognises a queue that makes no progress only because a handler has postponed a message."""

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.pop.redelivery import read_error
from dledger_py.broker.state.pops import PopQueue
from dledger_py.remoting.commands.pop import is_postponement


def is_postponed(broker: BrokerContext, queue: PopQueue | None) -> bool:
    """Check whether the oldest ordered message is postponed, and no other one awaits a retry.

    An unordered message needs no such check, because it waits in the retry topic.
    """
    if queue is None or (oldest := next(iter(queue.order.held.values()), None)) is None:
        return False
    if not oldest.released or oldest.until_ms <= broker.now_ms():
        return False
    try:
        reason = read_error(broker.log_reader, oldest.error, nowait=True)
    except OSError:  # A survey does not wait for the disk.
        return False
    return is_postponement(reason) and not any(held.failed for held in queue.order.held.values())
