"""Request-reply messaging, for both the requester and the replier.

A request is a message that identifies its sender. The request's consumer sends the reply to a
broker, and the broker pushes the reply to the sender. The reply is not stored, and is therefore
lost if the sender has stopped waiting.

Invariants:

* Before sending the request, the sender registers with the leader of every broker group that hosts
  the topic.
* Replies are matched by a single-use correlation id. A late reply is rejected, and the replier
  receives an error.
* A reply first goes to the broker group that delivered the request. If the sender is not registered
  there, the replier tries the other broker groups.

Source: request codes 324 and 326; docs/guide/applications/client.md.
"""

import uuid
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager

import anyio
from attrs import define, field, frozen

from dledger_py.client.deadlines import within
from dledger_py.client.errors import (
    AccessDenied,
    NoRoute,
    ResponseError,
)
from dledger_py.client.messages import Message, Received, as_datetime
from dledger_py.client.produce.encoded_send import EncodedSend
from dledger_py.client.produce.message_properties import render_properties
from dledger_py.client.queues import Queue
from dledger_py.client.telemetry.trace_context import with_context
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.heartbeats import Heartbeats
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.retry import RetryDecision
from dledger_py.client.transport.route_tables import DEFAULT_TOPIC, DEFAULT_TOPIC_QUEUES
from dledger_py.client.transport.routes import RouteCache
from dledger_py.remoting.commands.relays import PushReply, SendReplyMessage
from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire import schema
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame

REPLY = "reply"
"""The value of MSG_TYPE in a reply."""

TTL_MS_MAX = 2**31 - 1
"""The longest timeout that a request states, so that clients in other languages can read it."""


@define(eq=False)
class PendingReply:
    """A reply that a requester is waiting for."""

    _arrived: anyio.Event = field(factory=anyio.Event)
    _reply: Message | None = None

    def set_reply(self, reply: Message) -> None:
        """Complete the wait with *reply*."""
        self._reply = reply
        self._arrived.set()

    async def wait(self) -> Message:
        """Wait for the reply."""
        await self._arrived.wait()
        assert self._reply is not None
        return self._reply


class Requests:
    """Tracks a client's requests that are waiting for replies."""

    def __init__(self, routes: RouteCache, membership: Heartbeats) -> None:
        self._routes = routes
        self._membership = membership
        self._pending_replies: dict[str, PendingReply] = {}
        self._turns: dict[tuple[str, str], deque[anyio.Event]] = {}
        """The requests that are registering, by topic and message group."""

    def properties(self, timeout_s: float) -> dict[str, str]:
        """Return the properties that mark a message as a request, with a new correlation id."""
        return {
            property_text.CORRELATION_ID: str(uuid.uuid4()),
            property_text.REPLY_TO_CLIENT: self._membership.client_id,
            property_text.TTL: str(int(min(max(1, timeout_s * 1000), TTL_MS_MAX))),
        }

    async def register_for_replies(self, request: EncodedSend) -> None:
        """Send a heartbeat to the brokers of the request's topic, so that they can forward replies.

        The calls for one message group return in the order in which they started.
        """
        key, turn = (request.topic, request.key or request.unique_id), anyio.Event()
        turns = self._turns.setdefault(key, deque())
        turns.append(turn)
        try:
            await self._register(request)
            if turns[0] is not turn:
                await turn.wait()
        finally:
            turns.remove(turn)
            if turns:
                turns[0].set()
            else:
                del self._turns[key]

    async def _register(self, request: EncodedSend) -> None:
        self._membership.heartbeat_everywhere()
        route = await self._routes.get(request.topic, publish=True)
        cluster = next((group.cluster for group in route.groups.values()), "")
        if request.key is not None and cluster:  # A broker would not add it in a batch.
            request.add_property(property_text.CLUSTER, cluster)
        await self._membership.register_with(
            [group.leader or group.addresses[0] for group in route.groups.values()]
        )

    @asynccontextmanager
    async def expect_reply(self, correlation_id: str) -> AsyncIterator[PendingReply]:
        """Accept a reply with *correlation_id* for the duration of the block."""
        pending_reply = self._pending_replies[correlation_id] = PendingReply()
        try:
            yield pending_reply
        finally:
            self._pending_replies.pop(correlation_id, None)

    def handle_reply(self, connection: Connection, frame: Frame) -> None:
        """Handle a reply that a broker has pushed."""
        try:
            push_header = schema.decode(PushReply, frame.fields)
        except schema.MalformedHeader as error:
            connection.respond_nowait(frame, ResponseCode.SYSTEM_ERROR, remark=str(error))
            return
        properties = property_text.decode(push_header.properties or "")
        pending_reply = self._pending_replies.pop(
            properties.get(property_text.CORRELATION_ID, ""), None
        )
        if pending_reply is None:
            remark = "the client has stopped waiting for this reply"
            connection.respond_nowait(frame, ResponseCode.SYSTEM_ERROR, remark=remark)
            return
        pending_reply.set_reply(_message(push_header, properties, frame.body, connection.address))
        connection.respond_nowait(frame, ResponseCode.SUCCESS)


