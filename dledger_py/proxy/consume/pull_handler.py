"""Handles PullMessage, UpdateOffset, GetOffset and QueryOffset.

These calls are used by consumers that manage their own offsets.
"""

import math
from typing import Final

import trio
from attrs import define, evolve

from dledger_py.access.permissions import SUB, on_topic
from dledger_py.client.pull import PULL_CODES
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.retry import CALL_TIMEOUT_S
from dledger_py.grpc.calls import GrpcCall
from dledger_py.proxy.brokers import DEADLINE_MARGIN_S
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.client_settings import RECEIVE_BATCH, to_subscription
from dledger_py.proxy.consume.long_polls import (
    POLL_INTERVAL_S_MIN,
    SUSPEND_TIMEOUT_S,
    polling_deadline,
)
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.messages import to_grpc_message
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import OK, ProxyError, Transient
from dledger_py.remoting.commands.offsets import (
    GetMaxOffset,
    GetMinOffset,
    QueryConsumerOffset,
    SearchOffset,
    UpdateConsumerOffset,
)
from dledger_py.remoting.commands.pop import NUMBER_MAX
from dledger_py.remoting.commands.pull import (
    CARRIES_SUBSCRIPTION,
    MAY_SUSPEND,
    PullMessage,
    PullReply,
)
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import decode_records
from dledger_py.remoting.wire.properties import TAGS

_NOT_FOUND: Final = pb.Status(code=pb.MESSAGE_NOT_FOUND, message="no new message")
_OFFSET_MOVED: Final = pb.Status(code=pb.ILLEGAL_OFFSET, message="the offset is out of range")


