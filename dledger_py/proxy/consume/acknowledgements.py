"""AckMessage, ChangeInvisibleDuration and ForwardMessageToDeadLetterQueue.

Invariant: OK means that the broker group has committed the request.

Source: RocketMQ's AckMessageActivity.java, ChangeInvisibleDurationActivity.java,
ForwardMessageToDLQActivity.java.
"""

from typing import Final

import trio
from attrs import define

from dledger_py.access.permissions import SUB
from dledger_py.proxy.brokers import Brokers
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.consume.receipts import ReceiptHandle, checked_invisible_ms, decode_receipt
from dledger_py.proxy.consume.renewals import AT_ONCE_MAX, Renewals
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import OK, ProxyError, Transient, common_status

ENTRIES_MAX: Final = 1_024  # of one acknowledgement; clients send one


@define(eq=False)
class AckMessageHandler:
    """The calls that name messages by receipt handles. All **raise** ProxyError."""

    brokers: Brokers
    renewals: Renewals

    async def ack(self, caller: Caller, request: rpc.AckMessageRequest) -> rpc.AckMessageResponse:
        """Each entry has a status of its own."""
        topic, group = caller.topic(request.topic, SUB), caller.group(request.group)
        if not request.entries:
            raise ProxyError(pb.INTERNAL_SERVER_ERROR, "ack message result is empty")
        if len(request.entries) > ENTRIES_MAX:
            raise ProxyError(pb.BAD_REQUEST, f"at most {ENTRIES_MAX} entries are allowed")
        results = [
            rpc.AckMessageResultEntry(
                message_id=each.message_id, receipt_handle=each.receipt_handle, status=OK
            )
            for each in request.entries
        ]
        left = iter(results)

        async def work() -> None:
            for result in left:
                try:
                    receipt = await self._take(caller, group, topic, result.receipt_handle)
                    await receipt.check_time(self.brokers)
                    await receipt.ack(self.brokers, caller)
                except ProxyError as error:
                    result.status.CopyFrom(error.status)

        async with trio.open_nursery() as nursery:
            for _ in results[1:AT_ONCE_MAX]:
                nursery.start_soon(work)
            await work()
        status = common_status(each.status for each in results)
        return rpc.AckMessageResponse(status=status, entries=results)

    async def change(
        self, caller: Caller, request: rpc.ChangeInvisibleDurationRequest
    ) -> rpc.ChangeInvisibleDurationResponse:
        """Push consumers call it for a message that has failed. With `suspend`, the delivery does
        not count as an attempt."""
        try:
            topic, group = caller.topic(request.topic, SUB), caller.group(request.group)
            invisible_ms = checked_invisible_ms(request.invisible_duration, least_ms=0)
            receipt = await self._take(caller, group, topic, request.receipt_handle)
            await receipt.check_time(self.brokers)
            # Renewable, as an attempt whose answer was lost may have replaced the handle.
            receipt = await receipt.renewable().change(
                self.brokers, caller, invisible_ms, suspend=request.suspend
            )
        except Transient as error:  # a client may adopt the handle of any answer
            return rpc.ChangeInvisibleDurationResponse(
                status=error.status, receipt_handle=request.receipt_handle
            )
        return rpc.ChangeInvisibleDurationResponse(status=OK, receipt_handle=receipt.encode())

    async def forward(
        self, caller: Caller, request: rpc.ForwardMessageToDeadLetterQueueRequest
    ) -> rpc.ForwardMessageToDeadLetterQueueResponse:
        """FIFO push consumers call it after their last attempt."""
        topic, group = caller.topic(request.topic, SUB), caller.group(request.group)
        receipt = await self._take(caller, group, topic, request.receipt_handle)
        await receipt.give_up(self.brokers, caller)
        status = pb.Status(code=pb.OK, message="0")  # Apache's text: the broker's result code
        return rpc.ForwardMessageToDeadLetterQueueResponse(status=status)

    async def _take(self, caller: Caller, group: str, topic: str, text: str) -> ReceiptHandle:
        """The receipt of a handle; its message is not renewed any more."""
        receipt = decode_receipt(text, group=group, topic=topic)
        broker = receipt.handle.broker_name
        if not await self.brokers.exists(broker):
            raise ProxyError(pb.INVALID_RECEIPT_HANDLE, f"cannot find broker {broker}")
        return self.renewals.end(caller, receipt)
