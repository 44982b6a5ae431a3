"""Request-reply messaging: pushes a consumer's reply to the producer that is waiting for it.

A request is an ordinary message with the sender's client id in a property. The consumer
copies that id into its reply, and sends the reply to `<cluster>_REPLY_TOPIC` on any broker in the
cluster. The broker looks up the requester among the connected producers and pushes the reply to
that client.

Invariants:

- Success means that the requester has received the reply. The reply is not stored. RocketMQ stores
  replies by default, but no client reads the stored copy, and a late reply is useless.
- The leader has no special role. Any member can push a reply to one of its own clients. If the
  client is unknown, the member forwards the reply to the other members.

Source: docs/internals/protocol/transactions-delays-pop.md; ReplyMessageProcessor.java.
"""

from typing import Any, Final

import trio
from attrs import define

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.clients.client_calls import ClientCalls
from dledger_py.broker.clients.client_table import ConnectedClient
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    ClientTimedOut,
    ClientUnknown,
    ClientUnreachable,
    IllegalMessage,
    NotPermitted,
    QueueNotFound,
)
from dledger_py.broker.produce.message_encoding import REGION
from dledger_py.broker.quotas.sends import charged_bytes
from dledger_py.broker.request_checks import client_host, known_topic
from dledger_py.broker.state import names
from dledger_py.remoting.commands.relays import PushReply, SendReplyMessage
from dledger_py.remoting.commands.send import SendReply
from dledger_py.remoting.router import Refused, RequestContext, Response, handles
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import unpack_host

_PLACEHOLDER_MESSAGE_ID: Final = "0"  # Java clients fail if a response has no message id.

RECONNECT_TIMEOUT_S: Final = 1.0
"""How long to wait for a disconnected requester to reconnect. A member that
is shutting down closes its idle connections within half a second, and the requester then reconnects
to the stable address.
"""

POLL_INTERVAL_S: Final = 0.02


@define(eq=False)
class ReplyHandler:
    """Handles reply messages (codes 324 and 325), and pushes them to clients with code 326."""

    broker: BrokerContext
    calls: ClientCalls

    @handles(SendReplyMessage)
    async def reply(
        self, request: SendReplyMessage, context: RequestContext
    ) -> Response[SendReply]:
        """Push the reply to the requester, and respond once the requester has received it."""
        self._validate(request, context)
        client_id = props.find(request.properties, props.REPLY_TO_CLIENT)
        if client_id is None:
            raise Refused(f"cannot deliver the reply: missing {props.REPLY_TO_CLIENT} property")
        if FORWARDED_BY not in context.frame.fields:
            size_bytes = charged_bytes(request.topic, request.properties, context.frame.body, 1)
            await self.broker.quotas.wait_for_user(context, "send", 1, size_bytes)
        with self.calls.track_in_flight(self.broker.owner_of(context), context.frame.size):
            client = await self._requester(client_id)
            if client is None:
                forwarded_response: Response[Any] | None = await self.calls.forward_to_members(
                    context
                )
                if forwarded_response is None:
                    raise ClientUnknown(
                        f"push reply message fail, channel of <{client_id}> not found."
                    )
                return forwarded_response
            if not self.broker.guard.may_receive_replies(client.connection, client_id):
                raise NotPermitted(
                    "cannot deliver the reply: producers that belong to different users share "
                    f"client id {client_id!r}; give each client a unique id"
                )
            try:
                push = self._push(request, context)
                response = await self.calls.call(client, push, context.frame.body)
            except (ClientTimedOut, ClientUnreachable) as error:
                raise Refused(f"push reply message fail: {error.remark}") from error
        if response.code != ResponseCode.SUCCESS:
            raise Refused(
                f"push reply message to <{client_id}> fail: the client responded with code "
                f"{response.code} ({response.remark or 'no remark'})"
            )
        return Response(
            SendReply(
                msg_id=_PLACEHOLDER_MESSAGE_ID,
                queue_id=max(0, request.queue_id),
                queue_offset=0,
                msg_region=REGION,
                trace_on=True,
            )
        )

    async def _requester(self, client_id: str) -> ConnectedClient | None:
        """Return the producer with this id. If its connection is closed, wait for a reconnect."""
        table = self.broker.client_table
        for _ in range(round(RECONNECT_TIMEOUT_S / POLL_INTERVAL_S)):
            client = table.producer(client_id)
            if client is None or not client.connection.closed:
                return client
            await trio.sleep(POLL_INTERVAL_S)
        return table.producer(client_id)

    def _validate(self, request: SendReplyMessage, context: RequestContext) -> None:
        """Validate the reply as if it were an ordinary message sent to the same topic.

        **Raises** `Refused` if such a message would be rejected.
        """
        broker = self.broker
        if not names.producers_may_send(request.topic):
            raise NotPermitted(f"Sending message to topic[{request.topic}] is forbidden.")
        topic = known_topic(broker.state, request.topic)
        if not topic.writable:
            raise NotPermitted(f"topic {request.topic!r} is read-only")
        if request.queue_id >= topic.queues:
            raise QueueNotFound(topic.name, request.queue_id, topic.queues)
        size, size_max = len(context.frame.body), broker.config.max_message_bytes
        if size > size_max:
            raise IllegalMessage(f"the message body is {size} bytes, but the limit is {size_max}")

    def _push(self, request: SendReplyMessage, context: RequestContext) -> PushReply:
        now_ms = self.broker.now_ms()
        return PushReply(
            producer_group=request.producer_group,
            topic=request.topic,
            default_topic=request.default_topic,
            default_topic_queue_nums=request.default_topic_queue_nums,
            queue_id=max(0, request.queue_id),
            sys_flag=request.sys_flag,
            born_timestamp=request.born_timestamp,
            flag=request.flag,
            properties=props.append(request.properties, props.PUSH_REPLY_TIME, str(now_ms)),
            reconsume_times=request.reconsume_times,
            unit_mode=request.unit_mode,
            born_host=_format_host(client_host(context)),
            store_host=_format_host(self.broker.store_host),
            store_timestamp=now_ms,
        )


def _format_host(packed_host: bytes) -> str:
    host, port = unpack_host(packed_host)
    return f"{host}:{port}"
