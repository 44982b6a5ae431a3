"""Returns a task that this worker does not know, so that a newer worker can receive it.

The module is not part of the public API. See docs/decisions/worker-consumers.md.
"""

from dledger_py.client import sync
from dledger_py.client.messages import Received
from dledger_py.client.pop.consumer import PopConsumer
from dledger_py.client.pop.postponements import postpone_popped


def postpone(message: Received, reason: str) -> bool:
    """Release a popped *message* with a delay, or return False if it has waited long enough."""
    consumer = message._checked_source()
    if isinstance(consumer, sync._ThreadedSource):
        return bool(consumer.thread.call(postpone, consumer.message, reason))
    assert isinstance(consumer, PopConsumer)
    popped = consumer._in_progress.get(id(message))
    return popped is None or postpone_popped(consumer, popped, reason)
