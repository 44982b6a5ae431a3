"""Handles AckMessage, ChangeInvisibleDuration and ForwardMessageToDeadLetterQueue.

Invariant: the status OK means that the broker group has committed the request, or that a
message to be dead-lettered does not exist any more.

Source: RocketMQ's AckMessageActivity.java, ChangeInvisibleDurationActivity.java,
ForwardMessageToDLQActivity.java.
"""

from typing import ClassVar, Final

import trio
from attrs import define

from dledger_py.access.permissions import SUB
from dledger_py.proxy.brokers import Brokers
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.consume.receipts import (
    Expired,
    ReceiptHandle,
    check_acknowledged,
    checked_invisible_ms,
    decode_receipt,
)
from dledger_py.proxy.consume.renewals import CONCURRENT_REQUESTS_MAX, Renewals
from dledger_py.proxy.methods import decode
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import OK, ProxyError, Transient, common_status
from dledger_py.remoting.commands.pop import AckMessage, Outcome
from dledger_py.remoting.commands.remarks import MESSAGE_NOT_FOUND
from dledger_py.remoting.wire.frame import Frame

ENTRIES_MAX: Final = 1_024  # per request, although clients send only one

_SINGLE_OK_RESPONSE: Final = rpc.AckMessageResponse(
    status=common_status([OK]), entries=[rpc.AckMessageResultEntry(status=OK)]
).SerializeToString()
"""A serialised success response for one entry. Parsing it is cheaper than building a new one."""


@define(eq=False)
class _Ack:
    """The acknowledgement of one message. It implements `Translation`."""

    code: ClassVar[int] = int(AckMessage.code)
    body: ClassVar[bytes] = b""

    broker: str
    fields: dict[str, str]
    message_id: str
    receipt_handle: str

    def respond(self, outcome: Frame | ProxyError) -> rpc.AckMessageResponse:
        response = rpc.AckMessageResponse.FromString(_SINGLE_OK_RESPONSE)
        result = response.entries[0]
        result.message_id, result.receipt_handle = self.message_id, self.receipt_handle
        try:
            if isinstance(outcome, ProxyError):
                raise outcome
            check_acknowledged(outcome)
        except ProxyError as error:
            result.status.CopyFrom(error.status)
            response.status.CopyFrom(common_status([result.status]))
        return response


