"""Handles Telemetry, Heartbeat and NotifyClientTermination.

Source: RocketMQ's ClientActivity.java.
"""

from contextlib import suppress
from typing import Final

import trio
from attrs import define, evolve

from dledger_py.access.permissions import PUB, SUB
from dledger_py.grpc.calls import GrpcCall, GrpcError, GrpcStatus
from dledger_py.proxy import client_settings
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.consume.lite_subscriptions import LiteSubscriptionHandler
from dledger_py.proxy.consume.long_polls import ReceivePolls
from dledger_py.proxy.consume.renewals import Renewals
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.lite_groups import LITE_CLIENT_TYPES, check_parent
from dledger_py.proxy.methods import decode
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.sessions import TOPICS_MAX, Session
from dledger_py.proxy.statuses import OK, ProxyError
from dledger_py.remoting.commands.heartbeats import ConsumerData, ConsumeType

NODE_DELAY_S: Final = 0.1
"""The delay before the first settings are sent to a Node.js client.

That client hangs at startup if the settings arrive before all of its routes.
"""

GROUP_LOOKUP_TIMEOUT_S: Final = 0.5  # A heartbeat must succeed even if no broker responds.
SETTINGS_BYTES_MAX: Final = 256 * 1024  # Enough for `TOPICS_MAX` long topic names with filters.

_IN_BAND_ERROR_CODES: Final = frozenset(
    {pb.UNAUTHORIZED, pb.TOO_MANY_REQUESTS, pb.NOT_IMPLEMENTED, pb.UNRECOGNIZED_CLIENT_TYPE}
)
"""The errors that are reported as a RocketMQ status instead of a gRPC error. The Node.js client
then fails at startup instead of retrying forever.
"""


