"""Returns a task that this worker does not know, so that a newer worker can receive it.

The module is not part of the public API. See docs/decisions/unknown-tasks.md.
"""

import random
from typing import Final

from dledger_py.client import sync
from dledger_py.client.messages import Received, as_datetime
from dledger_py.client.pop_consumer import RELEASE_DELAY_S, PopConsumer
from dledger_py.remoting.wire.properties import FIRST_POP_TIME

WAIT_S_MAX: Final = 3600.0
"""How long a task may wait for a worker that knows it. This is longer than a deployment."""

DELAY_FRACTION: Final = 0.1
DELAY_S_MAX: Final = 60.0
"""The delay is a fraction of the time waited, up to this limit: about 100 deliveries in all."""


def postpone(message: Received, reason: str | None = None) -> bool:
    """Release a popped *message* with a delay, or return False if it has waited long enough."""
    consumer = message._checked_source()
    if isinstance(consumer, sync._ThreadedSource):
        return bool(consumer.thread.call(postpone, consumer.message, reason))
    assert isinstance(consumer, PopConsumer)
    if (waited_s := _waited_s(message)) >= WAIT_S_MAX:
        return False
    delay_s = min(max(RELEASE_DELAY_S, waited_s * DELAY_FRACTION), DELAY_S_MAX)
    # If all tasks returned together, an idle old worker would receive most of them again.
    consumer.release(message, delay_s * random.uniform(0.5, 1.5), reason)
    return True


def _waited_s(message: Received) -> float:
    """Return the time from the first delivery until the broker stored this copy of *message*."""
    text = message.properties.get(FIRST_POP_TIME, "")
    if not (text.isascii() and text.isdecimal() and len(text) < 20):
        return 0.0
    # A resent dead letter is a new message, but it keeps the property.
    return (message.stored_at - max(as_datetime(int(text)), message.born_at)).total_seconds()
