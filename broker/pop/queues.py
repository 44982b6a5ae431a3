"""Validates pop requests and determines which queues to search."""

import math
import random
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from attrs import define

from dledger_py.access.forwarding import BORN_HOST
from dledger_py.broker.clients.active_consumers import pushed_topics
from dledger_py.broker.clients.client_table import RECONNECT_GRACE_MS
from dledger_py.broker.clients.filter_terms import intended_terms, is_tag, tags_of, terms_of
from dledger_py.broker.clients.group_creation import ensure_group, exists_or_can_be_created
from dledger_py.broker.consume.long_polls import ANY_QUEUE
from dledger_py.broker.consume.reserved_messages import Reserved, reserved_by_filters
from dledger_py.broker.consume.retry_filters import own_retries_filter
from dledger_py.broker.consume_checks import (
    MessageFilter,
    check_readable,
    consuming_group,
    filter_of,
    is_by_tag,
)
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    GroupNotFound,
    InvalidParameter,
)
from dledger_py.broker.filters.sql import SqlFilter
from dledger_py.broker.pop.invisible_time import check_invisible_time
from dledger_py.broker.pop.other_tags import OtherTags
from dledger_py.broker.pop.retry_queues import FIRST_PRIORITY, SUSPECTS
from dledger_py.broker.pop.selected import QueueQuery
from dledger_py.broker.pop.selection import PopSelection
from dledger_py.broker.produce.message_types import PRIORITY, topic_type
from dledger_py.broker.state import names
from dledger_py.broker.state.feature_level import FAIR_POPS
from dledger_py.broker.state.names import DERIVED_TOPIC_LENGTH_MAX
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.state.positions import needs_subscription
from dledger_py.remoting.commands.pop import (
    FROM_FIRST,
    Notification,
    Origin,
    PeekMessage,
    PopMessage,
    parse_group_tags,
)
from dledger_py.remoting.router import RequestContext
from dledger_py.remoting.wire.schema import Malformed

MESSAGES_MAX: Final = 32
"""The maximum number of messages per pop, as in RocketMQ."""


COUNTED_QUEUES_MAX: Final = 4_096
"""The maximum number of queues to examine when counting the remaining messages. Examining this many
takes a few milliseconds. A topic can have up to 65,536 queues.
"""

ATTEMPT_ID_MAX: Final = 256
"""The maximum length of an attempt id in characters. The id is stored with the queue."""

RETRIES_FIRST_RATIO: Final = 5
"""One pop in every `RETRIES_FIRST_RATIO` searches the retry topic before the main topic.

This ensures that neither topic starves the other.
"""


def check_message_count(count: int) -> None:
    """Check the number of messages that a pop requests. **Raises** `InvalidParameter`."""
    if count > MESSAGES_MAX:
        raise InvalidParameter(
            f"too many messages requested: {count} (the limit is {MESSAGES_MAX})"
        )


