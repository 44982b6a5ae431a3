"""Requests for server-side rebalancing, in which the broker assigns queues to consumers.

If the broker rejects an assignment query, the consumer keeps its current queues. Operators choose,
for each consumer group and topic, whether messages are pulled or popped.

Source: docs/internals/protocol/transactions-delays-pop.md; QueryAssignmentProcessor.java.
"""

from collections.abc import Mapping

from attrs import Factory, frozen

from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request


@frozen(kw_only=True)
class QueryAssignment(Request[None]):
    """Get the queues that are assigned to a consumer. The request body is an `AssignmentQuery`,
    and the response body is an `Assignments`. Code 400.
    """

    code = RequestCode.QUERY_ASSIGNMENT


@frozen(kw_only=True)
class AssignmentQuery:
    """Identifies the consumer and its assignment strategy, which is AVG or AVG_BY_CIRCLE."""

    topic: str
    consumer_group: str
    client_id: str
    strategy_name: str = "AVG"
    message_model: MessageModel = MessageModel.CLUSTERING


@frozen(kw_only=True)
class Assignment:
    """An assigned queue and its consumption mode, which is `PULL` or `POP`.

    In pop mode, queue id -1 means all of the topic's queues on the named broker.
    """

    message_queue: MessageQueue
    mode: str = "PULL"


@frozen(kw_only=True)
class Assignments:
    """The queues that are assigned to a consumer.

    The list is None if the broker is temporarily unable to compute the assignment. The consumer
    then keeps its current queues.
    """

    message_queue_assignments: tuple[Assignment, ...] | None = None


@frozen(kw_only=True)
class SetRequestMode(Request[None]):
    """Set whether a consumer group consumes a topic in pull mode or pop mode. The request body is a
    `RequestMode`. Code 401.
    """

    code = RequestCode.SET_MESSAGE_REQUEST_MODE


@frozen(kw_only=True)
class RequestMode:
    """The consumption mode of a consumer group for one topic.

    In pop mode, each consumer also shares the queues of the next `pop_share_queue_num` consumers.
    Every consumer gets every queue if that number is 0 or less, or is large enough to include all
    the other consumers.
    """

    topic: str
    consumer_group: str
    mode: str = "PULL"
    pop_share_queue_num: int = 0


@frozen(kw_only=True)
class GetRequestModes(Request[None]):
    """Get all configured consumption modes. The response body is a `RequestModes`. Code 402."""

    code = RequestCode.GET_ALL_MESSAGE_REQUEST_MODE


@frozen(kw_only=True)
class RequestModes:
    """The consumption modes, keyed by topic and then by consumer group."""

    message_request_mode_map: Mapping[str, Mapping[str, RequestMode]] = Factory(dict)
