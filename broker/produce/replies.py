"""Delivers replies: the answer of a consumer, pushed to the producer that waits for it.

A request is a message like others, with its sender's client id as a property. Its consumer sends
the reply to `<cluster>_REPLY_TOPIC` at any broker of the cluster, with that id; the broker finds
the sender among its producers and pushes the reply to it.

Invariants:
- Success means that the requester has received the reply. The reply is not stored: RocketMQ does so
  by default, but no client reads it there, and a late reply is of no use.
- The leader has no special part in this: any member pushes to a client that it knows, and asks the
  other members for one that it does not.

Source: docs/development/protocol/transactions-delays-pop.md; ReplyMessageProcessor.java.
"""

from typing import Any, Final

import trio
from attrs import define

from dledger_py.broker.clients.client_calls import ClientCalls
from dledger_py.broker.clients.client_table import ConnectedClient
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    ClientGone,
    ClientSilent,
    ClientUnknown,
    IllegalMessage,
    NotPermitted,
    QueueNotFound,
)
from dledger_py.broker.produce.message_encoding import REGION
from dledger_py.broker.request_checks import client_host, known_topic
from dledger_py.broker.state import names
from dledger_py.remoting.commands.relays import PushReply, SendReplyMessage
from dledger_py.remoting.commands.send import SendReply
from dledger_py.remoting.router import Answer, Refused, RequestContext, handles
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import unpack_host

_NOT_STORED: Final = "0"  # the message id; Java's clients fail on an answer without one

RECONNECT_S: Final = 1.0
"""How long a reply waits for a requester whose member is out of reach. A member that stops closes
its idle connections within half a second, and the requester then reconnects to the stable address.
"""

LOOK_S: Final = 0.02


@define(eq=False)
class ReplyHandler:
    """Codes 324 and 325; sends 326 to the clients."""

    broker: BrokerContext
    calls: ClientCalls

    @handles(SendReplyMessage)
    async def reply(self, request: SendReplyMessage, context: RequestContext) -> Answer[SendReply]:
        """Push the reply to the client that waits for it; success once that client has received
        it."""
        self._admit(request, context)
        client_id = props.find(request.properties, props.REPLY_TO_CLIENT)
        if client_id is None:
            raise Refused(
                f"the reply has no property {props.REPLY_TO_CLIENT}: no client waits for it"
            )
        with self.calls.holding(context.frame.size):
            client = await self._requester(client_id)
            if client is None:
                answer: Answer[Any] | None = await self.calls.elsewhere(context)
                if answer is None:
                    raise ClientUnknown(
                        f"push reply message fail, channel of <{client_id}> not found."
                    )
                return answer
            if not self.broker.guard.may_receive_replies(client.connection, client_id):
                raise NotPermitted(
                    f"producers of different users have the client id <{client_id}>, so the reply"
                    " is not delivered: give each client an id of its own"
                )
            try:
                push = self._push(request, context)
                taken = await self.calls.call(client, push, context.frame.body)
            except (ClientSilent, ClientGone) as error:
                raise Refused(f"push reply message fail: {error.remark}") from error
        if taken.code != ResponseCode.SUCCESS:
            raise Refused(
                f"push reply message to <{client_id}> fail: it answered {taken.code},"
                f" {taken.remark or 'without a remark'}"
            )
        return Answer(
            SendReply(
                msg_id=_NOT_STORED,
                queue_id=max(0, request.queue_id),
                queue_offset=0,
                msg_region=REGION,
                trace_on=True,
            )
        )

    async def _requester(self, client_id: str) -> ConnectedClient | None:
        """The producer with this id. If its member has stopped, wait for its next connection."""
        table = self.broker.client_table
        for _ in range(round(RECONNECT_S / LOOK_S)):
            client = table.producer(client_id)
            if client is None or not client.connection.closed:
                return client
            await trio.sleep(LOOK_S)
        return table.producer(client_id)

    def _admit(self, request: SendReplyMessage, context: RequestContext) -> None:
        """Raises: the refusal that a message like this would get in that topic."""
        broker = self.broker
        if not names.producers_may_send(request.topic):
            raise NotPermitted(f"Sending message to topic[{request.topic}] is forbidden.")
        topic = known_topic(broker.state, request.topic)
        if not topic.writable:
            raise NotPermitted(f"the topic[{request.topic}] is read only")
        if request.queue_id >= topic.queues:
            raise QueueNotFound(topic.name, request.queue_id, topic.queues)
        size, size_max = len(context.frame.body), broker.config.max_message_bytes
        if size > size_max:
            raise IllegalMessage(
                f"the message body is {size} bytes, at most {size_max} are allowed"
            )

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
            born_host=_text(client_host(context)),
            store_host=_text(self.broker.store_host),
            store_timestamp=now_ms,
        )


def _text(packed: bytes) -> str:
    host, port = unpack_host(packed)
    return f"{host}:{port}"
