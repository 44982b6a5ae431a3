"""QueryRoute.

Every queue has the endpoints that the client asked with, and broker id 0. So a route does not
change with the leader, and a client that names several proxies keeps all of them.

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

ECHOED_BYTES_MAX: Final = 4096  # an answer repeats them for each queue

_ACCEPTED: Final = {
    "NORMAL": [pb.NORMAL],
    "FIFO": [pb.FIFO],
    "DELAY": [pb.DELAY],
    "TRANSACTION": [pb.TRANSACTION],
    MIXED: [pb.NORMAL, pb.FIFO, pb.DELAY, pb.TRANSACTION],
}
"""Java clients, consumers too, fail to start if a route lists a type that they do not know. Those
before 5.2 know only these four, and none knows `MESSAGE_TYPE_UNSPECIFIED`."""


@define(eq=False)
class RouteHandler:
    """Tells clients the queues of topics."""

    proxy: ProxyContext

    async def query(self, caller: Caller, request: rpc.QueryRouteRequest) -> rpc.QueryRouteResponse:
        """**Raises** ProxyError."""
        name = caller.topic(request.topic, PUB + SUB)
        check_echoed(request.topic, request.endpoints)
        topic = await self.proxy.metadata.current_topic(name)
        accepted = _ACCEPTED.get(topic.message_type, [])
        response = rpc.QueryRouteResponse(status=OK)
        for broker, data in topic.queues.items():
            for queue_id, permission in enumerate(_permissions(data)):
                response.message_queues.add(
                    topic=request.topic,
                    id=queue_id,
                    permission=permission,
                    broker=pb.Broker(name=broker, endpoints=request.endpoints),
                    accept_message_types=accepted,
                )
        return response


def check_echoed(topic: pb.Resource, endpoints: pb.Endpoints) -> None:
    """**Raises** ProxyError if they are too large to be repeated for each queue."""
    if topic.ByteSize() + endpoints.ByteSize() > ECHOED_BYTES_MAX:
        raise ProxyError(
            pb.ILLEGAL_ACCESS_POINT, f"topic and endpoints exceed {ECHOED_BYTES_MAX} bytes"
        )


def _permissions(data: QueueData) -> list[pb.Permission]:
    """By queue id."""
    readable = data.read_queue_nums if data.perm & PERM_READ else 0
    writable = data.write_queue_nums if data.perm & PERM_WRITE else 0
    if not (readable or writable):
        return [pb.NONE] * max(1, data.read_queue_nums, data.write_queue_nums)
    both = min(readable, writable)
    return [pb.READ_WRITE] * both + [pb.READ] * (readable - both) + [pb.WRITE] * (writable - both)
