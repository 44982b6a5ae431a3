"""Reports how much of a topic is stored, and what a retention rule would delete."""

from collections import Counter

import trio
from attrs import define, evolve

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.request_checks import known_topic
from dledger_py.broker.retention.retention import Retention
from dledger_py.broker.retention.rules import TopicCut
from dledger_py.broker.retention.sizes import archived_size
from dledger_py.broker.state.attributes import (
    SUPPORTED_ATTRIBUTES,
    InvalidAttributes,
    apply_changes,
    parse_changes,
)
from dledger_py.broker.state.names import is_retry_topic
from dledger_py.broker.state.retention_rules import rule_error
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.retention_rules import RetentionRule, parse_rule
from dledger_py.remoting.commands.topic_storage import GetTopicStorage, TopicStorage
from dledger_py.remoting.router import RequestContext, Response, handles


@define(eq=False)
class StorageHandler:
    """Responds from this member's state, with the same rules as the leader (code 59010)."""

    broker: BrokerContext
    retention: Retention

    @handles(GetTopicStorage)
    async def storage(self, request: GetTopicStorage, context: RequestContext) -> Response[None]:
        """Measure the topic, and count what the rule would delete now. Nothing is changed."""
        state, topic = self.broker.state, request.topic
        rules, losses = self.retention.rules, self.retention.losses
        rule = self._rule(request)
        if rule is not None:
            cut = await rules.cut(topic, rule, {})
        else:
            cut = TopicCut(unneeded=state.queues.ends(topic))
            if is_retry_topic(topic):
                cut = await rules.cut_retries(topic, state.retention_rules(), {}) or cut
        readers = await losses.find_readers()
        totals: Counter[str] = Counter()
        unread: Counter[str] = Counter()
        for queue_id, end in state.queues.ends(topic).items():
            await trio.lowlevel.checkpoint()
            first = state.queues.min_offset(topic, queue_id)
            # Pending messages count as deleted, because they only delay the deletion.
            kept = min(cut.first_readable(queue_id, first), end)
            for item in losses.find_unread(readers, {(topic, queue_id): kept}):
                unread[item.group] += item.messages
            archived = archived_size(state, topic, queue_id, (0, end))
            deleted = archived_size(state, topic, queue_id, (0, kept))
            totals.update(
                log_messages=state.queues.gaps(topic, queue_id).count(first, end),
                log_bytes=await rules.sizes.size_bytes(topic, queue_id, (first, end)),
                archive_messages=archived.messages,
                archive_bytes=archived.size_bytes,
                deleted_messages=deleted.messages
                + state.queues.gaps(topic, queue_id).count(first, kept),
                deleted_bytes=deleted.size_bytes
                + await rules.sizes.size_bytes(topic, queue_id, (first, kept)),
            )
        return Response(body=encode_body(TopicStorage(**totals, deleted_unread=dict(+unread))))

    def _rule(self, request: GetTopicStorage) -> RetentionRule | None:
        """Return the topic's rule after the changes. **Raises** `Refused` if they are invalid."""
        config = known_topic(self.broker.state, request.topic)
        if not request.attributes:
            return self.broker.state.retention_rule(request.topic)
        try:
            changes = parse_changes(request.attributes)
            attributes = apply_changes(config.attributes, changes, SUPPORTED_ATTRIBUTES)
        except InvalidAttributes as error:
            raise InvalidParameter(str(error)) from None
        if problem := rule_error(evolve(config, attributes=attributes)):
            raise InvalidParameter(problem)
        return parse_rule(attributes)
