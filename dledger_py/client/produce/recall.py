"""Cancels delayed messages."""

from typing import Final

import anyio
from msgspec.structs import replace

from dledger_py.client.errors import ClientError, ResponseError
from dledger_py.client.messages import Receipt
from dledger_py.client.queues import Queue
from dledger_py.client.services import Services
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.commands.send import GetDeliveryTimes, RecallMessage

UNIQUE_ID_CHARACTERS_MIN: Final = 32
"""No client generates a shorter id. A broker would confirm the recall of a truncated one, because
it does not check that the message exists.
"""


async def recall(receipt: Receipt | str, services: Services, timeout_s: float) -> None:
    """Recall the message in every broker group that may have a copy. See `Client.recall`."""
    text = _handle_text(receipt)
    handle = RecallHandle.decode(text)
    if len(handle.unique_id) < UNIQUE_ID_CHARACTERS_MIN:
        raise ValueError(f"the recall handle {text!r} is truncated; store the whole text")
    deadline = anyio.current_time() + timeout_s
    try:
        await _recall_copy(handle, services, deadline)
        for broker in handle.other_brokers:
            await _recall_unconfirmed(replace(handle, broker_name=broker), services, deadline)
    except ResponseError:
        if services.tracer is not None:
            services.tracer.record_recall(handle.topic, handle.unique_id, success=False)
        raise
    if services.tracer is not None:
        services.tracer.record_recall(handle.topic, handle.unique_id, success=True)


async def _recall_copy(handle: RecallHandle, services: Services, deadline: float) -> None:
    text = replace(handle, other_brokers=()).encode()
    request = RecallMessage(topic=handle.topic, recall_handle=text)
    await services.requester.request(_any_queue(handle), request, deadline - anyio.current_time())


async def _recall_unconfirmed(handle: RecallHandle, services: Services, deadline: float) -> None:
    """Recall whatever the attempts with an unknown outcome have stored in one broker group."""
    try:
        # Even with the wrong time, this entry commits any attempt that precedes it in the log.
        await _recall_copy(handle, services, deadline)
        if handle.is_relative:
            request = GetDeliveryTimes(topic=handle.topic, unique_id=handle.unique_id)
            remaining_s = deadline - anyio.current_time()
            reply = await services.requester.request(_any_queue(handle), request, remaining_s)
            for time_ms in reply.header.times_ms.split():
                await _recall_copy(replace(handle, deliver_ms=int(time_ms)), services, deadline)
    except ClientError as error:
        error.hint = (
            f"one copy was recalled, but broker group {handle.broker_name!r} may have another copy"
        )
        if error.retryable:
            error.hint += "; repeat the recall when that group is available"
        raise


def _any_queue(handle: RecallHandle) -> Queue:
    return Queue(handle.topic, handle.broker_name, 0)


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