@define(eq=False)
class Telemetry:
    """Implements the Telemetry stream as a `Method`, and handles the two related unary calls."""

    proxy: ProxyContext
    lite_subscriptions: LiteSubscriptionHandler
    renewals: Renewals
    polls: ReceivePolls

    async def serve(self, caller: Caller, call: GrpcCall) -> None:
        """Respond to the client's settings messages, and collect its replies to proxy commands."""
        session = Session(caller, call)
        try:
            while await self._handle_next(session):
                pass
        except ProxyError as error:
            if error.code in _IN_BAND_ERROR_CODES:
                raise
            is_invalid = error.code < pb.INTERNAL_ERROR
            raise GrpcError(
                GrpcStatus.INVALID_ARGUMENT if is_invalid else GrpcStatus.INTERNAL,
                f"process client telemetryCommand failed. {error}",
            ) from error
        finally:
            if self.proxy.sessions.close(session):
                self.renewals.disconnected(caller)  # The client may continue without a stream.

    async def heartbeat(
        self, caller: Caller, request: rpc.HeartbeatRequest
    ) -> rpc.HeartbeatResponse:
        """Record a heartbeat.

        No session is required, because Apache's Python client does not reopen its Telemetry stream
        after the proxy restarts.
        """
        group = None
        if request.group.name:
            name = caller.group(request.group)
            with trio.move_on_after(GROUP_LOOKUP_TIMEOUT_S), suppress(ProxyError):
                group = await self.proxy.metadata.group(name)
        self.proxy.sessions.admit(caller, request.client_type, group)
        self.renewals.on_heartbeat(caller)
        return rpc.HeartbeatResponse(status=OK)

    async def terminate(
        self, caller: Caller, request: rpc.NotifyClientTerminationRequest
    ) -> rpc.NotifyClientTerminationResponse:
        """Remove the session and the lite subscriptions of a client that is shutting down."""
        group = caller.group(request.group) if request.group.name else None
        self.proxy.sessions.terminate(caller)
        self.renewals.terminated(caller)
        self.polls.terminated(caller)
        if group:
            self.proxy.connection_reporter.end_watches(caller.address)
            await self.lite_subscriptions.remove_all(caller, group)
        return rpc.NotifyClientTerminationResponse(status=OK)

    async def _handle_next(self, session: Session) -> bool:
        """Process the client's next command, and return False at the end of the stream."""
        data = await session.call.receive()
        if data is None:
            return False
        command = decode(rpc.TelemetryCommand, data)
        kind = command.WhichOneof("command")
        if kind == "settings":
            if len(data) > SETTINGS_BYTES_MAX:
                raise ProxyError(pb.BAD_REQUEST, f"the settings exceed {SETTINGS_BYTES_MAX} bytes")
            try:
                await self._handle_settings(session, command.settings)
            except ProxyError as error:
                # Clients repeat their settings. Keep the stream if the brokers are unavailable at
                # that moment, because some clients take minutes to open another.
                if not (session.size_bytes and error.code == pb.PROXY_TIMEOUT):
                    raise
        elif kind:  # Accept any kind, since Node.js puts verification results in the wrong field.
            nonce = getattr(getattr(command, kind), "nonce", "")
            if response_channel := session.pending_commands.pop(nonce, None):
                response_channel.send_nowait(command)
        return True

    async def _handle_settings(self, session: Session, settings: pb.Settings) -> None:
        caller, metadata = session.caller, self.proxy.metadata
        self.proxy.sessions.admit(caller, settings.client_type)
        is_first = not session.size_bytes
        if len(settings.publishing.topics) + len(settings.subscription.subscriptions) > TOPICS_MAX:
            raise ProxyError(pb.BAD_REQUEST, f"too many topics; the limit is {TOPICS_MAX}")
        if settings.HasField("publishing"):
            topics = {caller.topic(topic, PUB) for topic in settings.publishing.topics}
            client_settings.complete_for_producer(settings, await metadata.body_bytes_max())
            all_topics = session.topics | self.proxy.sessions.transaction_topics(caller) | topics
            session.topics = all_topics if len(all_topics) <= TOPICS_MAX else topics
        elif settings.HasField("subscription"):
            consumer = _to_consumer_data(caller, settings)
            subscribed_topics = [
                subscription.topic for subscription in consumer.subscription_data_set
            ]
            group = await metadata.ensure_consumer_group(consumer.group_name, subscribed_topics)
            self.proxy.sessions.admit(caller, settings.client_type, group)
            if settings.client_type in LITE_CLIENT_TYPES:
                for topic in subscribed_topics:
                    check_parent(group, topic)
            client_settings.complete_for_consumer(settings, group)
            if is_first and settings.client_type == pb.PUSH_CONSUMER:
                session.is_concurrent = not group.consume_message_orderly
            session.consumer = _with_version(consumer, self.proxy.brokers.clocks.now_ms())
        else:
            raise GrpcError(
                GrpcStatus.INVALID_ARGUMENT,
                "there is no publishing or subscription data in settings",
            )
        self.proxy.sessions.put(session, settings)
        if is_first and caller.metadata.get("x-mq-language") in ("HTTP", "NODE_JS"):
            await trio.sleep(NODE_DELAY_S)
        response = rpc.TelemetryCommand(status=OK, settings=settings)
        await session.call.send(response.SerializeToString())


def _to_consumer_data(caller: Caller, settings: pb.Settings) -> ConsumerData:
    subscriptions = (
        client_settings.to_subscription(caller.topic(entry.topic, SUB), entry.expression)
        for entry in settings.subscription.subscriptions
    )
    is_push_consumer = settings.client_type in (pb.PUSH_CONSUMER, pb.LITE_PUSH_CONSUMER)
    return ConsumerData(
        group_name=caller.group(settings.subscription.group),
        consume_type=ConsumeType.CONSUME_PASSIVELY
        if is_push_consumer
        else ConsumeType.CONSUME_ACTIVELY,
        subscription_data_set=tuple(subscriptions),
    )


def _with_version(consumer: ConsumerData, now_ms: int) -> ConsumerData:
    """Set each subscription's version to `now_ms`.

    Brokers keep the subscription with the highest version, regardless of which proxy sent it.
    """
    subscriptions = (evolve(entry, sub_version=now_ms) for entry in consumer.subscription_data_set)
    return evolve(consumer, subscription_data_set=tuple(subscriptions))
