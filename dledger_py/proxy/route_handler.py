"""Handles QueryRoute and QueryAssignment.

Every queue in a response has broker id 0, and its endpoints are copied from the client's request.
A route therefore does not change when the leader changes, and a client that is configured with
several proxies keeps using all of them.

Source: RocketMQ's RouteActivity.java.
"""

from typing import Final

from attrs import define

from dledger_py.access.permissions import PUB, SUB
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.lite_groups import lite_parent
from dledger_py.proxy.metadata import MIXED
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import OK, ProxyError
from dledger_py.remoting.commands.pop import ANY_QUEUE
from dledger_py.remoting.commands.routes import QueueData
from dledger_py.remoting.commands.topic_permissions import PERM_READ, PERM_WRITE

REPEATED_FIELDS_BYTES_MAX: Final = 4096
"""The size limit for the topic and endpoints, which the response repeats for each queue."""


_ACCEPTED_TYPES: Final = {
    "NORMAL": [pb.NORMAL],
    "FIFO": [pb.FIFO],
    "DELAY": [pb.DELAY],
    "TRANSACTION": [pb.TRANSACTION],
    "LITE": [pb.LITE],
    "PRIORITY": [pb.PRIORITY],
    MIXED: [pb.NORMAL, pb.FIFO, pb.DELAY, pb.TRANSACTION],
}
"""The message types to advertise for each topic type.

Java producers and consumers fail to start if a route lists an unsupported type. Clients before 5.2
support only the four types that are listed for `MIXED`, and no client supports
`MESSAGE_TYPE_UNSPECIFIED`.
"""


@define(eq=False)
class RouteHandler:
    """Reports the queues of a topic to clients."""

    proxy: ProxyContext

    async def query_route(
        self, caller: Caller, request: rpc.QueryRouteRequest
    ) -> rpc.QueryRouteResponse:
        """Return the route of a topic.

        **Raises** ProxyError if the topic is invalid, unknown or not accessible to the caller.
        """
        name = caller.topic(request.topic, PUB + SUB)
        _check_repeated_fields(request.topic, request.endpoints)
        topic = await self.proxy.metadata.current_topic(name)
        accepted_types = _ACCEPTED_TYPES.get(topic.message_type, [])
        response = rpc.QueryRouteResponse(status=OK)
        for broker, data in topic.queues.items():
            for queue_id, permission in enumerate(_permissions(data)):
                response.message_queues.add(
                    topic=request.topic,
                    id=queue_id,
                    permission=permission,
                    broker=pb.Broker(name=broker, endpoints=request.endpoints),
                    accept_message_types=accepted_types,
                )
        return response

    async def query_assignment(
        self, caller: Caller, request: rpc.QueryAssignmentRequest
    ) -> rpc.QueryAssignmentResponse:
        """Return one assignment per broker group, or one per queue for a FIFO consumer group.

        Every push consumer in a group is assigned all queues, because the brokers distribute the
        messages among the consumers. A lite group is never assigned single queues, because it
        consumes lite topics instead.
        """
        self.proxy.sessions.check_supported(caller)
        name, group = caller.topic(request.topic, SUB), caller.group(request.group)
        _check_repeated_fields(request.topic, request.endpoints)
        queues = (await self.proxy.metadata.topic(name)).readable_queues()
        config = await self.proxy.metadata.group(group)
        is_fifo = config.consume_message_orderly and not lite_parent(config)
        response = rpc.QueryAssignmentResponse(status=OK)
        for broker, data in queues.items():
            for queue_id in range(data.read_queue_nums) if is_fifo else [ANY_QUEUE]:
                queue = pb.MessageQueue(
                    topic=request.topic,
                    id=queue_id,
                    permission=pb.READ_WRITE if data.perm & PERM_WRITE else pb.READ,
                    broker=pb.Broker(name=broker, endpoints=request.endpoints),
                )
                response.assignments.add(message_queue=queue)
        return response


def _check_repeated_fields(topic: pb.Resource, endpoints: pb.Endpoints) -> None:
    """Check the size of the request fields that the response repeats for each queue.

    **Raises** ProxyError if they are too large.
    """
    if topic.ByteSize() + endpoints.ByteSize() > REPEATED_FIELDS_BYTES_MAX:
        raise ProxyError(
            pb.ILLEGAL_ACCESS_POINT, f"topic and endpoints exceed {REPEATED_FIELDS_BYTES_MAX} bytes"
        )


def _permissions(data: QueueData) -> list[pb.Permission]:
    """Return the permission of each queue, indexed by queue id."""
    read_count = data.read_queue_nums if data.perm & PERM_READ else 0
    write_count = data.write_queue_nums if data.perm & PERM_WRITE else 0
    if not (read_count or write_count):
        return [pb.NONE] * max(1, data.read_queue_nums, data.write_queue_nums)
    shared_count = min(read_count, write_count)
    return (
        [pb.READ_WRITE] * shared_count
        + [pb.READ] * (read_count - shared_count)
        + [pb.WRITE] * (write_count - shared_count)
    )
