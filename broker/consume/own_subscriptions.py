"""Decides what a pull may read if its group's consumers differ, or have differed recently.

Apache's push consumers send no subscription with a pull, and drop the messages whose tags they do
not have. The group's latest subscription may be another consumer's, so such a pull gets the filter
from its own consumer's heartbeat. If that consumer is unknown, the pull waits for the heartbeat.

Services with different topics each read their group's one retry topic. A consumer passes another
service's retry only after the group's offset has passed it. If that service is away,
`stranded_retries` moves its retries out of the way.

See also: `reserved_messages`, and `clients.active_consumers`.
"""

from typing import Final

from attrs import frozen

from dledger_py.access.forwarding import BORN_HOST
from dledger_py.broker.clients.active_consumers import retried_topics, waiting_push_consumers
from dledger_py.broker.clients.filter_terms import intended_terms, terms_of
from dledger_py.broker.clients.subscriptions import Consumer
from dledger_py.broker.consume.reserved_messages import (
    Reserved,
    reserved_by_filters,
    reserved_retries,
)
from dledger_py.broker.consume.retry_filters import own_retries_filter
from dledger_py.broker.consume_checks import MessageFilter, filter_of, is_by_tag
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ExpressionUnreadable, FilterMissing, NotPermitted
from dledger_py.broker.filters.sql import SqlFilter
from dledger_py.broker.message_access import matches
from dledger_py.broker.state import names
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.remoting.commands.heartbeats import SQL_EXPRESSION, TAG_EXPRESSION
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, MAY_SUSPEND, PullMessage
from dledger_py.remoting.router import RequestContext


@frozen
class OwnSubscription:
    """The filter of one pull, and the messages at which the pull must stop."""

    message_filter: MessageFilter
    reserved: Reserved | None = None


_NOTHING: Final = SqlFilter("nothing", lambda _properties: False)
_EVERYTHING: Final = SqlFilter("everything", lambda _properties: True)

WAITING: Final = OwnSubscription(_NOTHING, Reserved(_NOTHING, _EVERYTHING))
"""A pull that must stop at the first message, whatever it is."""


def may_differ(broker: BrokerContext, name: str) -> bool:
    """Check whether a group's consumers may have different filters. Every pull calls this."""
    group = broker.client_table.consumer_group(name)
    if group is not None and not group.consumer_subscriptions.are_alike:
        return True
    if group is not None and group.consumer_subscriptions.has_suspicious_filter:
        return True
    return name in broker.state.group_tags.by_group


def own_subscription(
    broker: BrokerContext, request: PullMessage, context: RequestContext
) -> OwnSubscription:
    """Return what a pull may read. **Raises** `Refused` if its filter is invalid."""
    name, topic = request.consumer_group, request.topic
    group = broker.client_table.consumer_group(name)
    address = context.frame.fields.get(BORN_HOST)
    puller = group.sender_of(context.connection, address) if group else None
    if group is not None and puller in waiting_push_consumers(broker.state, group):
        return WAITING
    if names.is_retry_topic(topic):
        return _own_retries(broker, request, puller)
    if request.sys_flag & CARRIES_SUBSCRIPTION:
        expression, is_sql = request.subscription or "", not is_by_tag(request.expression_type)
        message_filter = filter_of(request.expression_type, expression)
    elif puller is not None and topic in puller.filters:
        expression, is_sql = puller.filters[topic], topic in puller.sql_topics
        if puller.is_broadcasting:
            check_may_broadcast(broker.state.groups.get(name))
        try:
            message_filter = filter_of(SQL_EXPRESSION if is_sql else TAG_EXPRESSION, expression)
        except ExpressionUnreadable as error:
            raise FilterMissing(name, topic, error.remark) from error
    else:
        return WAITING
    if puller is not None and puller.is_broadcasting:
        return OwnSubscription(message_filter)
    asker = None if address else puller  # Clients behind a balancer can share an address.
    intended = frozenset[str]() if is_sql else intended_terms(expression)
    reserved = reserved_by_filters(
        terms_of(expression, is_sql=is_sql),
        message_filter if isinstance(message_filter, SqlFilter) else None,
        broker.tags_in_force.terms(name, topic, asker=asker) | intended,
    )
    return OwnSubscription(message_filter, reserved)


def check_may_broadcast(settings: GroupConfig | None) -> None:
    """**Raises** `NotPermitted` if a group's settings forbid broadcasting consumers."""
    if settings is not None and not settings.consume_broadcast_enable:
        raise NotPermitted(f"broadcast consumption is disabled for consumer group {settings.name}")


def _own_retries(
    broker: BrokerContext, request: PullMessage, puller: Consumer | None
) -> OwnSubscription:
    state, name = broker.state, request.consumer_group
    retry_filter: MessageFilter = own_retries_filter(state, name, request.topic)
    if retry_filter is None and request.sys_flag & CARRIES_SUBSCRIPTION:
        retry_filter = filter_of(request.expression_type, request.subscription)
    if request.topic != names.retry_topic_name(name):
        return OwnSubscription(retry_filter)
    topics = retried_topics(state, name, broker.client_table.consumer_group(name))
    if puller is None:
        is_tool = request.sys_flag & CARRIES_SUBSCRIPTION and not request.sys_flag & MAY_SUSPEND
        return OwnSubscription(retry_filter) if is_tool or len(topics) < 2 else WAITING
    if not puller.filters or not (other_topics := topics - puller.filters.keys()):
        return OwnSubscription(retry_filter)
    committed_offset = state.offsets.get(name, request.topic, request.queue_id) or 0
    reserved = reserved_retries(other_topics, committed_offset)
    own_filter = SqlFilter(
        f"{retry_filter} and {reserved.own.text}",
        lambda properties: matches(retry_filter, properties) and reserved.own.matches(properties),
    )
    return OwnSubscription(own_filter, reserved)


def is_behind_another_service(broker: BrokerContext, key: GroupQueue, offset: int) -> bool:
    """Check whether a consumer's commit would undo another service's progress in the retry topic.

    Each service repeats its own offset while it waits for the other's.
    """
    name, topic, _queue_id = key
    if not topic.startswith(names.RETRY_PREFIX):
        return False
    if (committed_offset := broker.state.offsets.get(*key)) is None or offset > committed_offset:
        return False
    group = broker.client_table.consumer_group(name)
    topics = retried_topics(broker.state, name, group)
    consumers = group.consumer_subscriptions.clustering() if group else ()
    return any(c.reads_retries and topics - c.filters.keys() for c in consumers)
