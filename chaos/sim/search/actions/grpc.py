"""A gRPC simple consumer, which behaves like those of Apache's clients."""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from itertools import count
from typing import Any

import trio
from attrs import define, field

from chaos.sim.nodes.applications.proxy import Proxy
from chaos.sim.search.model.history import DEAD_LETTERS, Consumer, Place, Run
from chaos.sim.search.stage import Stage
from chaos.sim.search.users import CONSUMER
from dledger_py.client import Queue, Sql
from dledger_py.proxy.consume.receipts import decode_receipt
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc

POLL_S = 2.0


@define(eq=False)
class SimpleConsumer:
    proxy: Proxy
    record: Consumer
    expression: pb.FilterExpression
    _attempt_ids: count[int] = field(factory=count)

    @classmethod
    async def open(cls, stage: Stage, record: Consumer, selection: str | Sql) -> SimpleConsumer:
        """Return a consumer of the run's proxy, which starts with its first consumer."""
        cluster = stage.cluster
        async with stage.locks["proxy"]:
            if stage.proxy is None:
                program = stage.new_program("proxy")
                program.process.die()
                addresses = tuple(cluster.name_server_addresses.split(";"))
                proxy = Proxy(program.machine, addresses, cluster.access, cluster.event_log)
                proxy.credentials = stage.users.deploy(CONSUMER, program.machine)
                with trio.CancelScope(shield=True):
                    await cluster.nursery.start(proxy.run)
                stage.proxy = proxy
        if isinstance(selection, Sql):
            expression = pb.FilterExpression(type=pb.SQL, expression=selection.expression)
        else:
            expression = pb.FilterExpression(type=pb.TAG, expression=selection)
        return cls(stage.proxy, record, expression)

    async def run(
        self,
        handle: Callable[[Run], Awaitable[None]],
        on_joined: Callable[[], None],
        stop: trio.Event,
    ) -> None:
        """Receive from each broker group of each topic in turn."""
        group = pb.Resource(name=self.record.group)
        entries = [
            pb.SubscriptionEntry(topic=pb.Resource(name=topic), expression=self.expression)
            for topic in self.record.topics
        ]
        subscription = pb.Subscription(group=group, subscriptions=entries)
        settings = pb.Settings(client_type=pb.SIMPLE_CONSUMER, subscription=subscription)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.proxy.register, self.record.name, settings)
            while not stop.is_set():
                await self._call(rpc.HeartbeatRequest(group=group, client_type=pb.SIMPLE_CONSUMER))
                for topic in self.record.topics:
                    for queue in await self._queues(topic):
                        if not stop.is_set() and await self._receive(queue, handle):
                            on_joined()
                await trio.sleep(0.5)
            nursery.cancel_scope.cancel()

    async def _queues(self, topic: str) -> list[pb.MessageQueue]:
        endpoints = pb.Endpoints(scheme=pb.IPv4, addresses=[pb.Address(host="10.0.2.9", port=8081)])
        request = rpc.QueryRouteRequest(topic=pb.Resource(name=topic), endpoints=endpoints)
        readable = {
            queue.broker.name: queue
            for response in await self._call(request)
            for queue in response.message_queues
            if queue.permission in (pb.READ, pb.READ_WRITE)
        }
        return list(readable.values())

    async def _receive(
        self, queue: pb.MessageQueue, handle: Callable[[Run], Awaitable[None]]
    ) -> bool:
        record = self.record
        request = rpc.ReceiveMessageRequest(
            group=pb.Resource(name=record.group),
            message_queue=queue,
            filter_expression=self.expression,
            batch_size=1,
            invisible_duration=timedelta(seconds=record.lease_s),
            long_polling_timeout=timedelta(seconds=POLL_S),
            attempt_id=f"{record.name}-{record.began_s}-{next(self._attempt_ids)}",
        )
        requested_s = trio.current_time()
        responses = await self._call(request, POLL_S)
        for message in (response.message for response in responses if response.HasField("message")):
            text = message.system_properties.receipt_handle
            lease = decode_receipt(text, group=record.group, topic=queue.topic.name).handle
            place = Place(
                queue=str(Queue(queue.topic.name, lease.broker_name, lease.queue_id)),
                offset=lease.offset,
                stored_ms=message.system_properties.store_timestamp.ToMilliseconds(),
            )
            run = Run(
                consumer=record,
                message=message.body.decode(),
                is_dead_letter=queue.topic.name.startswith(DEAD_LETTERS),
                broker=lease.broker_name,
                place=place,
                attempt=message.system_properties.delivery_attempt,
                began_s=trio.current_time(),
            )
            await handle(run)
            has_succeeded = bool(await self._call(self._report(run, message)))
            if run.outcome == "ack":
                # A broker also responds with success if the lease has expired.
                if has_succeeded and trio.current_time() < requested_s + record.lease_s:
                    run.confirmed_s = trio.current_time()
                await self._receive(queue, handle)
        return bool(responses)

    def _report(self, run: Run, message: pb.Message) -> object:
        handle, message_id = (
            message.system_properties.receipt_handle,
            message.system_properties.message_id,
        )
        names: dict[str, Any] = {
            "group": pb.Resource(name=self.record.group),
            "topic": message.topic,
        }
        if run.outcome == "ack":
            entry = rpc.AckMessageEntry(receipt_handle=handle, message_id=message_id)
            return rpc.AckMessageRequest(entries=[entry], **names)
        names |= {"receipt_handle": handle, "message_id": message_id}
        if run.outcome == "reject":
            return rpc.ForwardMessageToDeadLetterQueueRequest(**names)
        delay = timedelta(seconds=run.retry_after_s or 10)
        return rpc.ChangeInvisibleDurationRequest(invisible_duration=delay, **names)

    # Any: the generated message classes have no common type that names their fields.
    async def _call(self, request: object, wait_s: float = 0.0) -> list[Any]:
        return await self.proxy.call(self.record.name, request, wait_s)