@define(eq=False)
class AckMessageHandler:
    """Handles the calls that take receipt handles. Failed calls raise ProxyError."""

    brokers: Brokers
    renewals: Renewals

    async def ack(self, caller: Caller, request: rpc.AckMessageRequest) -> rpc.AckMessageResponse:
        """Acknowledge messages, and report a separate status for each entry."""
        topic, group = caller.topic(request.topic, SUB), caller.group(request.group)
        if not request.entries:
            raise ProxyError(pb.INTERNAL_SERVER_ERROR, "ack message result is empty")
        if len(request.entries) > ENTRIES_MAX:
            raise ProxyError(pb.BAD_REQUEST, f"too many entries; the limit is {ENTRIES_MAX}")
        results = [
            rpc.AckMessageResultEntry(
                message_id=entry.message_id, receipt_handle=entry.receipt_handle, status=OK
            )
            for entry in request.entries
        ]
        pending_results = iter(results)

        async def work() -> None:
            for result in pending_results:
                try:
                    receipt = await self._take_receipt(caller, group, topic, result.receipt_handle)
                    await receipt.check_time(self.brokers)
                    await receipt.ack(self.brokers, caller)
                except ProxyError as error:
                    result.status.CopyFrom(error.status)

        async with trio.open_nursery() as nursery:
            for _ in results[1:CONCURRENT_REQUESTS_MAX]:
                nursery.start_soon(work)
            await work()
        status = common_status(result.status for result in results)
        return rpc.AckMessageResponse(status=status, entries=results)

    def translate(self, caller: Caller, data: bytes) -> _Ack | None:
        """Prepare a call that has one valid and unexpired handle. See `Unary.translate`."""
        request = decode(rpc.AckMessageRequest, data)
        entries = request.entries
        if len(entries) != 1:
            return None
        entry, topic, group = entries[0], request.topic, request.group
        text = entry.receipt_handle
        try:
            receipt = self.renewals.find(caller, group.name, topic.name, text) or decode_receipt(
                text, group=group.name, topic=topic.name
            )
        except ProxyError:
            return None
        broker = receipt.handle.broker_name
        if not self.brokers.is_known(broker) or receipt.seems_expired(self.brokers):
            return None
        caller.topic(topic, SUB)
        caller.group(group)
        fields = self.renewals.end(caller, receipt).ack_fields()
        return _Ack(broker, fields, entry.message_id, text)

    async def change(
        self, caller: Caller, request: rpc.ChangeInvisibleDurationRequest
    ) -> rpc.ChangeInvisibleDurationResponse:
        """Change a message's invisible time. Push consumers call this when processing fails."""
        try:
            topic, group = caller.topic(request.topic, SUB), caller.group(request.group)
            invisible_ms = checked_invisible_ms(request.invisible_duration, min_ms=0)
            outcome = self._outcome(caller, group, topic, request)
            receipt = await self._take_receipt(caller, group, topic, request.receipt_handle)
            await receipt.check_time(self.brokers)
            # Use the renewable form of the handle, so that the request can be retried. A successful
            # attempt invalidates the original handle, even if the response is lost.
            receipt = await receipt.renewable().report(self.brokers, caller, outcome, invisible_ms)
        except Transient as error:  # Clients may store the handle even from an error response.
            return rpc.ChangeInvisibleDurationResponse(
                status=error.status, receipt_handle=request.receipt_handle
            )
        return rpc.ChangeInvisibleDurationResponse(status=OK, receipt_handle=receipt.text)

    def _outcome(
        self, caller: Caller, group: str, topic: str, request: rpc.ChangeInvisibleDurationRequest
    ) -> Outcome:
        """Return the outcome that a gRPC consumer reports by changing the invisible time."""
        if request.suspend:
            return Outcome.RELEASE
        # A push consumer leaves renewals to the proxy, so it changes the time only after a failure.
        receipt = decode_receipt(request.receipt_handle, group=group, topic=topic)
        is_renewed = self.renewals.find(caller, group, topic, receipt.text) is not None
        return Outcome.FAIL if is_renewed else Outcome.UNSTATED

    async def forward(
        self, caller: Caller, request: rpc.ForwardMessageToDeadLetterQueueRequest
    ) -> rpc.ForwardMessageToDeadLetterQueueResponse:
        """Dead-letter a message. FIFO push consumers call this after their last attempt."""
        topic, group = caller.topic(request.topic, SUB), caller.group(request.group)
        receipt = await self._take_receipt(caller, group, topic, request.receipt_handle)
        try:
            await receipt.reject(self.brokers, caller)
        except ProxyError as error:
            # The Java client repeats the call until it gets OK, even if nothing is left to do.
            if not (isinstance(error, Expired) or str(error).startswith(MESSAGE_NOT_FOUND)):
                raise
        status = pb.Status(code=pb.OK, message="0")  # Apache's proxy sends the broker's code here.
        return rpc.ForwardMessageToDeadLetterQueueResponse(status=status)

    async def _take_receipt(
        self, caller: Caller, group: str, topic: str, text: str
    ) -> ReceiptHandle:
        """Decode a receipt handle, and stop renewing the message's invisible time."""
        receipt = decode_receipt(text, group=group, topic=topic)
        broker = receipt.handle.broker_name
        if not await self.brokers.exists(broker):
            raise ProxyError(pb.INVALID_RECEIPT_HANDLE, f"cannot find broker {broker}")
        return self.renewals.end(caller, receipt)
