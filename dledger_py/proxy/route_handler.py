"""Handles QueryRoute.

Every queue in the response has broker id 0, and its endpoints are copied from the client's request.
A route therefore does not change when the leader changes, and a client that is configured with
several proxies keeps using all of them.

Source: RocketMQ's RouteActivity.java.
"""

from typing import Final

from attrs import define

from dledger_py.access.permissions import PUB, SUB
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.metadata import MIXED
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import OK, ProxyError
from dledger_py.remoting.commands.routes import QueueData
from dledger_py.remoting.commands.topics import PERM_READ, PERM_WRITE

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

    async def query(self, caller: Caller, request: rpc.QueryRouteRequest) -> rpc.QueryRouteResponse:
        """Return the route of a topic.

        **Raises** ProxyError if the topic is invalid, unknown or not accessible to the caller.
        """
        name = caller.topic(request.topic, PUB + SUB)
        check_repeated_fields(request.topic, request.endpoints)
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


def check_repeated_fields(topic: pb.Resource, endpoints: pb.Endpoints) -> None:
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
