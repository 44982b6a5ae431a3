"""Cancels delayed messages."""

from dledger_py.client.consume.assignment import Services
from dledger_py.client.errors import ResponseError
from dledger_py.client.messages import Receipt
from dledger_py.client.queues import Queue
from dledger_py.remoting.commands.send import RecallMessage


async def recall(receipt: Receipt, services: Services, timeout_s: float) -> None:
    """Send the recall request to the message's broker group. See `Client.recall`."""
    if not isinstance(receipt, Receipt):
        raise TypeError(f"recall() expects the Receipt returned by send(), got {receipt!r}")
    if receipt.recall_handle is None:
        raise ValueError(
            f"cannot recall message {receipt.message_id}: it was not sent with a delay, or its "
            "broker does not support recalls (RocketMQ before 5.3.2)"
        )
    queue = Queue(receipt.topic, receipt.broker, receipt.queue_id)
    request = RecallMessage(topic=receipt.topic, recall_handle=receipt.recall_handle)
    try:
        await services.requester.request(queue, request, timeout_s)
    except ResponseError:
        if services.tracer is not None:
            services.tracer.record_recall(receipt, success=False)
        raise
    if services.tracer is not None:
        services.tracer.record_recall(receipt, success=True)
