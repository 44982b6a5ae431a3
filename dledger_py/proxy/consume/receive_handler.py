"""Handles ReceiveMessage, which streams a status, the messages and the delivery time.

Invariants: the proxy acknowledges a message on its own only if the filter excludes the message, or
if the message has been moved to the dead-letter topic. Messages that cannot be sent to the client
are released for redelivery.

Source: RocketMQ's ReceiveMessageActivity.java, ReceiveMessageResponseStreamWriter.java.
"""

import secrets
from collections.abc import Collection
from typing import Final

import trio
from attrs import define

from dledger_py.access.permissions import SUB
from dledger_py.grpc.calls import GrpcCall
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.client_settings import RECEIVE_BATCH, to_subscription
from dledger_py.proxy.consume.deliveries import Delivery
from dledger_py.proxy.consume.long_polls import ReceivePolls, polling_deadline
from dledger_py.proxy.consume.polls import Poll
from dledger_py.proxy.consume.receipts import checked_invisible_ms
from dledger_py.proxy.consume.renewals import INVISIBLE_MS, Renewals
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.lite_groups import LITE_CLIENT_TYPES, lite_parent
from dledger_py.proxy.metadata import Topic
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import OK, ProxyError
from dledger_py.remoting.commands.pop import ANY_QUEUE, Origin
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import properties_of

INVISIBLE_MS_MIN: Final = 10_000  # the same as in Apache's proxy
TRANSIT_S: Final = 1.0  # how long a response may spend in buffers and on a slow link

_OK_RESPONSE: Final = rpc.ReceiveMessageResponse(status=OK).SerializeToString()


@define(eq=False)
class ReceiveMessageHandler:
    """Serves simple and push consumers according to their group's settings on the broker."""

    proxy: ProxyContext
    polls: ReceivePolls
    renewals: Renewals

    async def receive(
        self, caller: Caller, request: rpc.ReceiveMessageRequest, call: GrpcCall
    ) -> None:
        """Wait until messages are available or the polling time elapses, and send the result."""
        # Only consumers are probed, because some producers never reopen their Telemetry stream.
        call.probe_peer()
        deliveries: list[Delivery] = []
        try:
            await self._pop_into(caller, request, deliveries)
            if request.auto_renew:
                receipts = [delivery.receipt for delivery in deliveries]
                self.renewals.begin(caller, request.group.name, receipts)
            await call.send(_OK_RESPONSE, *[delivery.response for delivery in deliveries])
            # This waits until flow control has accepted all the messages.
            await call.send(self._delivery_time())
            if trio.current_time() > caller.deadline - TRANSIT_S:
                # The client may give up before the response arrives. Renewals would then hide the
                # messages for hours.
                for delivery in deliveries:
                    self.renewals.end(caller, delivery.receipt)
            deliveries.clear()
        except ProxyError as error:
            await call.send(rpc.ReceiveMessageResponse(status=error.status).SerializeToString())
            await call.send(self._delivery_time())
        finally:  # Clients discard all the messages of a failed call.
            self.renewals.release(caller, [delivery.receipt for delivery in deliveries])

    def _delivery_time(self) -> bytes:
        response = rpc.ReceiveMessageResponse()
        response.delivery_timestamp.FromMilliseconds(self.proxy.brokers.clocks.now_ms())
        return response.SerializeToString()

    async def _pop_into(
        self, caller: Caller, request: rpc.ReceiveMessageRequest, deliveries: list[Delivery]
    ) -> None:
        """Pop messages into `deliveries`, so that the caller can release them after an error."""
        poll = await self._build_poll(caller, request)
        while batch := await self.polls.take(poll):
            deliveries += batch.deliveries
            retries_max, tags = max(0, batch.config.retry_max_times), poll.subscription.tags_set
            for delivery in batch.deliveries:
                if tags and _is_excluded(delivery, tags):
                    await delivery.receipt.ack(self.proxy.brokers, caller)
                    deliveries.remove(delivery)
                elif delivery.earlier_pops > retries_max:  # Brokers never dead-letter ordered pops.
                    await delivery.receipt.reject(self.proxy.brokers, caller)
                    deliveries.remove(delivery)
            if deliveries:
                return
            if trio.current_time() >= poll.until:
                raise ProxyError(pb.MESSAGE_NOT_FOUND, "no match message")
        raise ProxyError(pb.MESSAGE_NOT_FOUND, "no new message")

    async def _build_poll(self, caller: Caller, request: rpc.ReceiveMessageRequest) -> Poll:
        """Validate the request in the same order as Apache's proxy, and build its `Poll`."""
        self.proxy.sessions.check_supported(caller)
        until = polling_deadline(caller, request, self.proxy.sessions.get(caller))
        queue = request.message_queue
        name, group = caller.topic(queue.topic, SUB), caller.group(request.group)
        invisible_ms = INVISIBLE_MS
        if request.auto_renew:
            self.renewals.check_room(group)
        else:
            invisible_ms = checked_invisible_ms(request.invisible_duration, min_ms=INVISIBLE_MS_MIN)
        subscription = to_subscription(name, request.filter_expression)
        topic = await self.proxy.metadata.topic(name)
        queues = topic.readable_queues()
        # A push consumer makes one receive call per assignment. A simple consumer makes one call at
        # a time, and cycles through the queues. Ignore the simple consumer's choice of queue, so
        # that it does not wait on an empty queue while other queues have messages.
        assigned_queues = queues.get(queue.broker.name) if request.auto_renew else None
        has_queue = assigned_queues is not None and 0 <= queue.id < assigned_queues.read_queue_nums
        is_lite = await self._is_lite(caller, group, topic)
        return Poll(
            caller=caller,
            consumer_group=group,
            topic=name,
            topic_exists=topic.exists,
            subscription=subscription,
            brokers=queues if assigned_queues is None else (queue.broker.name,),
            is_assigned=assigned_queues is not None,
            queue_id=queue.id if has_queue and not is_lite else ANY_QUEUE,
            batch_size=min(max(1, request.batch_size), RECEIVE_BATCH),
            invisible_ms=invisible_ms,
            attempt_id=request.attempt_id or secrets.token_hex(16),
            is_lite=is_lite,
            is_renewed=request.auto_renew,
            until=until,
        )

    async def _is_lite(self, caller: Caller, group: str, topic: Topic) -> bool:
        """Check whether a call comes from a lite consumer.

        The request does not include the client's type. A client that has moved from another proxy
        may have no session, so its consumer group decides in that case.
        """
        session = self.proxy.sessions.get(caller)
        if session and session.settings.client_type in LITE_CLIENT_TYPES:
            return True
        return topic.message_type == "LITE" and bool(
            lite_parent(await self.proxy.metadata.group(group))
        )


def _is_excluded(delivery: Delivery, tags: Collection[str]) -> bool:
    """Check whether a message fails the tag filter. Brokers compare only tag hashes.

    A retry is never excluded, because it has already passed an earlier filter. Filters do not apply
    to lite topics.
    """
    receipt = delivery.receipt
    if receipt.lite_topic or receipt.handle.origin is not Origin.TOPIC:
        return False
    record = delivery.record
    return props.find(properties_of(record, 0, len(record)), props.TAGS) not in tags
