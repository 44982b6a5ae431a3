"""Relays brokers' requests to gRPC clients.

The requests are transaction checks, stack traces, verifications, and notices that a client has lost
an exclusive lite subscription.

Invariants: a request is relayed only if the client currently has the necessary permission in the
broker group that sent the request. A response is accepted only on the stream that carried the
request.

Source: RocketMQ's GrpcClientChannel.java, ClientActivity.java.
"""

import secrets
from typing import Final

import trio
from attrs import define, field

from dledger_py.access.permissions import PUB, SUB, on_group, on_topic
from dledger_py.client.transport.connection import Connection
from dledger_py.grpc.calls import GrpcError
from dledger_py.limits import Usage
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.messages import to_grpc_message
from dledger_py.proxy.name_servers import NameServers
from dledger_py.proxy.produce.transactions import HalfMessageLocation, TransactionHandler
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.sessions import Session
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite import NotifyUnsubscribeLite
from dledger_py.remoting.commands.relays import (
    ConsumeDirectly,
    ConsumeResult,
    GetConsumerRunningInfo,
    RunningInfo,
)
from dledger_py.remoting.commands.transactions import CheckTransactionState
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire import schema
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import decode_record

RESPONSE_TIMEOUT_S: Final = 5.0  # the same timeout as in RocketMQ
IN_PROGRESS_BYTES_MAX: Final = 64 << 20  # the total size of the requests in progress
STACK_CHARS_MAX: Final = 2 << 20  # This still fits in a frame after JSON escaping.
_TASK_BYTES: Final = 8192

_RESULTS: Final = {
    pb.OK: "CR_SUCCESS",
    pb.FAILED_TO_CONSUME_MESSAGE: "CR_LATER",
    pb.MESSAGE_CORRUPTED: "CR_RETURN_NULL",
}


