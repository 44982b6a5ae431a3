"""Handles the request that unsubscribes a consumer group from one topic.

See also: docs/decisions/subscriptions.md.
"""

from collections.abc import Iterable
from typing import Any

from attrs import define

from dledger_py.broker.admin.quota_changes import authorise, propose_authorised
from dledger_py.broker.consume import retry_topics
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.retention.sizes import stored_messages
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.offsets import Unsubscribe
from dledger_py.broker.state.commands.topics_and_groups import DeleteTopic
from dledger_py.remoting.commands.groups import UnsubscribeGroup, UnsubscribePreview
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response, handles


@define(eq=False)
class UnsubscribeHandler:
    """Handles requests to unsubscribe a consumer group (code 59120)."""

    broker: BrokerContext

    @handles(UnsubscribeGroup)
    def unsubscribe(
        self, request: UnsubscribeGroup, context: RequestContext
    ) -> Response[UnsubscribePreview] | DeferredResponse[Any]:
        """Delete the group's subscription to the topic, its position, and its pop retries there.

        Neither the group nor the topic has to exist.
        """
        broker, group, topic = self.broker, request.consumer_group, request.topic
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        self._check(group, topic)
        own_retries = retry_topics.of_group(broker.state, group)
        retries = [
            name for name in names.pop_retry_topic_names(group, topic) if name in own_retries
        ]
        now_ms = broker.now_ms()
        deletions = [DeleteTopic(stamped_ms=now_ms, name=name) for name in retries]
        if not request.check_only:
            command = Unsubscribe(stamped_ms=now_ms, group=group, topic=topic)
            return propose_authorised(broker, [command, *deletions], context)
        authorise(broker, deletions, context)
        is_subscribed = group in broker.state.subscribed_groups(topic)
        return Response(
            UnsubscribePreview(
                is_subscribed=is_subscribed or bool(retries),
                unconsumed_messages=self._count_unconsumed(
                    group, [topic, *retries] if is_subscribed else retries
                ),
            )
        )

    def _check(self, group: str, topic: str) -> None:
        """Check that the subscription can end. **Raises** Refused otherwise."""
        state = self.broker.state
        if names.is_retry_topic(topic) and names.group_of_retry_topic(topic) == group:
            raise InvalidParameter(
                f"consumer group {group!r:.130} always reads its own retry topics; to discard the "
                "retries, use skipAccumulatedMessage"
            )
        if error := names.group_name_error(group) or names.topic_name_error(topic):
            raise InvalidParameter(error)
        if state.groups.options(group).lite_parent == topic:
            raise InvalidParameter(
                f"lite group {group!r} is bound to topic {topic!r}; delete the group instead"
            )
        online = self.broker.client_table.consumer_group(group)
        if online is not None and online.consumes(topic):
            raise Refused(
                f"consumers of group {group!r} still subscribe to topic {topic!r}, and would "
                "subscribe the group again; stop them or remove the topic from them first"
            )

    def _count_unconsumed(self, group: str, topics: Iterable[str]) -> int:
        """Count the stored messages that the group has not received or has not acknowledged."""
        state, count = self.broker.state, 0
        for topic in topics:
            for queue_id, end in state.queues.ends(topic).items():
                start = state.offsets.get(group, topic, queue_id) or 0
                if (popped := state.pops.get((group, topic, queue_id))) is not None:
                    start = min(popped.order.deferred.values(), default=popped.next_offset)
                    count += popped.in_flight
                count += stored_messages(self.broker, topic, queue_id, (min(start, end), end))
        return count
