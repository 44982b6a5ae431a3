"""Checks that a user may read a stored message's original topic.

The guard checks the topic named in the request. That check is sufficient for an ordinary topic.
This module checks individual messages in two cases: when the topic contains messages from other
topics (`original_topics`), and when the request identifies a message by its log position.

See also: `access.permissions.MESSAGE_RULES` lists the requests that need this check, and
docs/decisions/original-topic-permissions.md explains the design.
"""

from collections.abc import Iterable

from attrs import define, field

from dledger_py.access.guard import AccessDenied, RequestIdentity
from dledger_py.access.permissions import SUB, Actions, Permission, on_topic
from dledger_py.access.policies import EVERY_TOPIC
from dledger_py.broker.consume_checks import MessageFilter
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import NotPermitted
from dledger_py.broker.filters.conditions import Properties
from dledger_py.broker.filters.sql import SqlFilter
from dledger_py.broker.original_topics import (
    UNKNOWN,
    OriginalTopics,
    is_retry_topic_of,
    is_trace_topic,
    may_hold_messages_from_other_topics,
)
from dledger_py.broker.request_checks import destination_of
from dledger_py.remoting.commands.pop import PopMessage
from dledger_py.remoting.router import RequestContext
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, decode_record, decode_records, tags_code


class RetryWithheld(NotPermitted):
    """The group's next retry message comes from a topic that this user may not consume.

    The error message differs from that of a normal access denial, so that consumers keep reading
    their other topics and return to the retry topic later.
    """

    def __init__(self, record: Record, missing_permission: Permission) -> None:
        super().__init__(
            f"the retry at offset {record.queue_offset} in {record.topic} requires the Sub "
            f"permission on {missing_permission[0]!r}; grant that permission, or reset the "
            "group's offset in the retry topic to skip the message"
        )


@define(eq=False)
class MessageAccess:
    """Decides which messages a user may see in the response to one request."""

    broker: BrokerContext
    context: RequestContext
    requester: RequestIdentity
    actions: Actions
    _original_topics: OriginalTopics = field(init=False)
    _decisions: dict[Permission, bool] = field(factory=dict, init=False)

    def __attrs_post_init__(self) -> None:
        self._original_topics = OriginalTopics(self.broker)

    @classmethod
    def of(
        cls, broker: BrokerContext, context: RequestContext, topic: str, actions: Actions
    ) -> MessageAccess | None:
        """Return a request's access check, or None if the user may see every message in `topic`.

        **Raises** the same errors as `Guard.admit`.
        """
        if not (broker.guard.checks and may_hold_messages_from_other_topics(topic)):
            return None
        requester = broker.guard.restricted_requester(context)
        return None if requester is None else cls(broker, context, requester, actions)

    def missing(self, record: Record) -> Permission | None:
        """Return a missing permission for this message, or None if access is allowed.

        **Raises** Refused if this member is still loading the policies.
        """
        for permission in _permissions_for(
            sorted(self._original_topics.of_record(record)), self.actions
        ):
            if not self._allows(permission):
                return permission
        return None

    def may_show(self, encoded_record: bytes) -> bool:
        return self.missing(decode_record(encoded_record)) is None

    def may_show_from_any_topic(self, encoded_record: bytes) -> bool:
        """Like `may_show`, but also check the record's own topic, which the request omitted."""
        record = decode_record(encoded_record)
        return self.allows_topic(destination_of(record)) and self.missing(record) is None

    def allows_topic(self, topic: str) -> bool:
        return self._allows(on_topic(topic, self.actions))

    def visible_records(self, body: bytes) -> bytes:
        """Return the encoded records in `body` that the user may see."""
        parts, start = [], 0
        for record in decode_records(body):
            if self.missing(record) is None:
                parts.append(body[start : start + record.size])
            start += record.size
        return b"".join(parts)

    def covers_every_topic(self) -> bool:
        return not self.broker.guard.enforces or self.requester.has_permission(
            (EVERY_TOPIC, self.actions)
        )

    def _allows(self, permission: Permission) -> bool:
        if permission not in self._decisions:
            try:
                if not self.requester.has_permission(permission):
                    # This call logs the denial. In permissive mode, it does not raise an error.
                    self.broker.guard.require(self.context, permission)
            except AccessDenied:
                self._decisions[permission] = False
            else:
                self._decisions[permission] = True
        return self._decisions[permission]


def permissions_for_record(
    broker: BrokerContext, record: Record, actions: Actions
) -> list[Permission]:
    """Return the permissions that a message requires in addition to those for its own topic."""
    return _permissions_for(sorted(OriginalTopics(broker).of_record(record)), actions)


def require_original_topics(
    broker: BrokerContext, context: RequestContext, record: Record, actions: Actions
) -> None:
    """Check access to a message that was requested by its log position.

    **Raises** the same errors as `Guard.admit`.
    """
    if broker.guard.checks:
        for permission in permissions_for_record(broker, record, actions):
            broker.guard.require(context, permission)


def filter_for_pop(
    broker: BrokerContext,
    context: RequestContext,
    request: PopMessage,
    requested_filter: MessageFilter,
) -> MessageFilter:
    """Return a filter that combines `requested_filter` with the user's permissions.

    The filter never skips a group's own retries. If the user may not consume a retry,
    `check_popped_access` rejects the pop instead.

    **Raises** the same errors as `Guard.admit`.
    """
    topic = request.topic
    access = MessageAccess.of(broker, context, topic, SUB)
    if access is None or not broker.guard.enforces:
        return requested_filter
    # A trace message lists its topics in its body, which filters cannot inspect.
    if is_trace_topic(topic):
        broker.guard.require(context, (EVERY_TOPIC, SUB))
        return requested_filter
    requester, original_topics = access.requester, OriginalTopics(broker)
    is_own_retry = is_retry_topic_of(topic, request.consumer_group)

    def evaluate(properties: Properties) -> bool:
        if all(
            map(
                requester.has_permission,
                _permissions_for(original_topics.of_properties(topic, properties), SUB),
            )
        ):
            return matches(requested_filter, properties)
        return is_own_retry

    # The filter's text must identify the user, because filters with the same text share their scan
    # progress.
    return SqlFilter(
        f"{requested_filter} for {requester.account.user.name} at {requester.source}", evaluate
    )


def check_popped_access(
    broker: BrokerContext, context: RequestContext, stored_topic: str, body: bytes
) -> None:
    """Check that the user may consume the messages that were popped from one topic.

    This check is needed because retries bypass the pop's filter. If it fails, the messages are
    redelivered when their invisible time expires.

    **Raises** RetryWithheld if the user may not consume a message, or the same errors as
    `Guard.admit`.
    """
    if access := MessageAccess.of(broker, context, stored_topic, SUB):
        for record in decode_records(body):
            if missing_permission := access.missing(record):
                raise RetryWithheld(record, missing_permission)


def matches(message_filter: MessageFilter, properties: Properties) -> bool:
    """Check whether a message that has already been read matches a filter."""
    if isinstance(message_filter, SqlFilter):
        return message_filter.matches(properties)
    tag = properties.get(props.TAGS)
    return message_filter is None or (tags_code(tag) if tag else 0) in message_filter


def _permissions_for(topics: Iterable[str], actions: Actions) -> list[Permission]:
    return [
        (EVERY_TOPIC, actions) if topic == UNKNOWN else on_topic(topic, actions) for topic in topics
    ]
