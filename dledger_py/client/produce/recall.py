"""Cancels delayed messages."""

from typing import Final

from dledger_py.client.consume.assignment import Services
from dledger_py.client.errors import ResponseError
from dledger_py.client.messages import Receipt
from dledger_py.client.queues import Queue
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.commands.send import RecallMessage

UNIQUE_ID_CHARACTERS_MIN: Final = 32
"""No client generates a shorter id. A broker would confirm the recall of a truncated one, because
it does not check that the message exists.
"""


async def recall(receipt: Receipt | str, services: Services, timeout_s: float) -> None:
    """Send the recall request to the message's broker group. See `Client.recall`."""
    text = _handle_text(receipt)
    handle = RecallHandle.decode(text)
    if len(handle.unique_id) < UNIQUE_ID_CHARACTERS_MIN:
        raise ValueError(f"the recall handle {text!r} is truncated; store the whole text")
    queue = Queue(handle.topic, handle.broker_name, 0)  # The request concerns no particular queue.
    request = RecallMessage(topic=handle.topic, recall_handle=text)
    try:
        await services.requester.request(queue, request, timeout_s)
    except ResponseError:
        if services.tracer is not None:
            services.tracer.record_recall(handle.topic, handle.unique_id, success=False)
        raise
    if services.tracer is not None:
        services.tracer.record_recall(handle.topic, handle.unique_id, success=True)


def _handle_text(receipt: object) -> str:
    if isinstance(receipt, str):
        return receipt
    if not isinstance(receipt, Receipt):
        raise TypeError(
            f"recall() expects the Receipt of a delayed message or its recall_handle, got "
            f"{receipt!r}"
        )
    if receipt.recall_handle is None:
        raise ValueError(
            f"cannot recall message {receipt.message_id}: it was not sent with a delay, or its "
            "broker does not support recalls (RocketMQ before 5.3.2)"
        )
    return receipt.recall_handle