@define(eq=False)
class PopQueues:
    """Determines which queues a consumer group can pop from."""

    broker: BrokerContext
    selection: PopSelection

    def validate(self, request: PopMessage) -> MessageFilter:
        """Validate the request, in the same order as RocketMQ, and return its filter.

        **Raises** `Refused` if the request is invalid.
        """
        check_invisible_time(request.invisible_time)
        if len(request.attempt_id or "") > ATTEMPT_ID_MAX:
            raise InvalidParameter(
                f"attemptId is too long (the limit is {ATTEMPT_ID_MAX} characters)"
            )
        self.check(request, request.max_msg_nums)
        self.broker.filter_warnings.check(
            request.consumer_group, request.topic, request.exp_type, request.exp
        )
        tags = self.group_tags(request)
        expression = " || ".join((request.exp or "", *sorted(tags))) if tags else request.exp
        return filter_of(request.exp_type, "*" if "*" in tags else expression)

    def group_tags(self, request: PopMessage) -> dict[str, int]:
        """Return the tags that are added to a pop's filter, and until when each is in force.

        The group has one offset per queue, so a pop skips messages for all of its consumers. These
        include the consumers that have left recently, and those that other brokers have seen.

        **Raises** `InvalidParameter` if the tags in the request are malformed.
        """
        if not request.returns_other_tags or not is_by_tag(request.exp_type):
            return {}
        if not (own_tags := tags_of(request.exp or "")):
            return {}
        try:
            tags = parse_group_tags(request.group_tags)
        except Malformed as error:
            raise InvalidParameter(str(error)) from error
        now_ms = self.broker.now_ms()
        if request.unanswered:  # However long the outage was, the others may be about to reconnect.
            tags |= {tag: now_ms + RECONNECT_GRACE_MS for tag in tags if tags[tag] <= now_ms}
        known = self.broker.tags_in_force.of(request.consumer_group, request.topic, now_ms)
        for tag, until_ms in known.items():
            tags[tag] = max(until_ms, tags.get(tag, 0))
        return {
            tag: until_ms
            for tag, until_ms in tags.items()
            if until_ms > now_ms and tag not in own_tags and is_tag(tag)
        }

    def reserved(self, request: PopMessage, context: RequestContext) -> Reserved | None:
        """Return the messages at which a pop must wait, or None if there can be none.

        They do not include those with the `group_tags`, which the pop can set aside or return.
        """
        if request.exp in (None, "", "*"):
            return None
        name, topic, broker = request.consumer_group, request.topic, self.broker
        is_sql = not is_by_tag(request.exp_type)
        own_terms = terms_of(request.exp or "", is_sql=is_sql)
        intended = frozenset[str]() if is_sql else intended_terms(request.exp or "")
        if (in_force := broker.tags_in_force.terms(name, topic)) <= own_terms and not intended:
            return None
        group = broker.client_table.consumer_group(name)
        if group is not None and len(group.clients) == 1 and BORN_HOST not in context.frame.fields:
            asker = group.sender_of(context.connection, None)  # An address could be shared.
            in_force = broker.tags_in_force.terms(name, topic, asker=asker)
        own_filter = filter_of(request.exp_type, request.exp)
        return reserved_by_filters(
            own_terms.union(self.group_tags(request)),
            own_filter if isinstance(own_filter, SqlFilter) else None,
            in_force | intended,
        )

    def other_tags(self, request: PopMessage) -> OtherTags:
        """Return `group_tags` in the form that a search needs."""
        now_ms = self.broker.now_ms()  # A later time would make connected consumers seem absent.
        return OtherTags.of(tags_of(request.exp or ""), self.group_tags(request), now_ms)

    def _retry_tags(self, request: PopMessage | PeekMessage | Notification) -> OtherTags | None:
        """Return the tags in force if an unordered pop filters by tag, but returns no others."""
        if not isinstance(request, PopMessage) or request.returns_other_tags or request.order:
            return None
        if not is_by_tag(request.exp_type) or not (own_tags := tags_of(request.exp or "")):
            return None
        now_ms = self.broker.now_ms()
        tags = self.broker.tags_in_force.of(request.consumer_group, request.topic, now_ms)
        return OtherTags.of(own_tags, tags, now_ms)

    def is_superseded(self, request: PopMessage) -> bool:
        """Check whether a pop must leave its topic to the group's push consumers.

        Only a group with pop consumers is affected. In others, the pops may come from Java's push
        consumers, which follow the request mode of any one broker group.
        """
        group = self.broker.client_table.consumer_group(request.consumer_group)
        if group is None or not group.consumer_subscriptions.has_both_kinds:
            return False
        return request.topic in pushed_topics(self.broker.state, group)

    def has_new_tags(self, request: PopMessage) -> bool:
        """Check whether the group has a tag in force that the pop's consumer does not know."""
        tags = self.group_tags(request)
        return bool(tags) and not tags.keys() <= parse_group_tags(request.group_tags).keys()

    def check(
        self, request: PopMessage | PeekMessage | Notification, max_msg_nums: int = 1
    ) -> None:
        """Validate the topic, queue, consumer group and message count of a request.

        A pop creates its consumer group if necessary. The other requests only read.

        **Raises** `Refused` if any of them is not valid for a pop.
        """
        check_message_count(max_msg_nums)
        queue_id = None if request.queue_id == ANY_QUEUE else request.queue_id
        check_readable(self.broker.state, request.topic, queue_id, verb="popping")
        group = consuming_group(self.broker.state, request.consumer_group)
        retry_topic = names.pop_retry_topic_name(request.consumer_group, request.topic)
        if len(retry_topic) > DERIVED_TOPIC_LENGTH_MAX and not names.is_retry_topic(request.topic):
            # Only dead-letter topics have names long enough to exceed the limit.
            raise InvalidParameter(
                f"cannot pop this topic: retry topic name {retry_topic!r:.60}… would be too long"
            )
        if group is not None:
            return
        if isinstance(request, PopMessage):
            ensure_group(self.broker, request.consumer_group)
        elif not exists_or_can_be_created(self.broker, request.consumer_group):
            raise GroupNotFound(request.consumer_group)

    def knows(self, request: PopMessage) -> bool:
        """Check whether this member knows the topic, the consumer group and its subscription."""
        state, group, topic = self.broker.state, request.consumer_group, request.topic
        is_known = topic in state.topics and group in state.groups
        return is_known and not needs_subscription(state, group, topic)

    def has_lost(self, request: PopMessage, group_queues: Iterable[GroupQueue]) -> bool:
        """Check whether the consumer has lost its right to one of the queues that it has leased."""
        return False

    def queries(
        self, request: PopMessage | PeekMessage | Notification, message_filter: MessageFilter
    ) -> Iterator[QueueQuery]:
        """Yield a query for each queue that the request should search, in search order."""
        state, group, topic = self.broker.state, request.consumer_group, request.topic
        template = self._template(request, message_filter)
        retries = []
        if not names.is_retry_topic(topic):
            retries = self._retry_queries(group, topic, template)
            if retries and (tags := self._retry_tags(request)):
                retries = [query._replace(retry_tags=tags) for query in retries]
        else:
            template = template._replace(
                origin=Origin.RETRY_V2 if names.split_pop_retry_topic(topic) else Origin.RETRY,
                message_filter=own_retries_filter(state, group, topic) or message_filter,
            )
        by_priority = not template.ordered and self._draws_priority(group, topic)
        if retries and (suspects := [query for query in retries if query.has_suspects]):
            yield from suspects
            retries = [query for query in retries if not query.has_suspects]
        is_postponing = isinstance(request, PopMessage) and request.is_postponing
        ranks_retries = by_priority and not is_postponing
        if ranks_retries and retries and request.queue_id < 0:
            yield from self._queries_by_priority(template, retries)
            return
        retries_first = (
            bool(retries) and not ranks_retries and not random.randrange(RETRIES_FIRST_RATIO)
        )
        if retries_first:
            yield from retries
        if request.queue_id >= 0:
            yield template
        else:
            shared_fields = template[1:]
            for queue_id in self._unconsumed_queue_ids(group, topic, by_priority=by_priority):
                yield QueueQuery((group, topic, queue_id), *shared_fields)
        if not retries_first:
            yield from retries

    def query_for_next_message(self, request: PopMessage, queue_id: int) -> QueueQuery | None:
        """Return the query for a message that is about to be stored, if the pop may read it."""
        config = self.broker.state.topics.get(request.topic)
        if config is None or queue_id >= config.read_queues or names.is_retry_topic(request.topic):
            return None
        group_queue = (request.consumer_group, request.topic, queue_id)
        return self._template(request, None)._replace(group_queue=group_queue, expects_message=True)

    def _queries_by_priority(
        self, template: QueueQuery, retries: list[QueueQuery]
    ) -> list[QueueQuery]:
        """Return the queries from the highest priority down. Retries precede their equals.

        For half of the fair pops they follow them, so that no key's retries starve the other keys.
        """
        group, topic, _queue_id = template.group_queue
        queue_ids = self._unconsumed_queue_ids(group, topic)
        originals = [
            template._replace(group_queue=(group, topic, queue_id)) for queue_id in queue_ids
        ]
        is_retry_last = template.fair and random.randrange(2)
        queries = originals + retries if is_retry_last else retries + originals
        return sorted(queries, key=_priority, reverse=True)

    def _template(
        self, request: PopMessage | PeekMessage | Notification, message_filter: MessageFilter
    ) -> QueueQuery:
        """Return the query for the queue that the request names."""
        group_queue = (request.consumer_group, request.topic, request.queue_id)
        if isinstance(request, PeekMessage):
            return QueueQuery(group_queue, Origin.TOPIC, message_filter, FROM_FIRST)
        return QueueQuery(
            group_queue=group_queue,
            origin=Origin.TOPIC,
            message_filter=message_filter,
            init_mode=request.init_mode if isinstance(request, PopMessage) else FROM_FIRST,
            ordered=request.order,
            attempt_id=request.attempt_id or "",
            keyed=request.order and self._is_keyed(request),
            one_key=isinstance(request, PopMessage) and bool(request.one_queue),
            fair=isinstance(request, PopMessage) and self._is_fair(request),
        )

    def _is_fair(self, request: PopMessage) -> bool:
        is_requested = bool(request.fair) and not request.order
        return is_requested and self.broker.state.feature_level.has(FAIR_POPS)

    def _is_keyed(self, request: PopMessage | Notification) -> bool:
        """Check whether an ordered request needs order only within each message group."""
        if isinstance(request, PopMessage) and request.by_message_group is not None:
            return request.by_message_group
        return self.broker.state.groups.options(request.consumer_group).by_message_group

    def _draws_priority(self, group: str, topic: str) -> bool:
        """Decide whether this pop searches by priority. The other pops prevent starvation."""
        state = self.broker.state
        if topic_type(state.topics.get(topic)) != PRIORITY:
            return False
        return random.randrange(100) < state.groups.options(group).priority_percent

    def _retry_queries(self, group: str, topic: str, template: QueueQuery) -> list[QueueQuery]:
        """Return the queries for the queues that contain retries.

        A consumer group that pops in order has retries only if dead letters were resent, or if it
        previously made unordered pops.
        """
        state = self.broker.state
        name, legacy_name = names.pop_retry_topic_names(group, topic)
        if name not in state.topics.by_name and legacy_name not in state.topics.by_name:
            return []
        return [
            template._replace(
                group_queue=(group, stored_topic, queue_id),
                origin=origin,
                message_filter=own_retries_filter(state, group, stored_topic),
                init_mode=FROM_FIRST,
                has_suspects=queue_id == SUSPECTS and not template.ordered,
            )
            for stored_topic, origin in ((legacy_name, Origin.RETRY), (name, Origin.RETRY_V2))
            if stored_topic in state.topics
            for queue_id in self._unconsumed_queue_ids(group, stored_topic)
        ]

    def available(self, request: PopMessage | Notification) -> bool:
        """Check whether a pop might find a message, ignoring its filter."""
        return not self.available_at_ms(request)

    def available_at_ms(self, request: PopMessage | Notification) -> float:
        """Return the earliest result of `PopSelection.available_at_ms` in the request's queues."""
        earliest_ms = math.inf
        for query in self.queries(request, None):
            at_ms = self.selection.available_at_ms(query)
            if not at_ms:
                return 0
            if query.ordered:
                earliest_ms = min(earliest_ms, at_ms)
        return earliest_ms

    def count_left(self, request: PopMessage | PeekMessage, message_filter: MessageFilter) -> int:
        """Count the group's undelivered messages, in at most `COUNTED_QUEUES_MAX` queues."""
        queues = islice(self.queries(request, message_filter), COUNTED_QUEUES_MAX)
        return sum(map(self.selection.count_left, queues))

    def _unconsumed_queue_ids(
        self, group: str, topic: str, *, by_priority: bool = False
    ) -> list[int]:
        """Return the ids of the queues with unconsumed messages.

        They start at a random queue, or descend from the highest priority. Messages in flight count
        as unconsumed, because the group's offset does not advance past them.
        """
        broker = self.broker
        config = broker.state.topics.get(topic)
        if config is None:
            return []
        queues, offsets = (
            broker.queues.of_topic(topic),
            broker.state.offsets.of_topic(group, topic),
        )
        queue_ids = [
            queue_id
            for queue_id, queue in queues.items()
            if offsets.get(queue_id) != queue.next_offset
        ]
        if not offsets.keys() <= queues.keys():  # An unused queue has an offset.
            queue_ids += offsets.keys() - queues.keys()
        if queue_ids and max(queue_ids) >= config.read_queues:
            queue_ids = [queue_id for queue_id in queue_ids if queue_id < config.read_queues]
        if by_priority or len(queue_ids) < 2:
            return sorted(queue_ids, reverse=True)
        first = random.randrange(len(queue_ids))
        return queue_ids[first:] + queue_ids[:first]


def _priority(query: QueueQuery) -> int:
    """Return the priority of a queue's messages. It is negative for retries that have none."""
    return query.group_queue[2] - (0 if query.origin is Origin.TOPIC else FIRST_PRIORITY)
