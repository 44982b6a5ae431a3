"""Handles broker-side queue assignment and request modes.

The request mode determines whether a consumer group pulls or pops a topic.

Any member can compute an assignment from the replicated request modes and its own table of
connected clients. The queues of other broker groups come from the name servers. If the member
does not know the client yet, or no name server responds, the response is empty and the client keeps
its current queues.

In pull mode the broker computes the same assignment as a consumer would, so a consumer group can
mix broker-side and client-side assignment.

Source: docs/internals/protocol/transactions-delays-pop.md; QueryAssignmentProcessor.java.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from attrs import define

from dledger_py.broker.clients.active_consumers import sharing_ids
from dledger_py.broker.consume.topic_queues import TopicQueues
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import NotPermitted
from dledger_py.broker.state import names
from dledger_py.broker.state.commands import pops as commands
from dledger_py.broker.state.request_modes import POP
from dledger_py.broker.state.request_modes import RequestMode as Mode
from dledger_py.client.consume.rebalance import allocate_evenly
from dledger_py.client.queues import Queue
from dledger_py.remoting.commands.assignments import (
    Assignment,
    AssignmentQuery,
    Assignments,
    GetRequestModes,
    QueryAssignment,
    RequestMode,
    RequestModes,
    SetRequestMode,
)
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.pop import ANY_QUEUE
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles

_DEFAULT_MODE: Final = Mode()


@define(eq=False)
class AssignmentHandler:
    """Handles requests for queue assignments and request modes (codes 400 to 402)."""

    broker: BrokerContext
    topic_queues: TopicQueues

    @handles(QueryAssignment)
    async def assignment(self, request: QueryAssignment, context: RequestContext) -> Response[None]:
        """Return the queues of a topic that are assigned to the client."""
        query = decode_body(AssignmentQuery, context.frame.body)
        mode = (
            self.broker.state.request_modes.get(query.topic, query.consumer_group) or _DEFAULT_MODE
        )
        queues = await self.topic_queues.of(query.topic)
        assigned_queues = None if queues is None else self._assigned_queues(query, queues, mode)
        if assigned_queues is None:
            return Response(body=encode_body(Assignments()))
        assignments = tuple(
            Assignment(
                message_queue=MessageQueue(
                    topic=queue.topic, broker_name=queue.broker, queue_id=queue.queue_id
                ),
                mode=mode.mode,
            )
            for queue in dict.fromkeys(assigned_queues)
        )
        return Response(body=encode_body(Assignments(message_queue_assignments=assignments)))

    @handles(SetRequestMode)
    def set_mode(
        self, request: SetRequestMode, context: RequestContext
    ) -> Response[Any] | DeferredResponse[Any]:
        """Set whether a consumer group pulls or pops a topic.

        The consumers switch to the new mode the next time they request their assignment.
        """
        if not self.broker.leadership.leads:
            return self.broker.leadership.relay(context)
        request_mode = decode_body(RequestMode, context.frame.body)
        if names.is_retry_topic(request_mode.topic):
            raise NotPermitted("retry topic is not allowed to set mode")
        command = commands.SetRequestMode(
            stamped_ms=self.broker.now_ms(),
            topic=request_mode.topic,
            group=request_mode.consumer_group,
            mode=request_mode.mode,
            pop_share_queues=request_mode.pop_share_queue_num,
        )
        return self.broker.proposer.propose_and_respond([command], context)

    @handles(GetRequestModes)
    def modes(self, request: GetRequestModes, context: RequestContext) -> Response[None]:
        """Return all request modes that have been set."""
        table: dict[str, dict[str, RequestMode]] = {}
        for topic, group, mode, share_count in self.broker.state.request_modes.state():
            table.setdefault(topic, {})[group] = RequestMode(
                topic=topic, consumer_group=group, mode=mode, pop_share_queue_num=share_count
            )
        return Response(body=encode_body(RequestModes(message_request_mode_map=table)))

    def _assigned_queues(
        self, query: AssignmentQuery, queues: Sequence[Queue], mode: Mode
    ) -> Sequence[Queue] | None:
        """Return the client's queues, or None if they cannot be determined."""
        if query.message_model is MessageModel.BROADCASTING:
            return queues
        group = self.broker.client_table.consumer_group(query.consumer_group)
        asker = group.consumer_subscriptions.of(query.client_id) if group else None
        if group is None or asker is None:
            return None
        if not (consumers := sharing_ids(self.broker.state, group, asker)):
            return ()
        if query.client_id not in consumers:
            return None
        strategy = _STRATEGIES.get(query.strategy_name)
        if strategy is None:
            return None
        if mode.mode == POP:
            return assign_pop_queues(
                queues, consumers, query.client_id, mode.pop_share_queues, strategy
            )
        return strategy(queues, consumers, query.client_id)


AllocationStrategy = Callable[[Sequence[Queue], Sequence[str], str], Sequence[Queue]]


def assign_pop_queues(
    queues: Sequence[Queue],
    consumers: Sequence[str],
    consumer: str,
    share_count: int,
    strategy: AllocationStrategy,
) -> Sequence[Queue]:
    """Return the queues that a consumer should pop.

    A consumer pops its own queues and those of the next `share_count` consumers, so that a slow
    consumer does not delay the messages in its queues. If `share_count` covers the whole group,
    every consumer pops from all queues.
    """
    if share_count <= 0 or share_count >= len(consumers) - 1:
        return [Queue(queue.topic, queue.broker, ANY_QUEUE) for queue in queues]
    index = consumers.index(consumer)
    if len(consumers) > len(queues):  # Every consumer gets a queue, even if it has to share it.
        return [sorted(queues)[index % len(queues)]] if queues else []
    ring = (*consumers, *consumers)
    return [
        queue
        for other in ring[index : index + share_count + 1]
        for queue in strategy(queues, consumers, other)
    ]


def _allocate_evenly(
    queues: Sequence[Queue], consumers: Sequence[str], consumer: str
) -> Sequence[Queue]:
    return allocate_evenly(queues, consumers, consumer) or ()


def _allocate_round_robin(
    queues: Sequence[Queue], consumers: Sequence[str], consumer: str
) -> Sequence[Queue]:
    return sorted(queues)[consumers.index(consumer) :: len(consumers)]


_STRATEGIES: Final[dict[str, AllocationStrategy]] = {
    "AVG": _allocate_evenly,
    "AVG_BY_CIRCLE": _allocate_round_robin,
}
