"""Handles QueryAssignment.

Every push consumer in a group is assigned all queues, because the brokers distribute the messages
among the consumers.

Source: RocketMQ's RouteActivity.java.
"""

from attrs import define

from dledger_py.access.permissions import SUB
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.lite_groups import lite_parent
from dledger_py.proxy.metadata import Topic
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.route_handler import check_repeated_fields
from dledger_py.proxy.statuses import OK, ProxyError
from dledger_py.remoting.commands.pop import ANY_QUEUE
from dledger_py.remoting.commands.routes import QueueData
from dledger_py.remoting.commands.topics import PERM_READ, PERM_WRITE


@define(eq=False)
class QueryAssignmentHandler:
    """Reports which queues a push consumer should receive from."""

    proxy: ProxyContext

    async def query(
        self, caller: Caller, request: rpc.QueryAssignmentRequest
    ) -> rpc.QueryAssignmentResponse:
        """Return one assignment per broker group, or one per queue for a FIFO consumer group.

        A lite group is never assigned single queues, because it consumes lite topics instead.
        """
        self.proxy.sessions.check_supported(caller)
        name, group = caller.topic(request.topic, SUB), caller.group(request.group)
        check_repeated_fields(request.topic, request.endpoints)
        queues = readable_queues(await self.proxy.metadata.topic(name))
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


def readable_queues(topic: Topic) -> dict[str, QueueData]:
    """Return the topic's readable queues, keyed by broker group.

    **Raises** ProxyError if there are none.
    """
    queues = {
        broker: data
        for broker, data in topic.queues.items()
        if data.perm & PERM_READ and data.read_queue_nums
    }
    if not queues:
        raise ProxyError(pb.FORBIDDEN, "no readable queue")
    return queues
