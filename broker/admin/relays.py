"""Forwards an operator's request to a consumer and returns the consumer's response.

Source: docs/internals/protocol/admin.md; AdminBrokerProcessor.java, Broker2Client.java.
"""

from typing import Any, Final

import trio
from attrs import define, evolve

from dledger_py.access.guard import AccessDenied
from dledger_py.access.permissions import SUB, on_consumed_topic, on_topic
from dledger_py.broker.admin.lookups import LookupHandler
from dledger_py.broker.clients.client_calls import ClientCalls, relayed_response
from dledger_py.broker.clients.client_table import ConnectedClient
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    ClientTimedOut,
    ClientUnknown,
    ClientUnreachable,
    InvalidParameter,
    NotOnline,
    TooManyCalls,
)
from dledger_py.broker.message_access import permissions_for_record
from dledger_py.broker.request_checks import destination_of
from dledger_py.broker.state import names
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body, encode_body
from dledger_py.remoting.commands.queries import ViewMessage
from dledger_py.remoting.commands.relays import (
    ConsumeDirectly,
    ConsumerStatus,
    GetConsumerRunningInfo,
    GetConsumerStatus,
    GetStatusFromClient,
)
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.router import RequestContext, Response, handles
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import (
    MalformedRecord,
    Record,
    decode_record,
    parse_offset_message_id,
)

# The maximum number of consumers that one status request may query.
QUERIED_CONSUMERS_MAX: Final = 256
# The maximum total size of the consumers' responses. It is half the maximum frame size.
TABLE_BYTES_MAX: Final = 8 * 1024 * 1024


@define(eq=False)
class RelayHandler:
    """Relays operators' requests (codes 223, 307 and 309) to consumers (as 221, 307 and 309)."""

    broker: BrokerContext
    calls: ClientCalls
    lookups: LookupHandler

    @handles(GetConsumerRunningInfo)
    async def running_info(
        self, request: GetConsumerRunningInfo, context: RequestContext
    ) -> Response[None]:
        """Return the runtime state that a consumer reports."""
        with self.calls.track_in_flight(self.broker.owner_of(context), context.frame.size):
            client = self._consumer(request.consumer_group, request.client_id)
            if client is None:
                return await self._forward_to_peers(
                    request.consumer_group, request.client_id, context
                )
            return relayed_response(await self.calls.call(client, request))

    @handles(ConsumeDirectly)
    async def consume(self, request: ConsumeDirectly, context: RequestContext) -> Response[None]:
        """Ask a consumer to process one message immediately, and return the result."""
        client_id = request.client_id or ""
        try:
            _host, _port, position = parse_offset_message_id(request.msg_id)
        except MalformedRecord as error:
            raise InvalidParameter(str(error)) from error
        with self.calls.track_in_flight(self.broker.owner_of(context), context.frame.size):
            client = self._consumer(request.consumer_group, client_id)
            if client is None:
                return await self._forward_to_peers(request.consumer_group, client_id, context)
            message = bytes((await self.lookups.view(ViewMessage(offset=position), context)).body)
            if self.broker.guard.enforces:
                self._check_recipient(client, request.consumer_group, decode_record(message))
            with self.calls.track_in_flight(self.broker.owner_of(context), len(message)):
                client_request = evolve(request, broker_name=self.broker.config.broker_name)
                return relayed_response(await self.calls.call(client, client_request, message))

    @handles(GetConsumerStatus)
    async def status(self, request: GetConsumerStatus, context: RequestContext) -> Response[None]:
        """Return the offsets reported by a group's consumers, skipping any that do not respond."""
        group = self.broker.client_table.consumer_group(request.group)
        if group is None:
            raise NotOnline(request.group)
        client_id = request.client_addr
        clients = [
            client
            for client in group.clients.values()
            if not client_id or client.client_id == client_id
        ]
        if len(clients) > QUERIED_CONSUMERS_MAX:
            raise InvalidParameter(
                f"group '{request.group}' has {len(clients)} consumers on this broker, but at "
                f"most {QUERIED_CONSUMERS_MAX} can be queried in one request; specify a client id"
            )
        status_request = GetStatusFromClient(topic=request.topic, group=request.group)
        table: dict[str, dict[MessageQueue, int]] = {}
        remaining_bytes = TABLE_BYTES_MAX

        async def query_consumer(client: ConnectedClient) -> None:
            nonlocal remaining_bytes
            try:
                with self.calls.track_in_flight(self.broker.owner_of(context), context.frame.size):
                    frame = await self.calls.call(client, status_request)
                if frame.code != ResponseCode.SUCCESS or len(frame.body) > remaining_bytes:
                    return
                remaining_bytes -= len(frame.body)
                consumer_status = decode_body(ConsumerStatus, frame.body)
            except ClientTimedOut, ClientUnreachable, TooManyCalls, MalformedBody:
                return
            table[client.client_id] = dict(consumer_status.message_queue_table)

        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(query_consumer, client)
        return Response(body=encode_body(ConsumerStatus(consumer_table=table)))

    def _check_recipient(self, client: ConnectedClient, group: str, record: Record) -> None:
        """Check that the consumer is authorised for the message. **Raises** AccessDenied if not."""
        broker = self.broker
        topic_permission = on_consumed_topic(destination_of(record), group)
        for permission in (topic_permission, *permissions_for_record(broker, record, SUB)):
            if client.behind_proxy:
                # The connection belongs to the proxy, which has checked the subscriptions.
                subscriptions = broker.client_table.subscriptions_of(group)
                topics = (names.retry_topic_name(group), *subscriptions)
                is_allowed = any(permission == on_topic(topic, SUB) for topic in topics)
            else:
                is_allowed = broker.guard.connection_has_permission(client.connection, permission)
            if not is_allowed:
                resource = permission[0]
                reason = (
                    f"consumer {client.client_id!r} is not allowed to consume from {resource!r}"
                )
                raise AccessDenied(reason, reason)

    def _consumer(self, group: str, client_id: str) -> ConnectedClient | None:
        online_group = self.broker.client_table.consumer_group(group)
        return online_group.clients.get(client_id) if online_group is not None else None

    async def _forward_to_peers(
        self, group: str, client_id: str, context: RequestContext
    ) -> Response[Any]:
        response = await self.calls.forward_to_members(context)
        if response is None:
            raise ClientUnknown(f"The Consumer <{group}> <{client_id}> not online")
        return response