@frozen
class Replier:
    """Sends replies to brokers."""

    routes: RouteCache
    requester: QueueRequester
    producer_group: str
    new_id: Callable[[], str]
    now_s: Callable[[], float]

    async def reply(
        self,
        request: Received,
        body: bytes,
        properties: Mapping[str, str] | None,
        timeout_s: float,
    ) -> None:
        """See `Message.reply`."""
        request_properties = request.properties
        client = request_properties.get(property_text.REPLY_TO_CLIENT)
        cluster = request_properties.get(property_text.CLUSTER)
        if client is None or cluster is None:
            raise ValueError(f"cannot reply to message {request.message_id}: it is not a request")
        reply_properties = dict(properties or {})
        reply_properties[property_text.MSG_TYPE] = REPLY
        for name in (
            property_text.CORRELATION_ID,
            property_text.REPLY_TO_CLIENT,
            property_text.TTL,
        ):
            if name in request_properties:
                reply_properties[name] = request_properties[name]
        text = render_properties(self.new_id(), None, (), None, with_context(reply_properties))
        deadline = anyio.current_time() + timeout_s
        failure: ResponseError | None = None
        with within(timeout_s, "reply()"):
            queues = await self._queues(f"{cluster}_REPLY_TOPIC", request.queue.broker)
        for queue in queues:
            message = SendReplyMessage(
                producer_group=self.producer_group,
                topic=queue.topic,
                default_topic=DEFAULT_TOPIC,
                default_topic_queue_nums=DEFAULT_TOPIC_QUEUES,
                queue_id=queue.queue_id,
                sys_flag=0,
                born_timestamp=int(self.now_s() * 1000),
                flag=0,
                properties=text,
            )
            remaining_s = deadline - anyio.current_time()
            try:
                await self.requester.request(
                    queue, message, remaining_s, classify=_classify_reply_code, body=body
                )
                return
            except AccessDenied:
                raise
            except ResponseError as error:
                failure = error
        assert failure is not None
        hint = "the requester has disconnected or stopped waiting"
        raise ResponseError(failure.code, failure.remark, hint=hint) from failure

    async def _queues(self, topic: str, first_group: str) -> list[Queue]:
        """Return one queue per broker group, starting with the broker group named *first_group*."""
        route = await self.routes.get(topic)
        queue_by_broker = {queue.broker: queue for queue in reversed(route.write_queues)}
        if not queue_by_broker:
            raise NoRoute(topic, "the topic has no writable queues")
        return sorted(
            queue_by_broker.values(), key=lambda queue: (queue.broker != first_group, queue)
        )


def _classify_reply_code(code: int) -> RetryDecision:
    """Classify the response code of a reply.

    SYSTEM_ERROR is permanent here, because it means that the requester is unknown or has rejected
    the reply.
    """
    return RetryDecision.GIVE_UP if code == ResponseCode.SYSTEM_ERROR else retry.classify_read(code)


def _message(
    push_header: PushReply, properties: Mapping[str, str], body: bytes, address: str
) -> Message:
    keys = properties.get(property_text.KEYS)
    return Message(
        topic=push_header.topic,
        queue=Queue(push_header.topic, address, push_header.queue_id),
        queue_offset=0,
        message_id=properties.get(property_text.UNIQ_KEY, ""),
        offset_message_id="",
        tag=properties.get(property_text.TAGS),
        keys=tuple(keys.split()) if keys else (),
        properties=properties,
        born_at=as_datetime(push_header.born_timestamp),
        born_host=push_header.born_host,
        stored_at=as_datetime(push_header.store_timestamp),
        reconsume_times=0,
        stored_body=body,
        sys_flag=push_header.sys_flag,
    )
