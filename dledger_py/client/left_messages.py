"""Lets a delivery outlast the process of its consumer, so that another process can end it.

Only `dledger_py.worker` uses this module. It is not part of the public API.

See also: docs/decisions/time-limits.md.
"""

import math

from attrs import evolve

from dledger_py.client.errors import ClientError
from dledger_py.client.failures import FailureReport
from dledger_py.client.logs import escaping_logger
from dledger_py.client.messages import Message
from dledger_py.client.pop.consumer import PopConsumer
from dledger_py.client.pop.handles import PoppedMessage

logger = escaping_logger(__name__)

__all__ = ["PoppedMessage", "fail_left_message", "leave_message"]


async def leave_message(message: Message, invisible_s: float) -> PoppedMessage | None:
    """Give up *message* without an outcome, and keep it invisible for *invisible_s* seconds.

    Return a picklable copy of the delivery, or None if the message already has an outcome.
    """
    consumer = message._source
    assert isinstance(consumer, PopConsumer)
    if (popped := consumer._in_progress.pop(id(message), None)) is None:
        return None
    consumer._has_left_messages = True
    consumer._release_successors(popped)
    while popped.is_renewing:
        await consumer._wait()
    try:
        await consumer._extender.extend(popped, invisible_s)
    except ClientError as error:
        logger.warning(
            "message %s may be redelivered before its handler has ended: %s",
            message.message_id,
            error,
        )
    # The times of this event loop mean nothing in another one.
    return evolve(popped, message=evolve(message, source=None, stored_body=b""), until=math.inf)


def fail_left_message(consumer: PopConsumer, popped: PoppedMessage, report: FailureReport) -> None:
    """Report the failure of a delivery that another consumer of the same group has left."""
    if not consumer._ended:  # Otherwise, the message is redelivered when its lease expires.
        consumer._outcomes.fail(popped, report)
