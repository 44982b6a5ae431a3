"""Validates requests for lite topics, and presents a client's lite topics as queues to search.

A lite pop is an ordered pop (see `operation`) whose queues are lite topics.
"""

from collections.abc import Iterable, Iterator
from itertools import chain

from attrs import define, field

from dledger_py.broker.consume_checks import MessageFilter, check_readable, consuming_group
from dledger_py.broker.errors import GroupNotFound, InvalidParameter
from dledger_py.broker.pop.lite_clients import CLIENT_ID_MAX, LiteClients
from dledger_py.broker.pop.lite_requests import lite_client_id
from dledger_py.broker.pop.queues import PopQueues, check_message_count
from dledger_py.broker.pop.selected import QueueQuery
from dledger_py.broker.produce.message_types import LITE, topic_type
from dledger_py.broker.state.lite_subscriptions import LiteClient
from dledger_py.broker.state.lite_topics import LiteTopic
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.remoting.commands.attribute_names import LITE_PARENT, MESSAGE_TYPE
from dledger_py.remoting.commands.lite import lite_queue_name
from dledger_py.remoting.commands.pop import (
    FROM_FIRST,
    Notification,
    Origin,
    PeekMessage,
    PopMessage,
)


def check_lite_consumer(state: ReplicatedState, group: str, client_id: str, parent: str) -> None:
    """Check that a client may consume the lite topics of a parent.

    **Raises** `Refused` if it may not.
    """
    if not 0 < len(client_id) <= CLIENT_ID_MAX:
        raise InvalidParameter(
            f"clientId must have 1 to {CLIENT_ID_MAX} characters, got {len(client_id)}"
        )
    check_readable(state, parent, None, verb="popping")
    if topic_type(state.topics.get(parent)) != LITE:
        raise InvalidParameter(
            f"topic {parent!r} cannot have lite topics; set its attribute {MESSAGE_TYPE} to {LITE}"
        )
    config = consuming_group(state, group)
    advice = f"set the group's attribute {LITE_PARENT} to {parent}"
    if config is None:
        raise GroupNotFound(group, f"create the group, and {advice}")
    if config.options.lite_parent != parent:
        raise InvalidParameter(
            f"consumer group {group!r} is not bound to topic {parent!r}; {advice}"
        )


@define(eq=False)
class LiteQueues(PopQueues):
    """Determines which lite topics a client can pop from."""

    clients: LiteClients = field(kw_only=True)

    def check(
        self, request: PopMessage | PeekMessage | Notification, max_msg_nums: int = 1
    ) -> None:
        check_message_count(max_msg_nums)
        client_id = lite_client_id(request) or ""
        check_lite_consumer(self.broker.state, request.consumer_group, client_id, request.topic)

    def knows(self, request: PopMessage) -> bool:
        state = self.broker.state
        is_bound = state.groups.options(request.consumer_group).lite_parent == request.topic
        return is_bound and topic_type(state.topics.get(request.topic)) == LITE

    def has_lost(self, request: PopMessage, group_queues: Iterable[GroupQueue]) -> bool:
        """Check whether a subscription has ended while the messages were being leased or read."""
        client, parent = (request.consumer_group, lite_client_id(request) or ""), request.topic
        return not all(
            self._is_subscribed(client, parent, _lite_name(group_queue, parent))
            for group_queue in group_queues
        )

    def _is_subscribed(self, client: LiteClient, parent: str, name: str) -> bool:
        state = self.broker.state
        is_wildcard = state.groups.options(client[0]).is_wildcard
        return is_wildcard or name in state.lite_subscriptions.names(client, parent)

    def queries(
        self, request: PopMessage | PeekMessage | Notification, message_filter: MessageFilter
    ) -> Iterator[QueueQuery]:
        assert not isinstance(request, PeekMessage)
        group, parent = request.consumer_group, request.topic
        client = (group, lite_client_id(request) or "")
        repeated = self._repeated(client, parent, request.attempt_id or "")
        others = (
            item for item in self.clients.unfinished(client, parent) if item[0] not in repeated
        )
        for name, row in chain(repeated.items(), others):
            yield QueueQuery(
                group_queue=(group, lite_queue_name(parent, name), row.queue_id),
                origin=Origin.TOPIC,
                message_filter=None,
                init_mode=FROM_FIRST,
                ordered=True,
                attempt_id=request.attempt_id or "",
            )

    def _repeated(self, client: LiteClient, parent: str, attempt_id: str) -> dict[str, LiteTopic]:
        """Return the client's lite topics that an earlier pop with this attempt id received.

        They are searched first. Otherwise the repeated pop could fill its response from other lite
        topics, and these would stay blocked until their invisible time expired.
        """
        state, group = self.broker.state, client[0]
        repeated = {}
        for group_queue in state.pops.lite_queues_of_attempt(attempt_id):
            name = _lite_name(group_queue, parent)
            is_subscribed = self._is_subscribed(client, parent, name)
            row = state.lite_topics.get(parent, name)
            if group_queue[0] == group and is_subscribed and row is not None:
                repeated[name] = row
        return repeated

    def count_left(self, request: PopMessage | PeekMessage, message_filter: MessageFilter) -> int:
        return 0  # The response to a lite pop has no such count.


def _lite_name(group_queue: GroupQueue, parent: str) -> str:
    return group_queue[1].removeprefix(lite_queue_name(parent, ""))