@define(eq=False)
class ClientRelays:
    """Translates each request into a command on a client's Telemetry stream."""

    proxy: ProxyContext
    name_servers: NameServers
    transactions: TransactionHandler
    _usage: Usage[str] = field(factory=Usage, init=False)

    def on_request(self, connection: Connection, frame: Frame) -> None:
        if frame.code == RequestCode.NOTIFY_CONSUMER_IDS_CHANGED:
            return
        if frame.code == RequestCode.WATCH_CONNECTION:
            self.proxy.connection_reporter.on_request(connection, frame)
            return
        group = frame.fields.get("consumerGroup")
        owner = f"group {group}" if group else f"topic {frame.fields.get('topic')}"
        if not self._usage.has_room(IN_PROGRESS_BYTES_MAX, owner, frame.size + _TASK_BYTES):
            self.proxy.reached.record("proxy_relays", owner)
            connection.respond_nowait(frame, ResponseCode.SYSTEM_BUSY, remark="the proxy is busy")
            return
        self._usage.add(owner, frame.size + _TASK_BYTES)
        self.proxy.nursery.start_soon(self._relay, connection, frame, owner)

    async def _relay(self, connection: Connection, frame: Frame, owner: str) -> None:
        groups = self.name_servers.groups.values()
        broker = next((group.name for group in groups if connection.address in group.addresses), "")
        try:
            with trio.move_on_after(RESPONSE_TIMEOUT_S):
                connection.respond_nowait(frame, body=await self._handle(broker, frame))
                return
            raise Refused(f"the gRPC client did not respond within {RESPONSE_TIMEOUT_S:g} s")
        except (Refused, GrpcError, schema.Malformed) as error:
            code = error.code if isinstance(error, Refused) else ResponseCode.SYSTEM_ERROR
            connection.respond_nowait(frame, code, remark=str(error))
        finally:
            self._usage.add(owner, -frame.size - _TASK_BYTES)

    async def _handle(self, broker: str, frame: Frame) -> bytes:
        match frame.code:
            case RequestCode.CHECK_TRANSACTION_STATE:
                await self._check(broker, frame)
                return b""
            case RequestCode.NOTIFY_UNSUBSCRIBE_LITE:
                await self._notify_evicted(broker, frame)
                return b""
            case RequestCode.GET_CONSUMER_RUNNING_INFO:
                return encode_body(await self._running_info(broker, frame))
            case RequestCode.CONSUME_MESSAGE_DIRECTLY:
                return encode_body(await self._verify(broker, frame))
        raise Refused(
            f"gRPC clients do not support request type {frame.code}",
            code=ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
        )

    async def _check(self, broker: str, frame: Frame) -> None:
        request = schema.decode(CheckTransactionState, frame.fields)
        record = decode_record(frame.body)
        topic, permission = record.topic, on_topic(record.topic, PUB)
        producers = [
            session
            for session in self.proxy.sessions
            if topic in session.topics and session.caller.has_permission(permission, broker)
        ]
        if not (broker and producers) or record.property(props.PRODUCER_GROUP) != topic:
            return
        message = to_grpc_message(record)
        transaction_id = message.system_properties.message_id
        offset, position = request.tran_state_table_offset, request.commit_log_offset
        location = HalfMessageLocation(broker=broker, offset=offset, position=position)
        self.transactions.remember(topic, transaction_id, location)
        check_command = rpc.RecoverOrphanedTransactionCommand(
            message=message, transaction_id=transaction_id
        )
        command = rpc.TelemetryCommand(recover_orphaned_transaction_command=check_command)
        await secrets.choice(producers).call.send(command.SerializeToString())

    async def _notify_evicted(self, broker: str, frame: Frame) -> None:
        request = schema.decode(NotifyUnsubscribeLite, frame.fields)
        session = self._consumer(broker, request.consumer_group, request.client_id)
        command = rpc.TelemetryCommand()
        command.notify_unsubscribe_lite_command.lite_topic = request.lite_topic
        await session.call.send(command.SerializeToString())

    async def _running_info(self, broker: str, frame: Frame) -> RunningInfo:
        request = schema.decode(GetConsumerRunningInfo, frame.fields)
        session = self._consumer(broker, request.consumer_group, request.client_id)
        stack = None
        if request.jstack_enable:
            command = rpc.TelemetryCommand()
            nonce = command.print_thread_stack_trace_command.nonce = secrets.token_hex(8)
            response = await _send_command(session, nonce, command)
            if response.status.code != pb.OK:
                raise _refusal(response.status)
            stack = response.thread_stack_trace.thread_stack_trace[:STACK_CHARS_MAX]
        assert session.consumer is not None
        return RunningInfo(
            properties={
                "PROP_CONSUME_TYPE": session.consumer.consume_type.name,
                "PROP_CONSUMEORDERLY": str(session.settings.subscription.fifo).lower(),
                "PROP_CLIENT_VERSION": session.settings.user_agent.version,
                "PROP_CONSUMER_START_TIMESTAMP": str(int(session.opened_s * 1000)),
            },
            subscription_set=session.consumer.subscription_data_set,
            jstack=stack,
        )

    async def _verify(self, broker: str, frame: Frame) -> ConsumeResult:
        request = schema.decode(ConsumeDirectly, frame.fields)
        session = self._consumer(broker, request.consumer_group, request.client_id)
        verify_command = rpc.VerifyMessageCommand(
            nonce=secrets.token_hex(8), message=to_grpc_message(decode_record(frame.body))
        )
        started_at = trio.current_time()
        command = rpc.TelemetryCommand(verify_message_command=verify_command)
        status = (await _send_command(session, verify_command.nonce, command)).status
        if status.code not in _RESULTS:
            raise _refusal(status)
        return ConsumeResult(
            consume_result=_RESULTS[status.code],
            remark="from gRPC client",
            spent_time_mills=int((trio.current_time() - started_at) * 1000),
        )

    def _consumer(self, broker: str, group: str, client_id: str | None) -> Session:
        for session in self.proxy.sessions:
            caller, consumer = session.caller, session.consumer
            is_match = consumer and (consumer.group_name, caller.client_id) == (group, client_id)
            if is_match and caller.has_permission(on_group(group, SUB), broker):
                return session
        raise Refused(f"The Consumer <{group}> <{client_id}> not online")


async def _send_command(
    session: Session, nonce: str, command: rpc.TelemetryCommand
) -> rpc.TelemetryCommand:
    session.pending_commands[nonce], responses = trio.open_memory_channel[rpc.TelemetryCommand](1)
    try:
        await session.call.send(command.SerializeToString())
        return await responses.receive()
    finally:
        session.pending_commands.pop(nonce, None)


def _refusal(status: pb.Status) -> Refused:
    return Refused(f"the gRPC client responded with {status.code} {status.message[:200]}".rstrip())