@define(eq=False)
class PullMessageHandler:
    """Handles the calls that address a single queue. Failed calls raise ProxyError."""

    proxy: ProxyContext

    async def pull(self, caller: Caller, request: rpc.PullMessageRequest, call: GrpcCall) -> None:
        """Stream a status, the messages, and the offset for the next pull."""
        until = polling_deadline(caller, request, self.proxy.sessions.get(caller))
        group = caller.group(request.group)
        broker, topic, queue_id = await self._resolve_queue(caller, request.message_queue)
        subscription = to_subscription(topic, request.filter_expression)
        now_ms = self.proxy.brokers.clocks.now_ms()
        self.proxy.sessions.add_subscription(caller, group, subscription, now_ms)
        pull = PullMessage(
            consumer_group=group,
            topic=topic,
            queue_id=queue_id,
            queue_offset=_checked_offset(request.offset),
            max_msg_nums=min(max(1, request.batch_size), RECEIVE_BATCH),
            sys_flag=CARRIES_SUBSCRIPTION | MAY_SUSPEND,
            subscription=subscription.sub_string,
            expression_type=subscription.expression_type,
        )
        reply, tags = await self._poll(caller, broker, pull, until), subscription.tags_set
        messages = [
            rpc.PullMessageResponse(message=to_grpc_message(record))
            for record in decode_records(reply.body)
            if not tags or record.property(TAGS) in tags
        ]
        empty_status = _OFFSET_MOVED if reply.code == ResponseCode.PULL_OFFSET_MOVED else _NOT_FOUND
        status_response = rpc.PullMessageResponse(status=OK if messages else empty_status)
        offset_response = rpc.PullMessageResponse(next_offset=reply.header.next_begin_offset)
        for response in (status_response, *messages, offset_response):
            await call.send(response.SerializeToString())

    async def commit(
        self, caller: Caller, request: rpc.UpdateOffsetRequest
    ) -> rpc.UpdateOffsetResponse:
        group, offset = caller.group(request.group), _checked_offset(request.offset)
        broker, topic, queue_id = await self._resolve_queue(caller, request.message_queue)
        update = UpdateConsumerOffset(
            consumer_group=group, topic=topic, queue_id=queue_id, commit_offset=offset
        )
        await self.proxy.brokers.call(caller, broker, update)
        return rpc.UpdateOffsetResponse(status=OK)

    async def committed(
        self, caller: Caller, request: rpc.GetOffsetRequest
    ) -> rpc.GetOffsetResponse:
        group = caller.group(request.group)
        broker, topic, queue_id = await self._resolve_queue(caller, request.message_queue)
        query = QueryConsumerOffset(
            consumer_group=group, topic=topic, queue_id=queue_id, set_zero_if_not_found=False
        )
        try:
            reply = await self.proxy.brokers.call(caller, broker, query)
        except ProxyError as error:
            if error.broker_code == ResponseCode.QUERY_NOT_FOUND:
                raise ProxyError(
                    pb.OFFSET_NOT_FOUND, f"consumer group {group} has no committed offset"
                ) from error
            raise
        return rpc.GetOffsetResponse(status=OK, offset=reply.header.offset)

    async def search(
        self, caller: Caller, request: rpc.QueryOffsetRequest
    ) -> rpc.QueryOffsetResponse:
        """Look up the offset at the start or end of a queue, or at a timestamp.

        This gRPC call requires only the Sub permission, but the corresponding broker request
        requires Get. The broker request is therefore signed with the server's credentials.
        """
        broker, topic, queue_id = await self._resolve_queue(caller, request.message_queue)
        if not caller.has_permission(on_topic(topic, SUB), broker):
            raise ProxyError(
                pb.UNAUTHORIZED, f"access denied: no Sub permission on {topic!r} at {broker}"
            )
        query: GetMinOffset | GetMaxOffset | SearchOffset
        match request.query_offset_policy:
            case pb.BEGINNING:
                query = GetMinOffset(topic=topic, queue_id=queue_id)
            case pb.END:
                query = GetMaxOffset(topic=topic, queue_id=queue_id)
            case pb.TIMESTAMP if request.HasField("timestamp"):
                at_ms = request.timestamp.seconds * 1000 + request.timestamp.nanos // 10**6
                at_ms = min(max(0, at_ms), NUMBER_MAX)
                query = SearchOffset(topic=topic, queue_id=queue_id, timestamp=at_ms)
            case _:
                raise ProxyError(
                    pb.BAD_REQUEST,
                    "the offset policy must be BEGINNING, END, or TIMESTAMP with a timestamp",
                )
        reply = await self.proxy.brokers.call(self.proxy.brokers.as_server(), broker, query)
        return rpc.QueryOffsetResponse(status=OK, offset=reply.header.offset)

    async def _resolve_queue(self, caller: Caller, queue: pb.MessageQueue) -> tuple[str, str, int]:
        """Check that a queue is readable, and return its broker group, topic and queue id."""
        topic, broker = caller.topic(queue.topic, SUB), queue.broker.name
        data = (await self.proxy.metadata.topic(topic)).readable_queues().get(broker)
        if data is None or not 0 <= queue.id < data.read_queue_nums:
            raise ProxyError(
                pb.BAD_REQUEST, f"{topic!r} has no readable queue {queue.id} at {broker[:127]!r}"
            )
        return broker, topic, queue.id

    async def _poll(
        self, caller: Caller, broker: str, pull: PullMessage, until: float
    ) -> Reply[PullReply]:
        last_attempt_at = min(caller.deadline - DEADLINE_MARGIN_S, until + CALL_TIMEOUT_S)
        while True:
            started_at = trio.current_time()
            suspend_s = min(SUSPEND_TIMEOUT_S, until - started_at)
            pull = evolve(pull, suspend_timeout_millis=max(0, math.ceil(1000 * suspend_s)))
            try:
                reply = await self.proxy.brokers.attempt(
                    caller, broker, pull, accept=PULL_CODES, wait_s=SUSPEND_TIMEOUT_S
                )
                if reply.code != ResponseCode.PULL_NOT_FOUND or trio.current_time() >= until:
                    return reply
            except Transient:
                if trio.current_time() >= last_attempt_at:
                    raise
            await trio.sleep_until(started_at + POLL_INTERVAL_S_MIN)


def _checked_offset(offset: int) -> int:
    if offset < 0:
        raise ProxyError(pb.ILLEGAL_OFFSET, f"the offset must not be negative, got {offset}")
    return offset
