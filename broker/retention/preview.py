"""Reports how much of a topic is stored, and what a change of retention rules would delete."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

import trio
from attrs import define, evolve

from dledger_py.actors import Chore
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.request_checks import known_topic
from dledger_py.broker.retention.retention import Retention
from dledger_py.broker.retention.rules import ExpiredPositions, TopicCut
from dledger_py.broker.retention.sizes import archived_size, stored_messages
from dledger_py.broker.retention.unread_losses import Readers
from dledger_py.broker.state import names
from dledger_py.broker.state.attributes import (
    SUPPORTED_ATTRIBUTES,
    InvalidAttributes,
    apply_changes,
    parse_changes,
)
from dledger_py.broker.state.readers import readers_of
from dledger_py.broker.state.retention_rules import can_have_rule, rule_error
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.retention_rules import RetentionRule, parse_rule
from dledger_py.remoting.commands.topic_storage import (
    Deletion,
    GetTopicStorage,
    OtherChanges,
    TopicStorage,
)
from dledger_py.remoting.router import RequestContext, Response, handles


@define(eq=False)
class StorageHandler:
    """Responds from this member's state, with the same rules as the leader (code 59010)."""

    broker: BrokerContext
    retention: Chore[Retention]

    @handles(GetTopicStorage)
    async def storage(self, request: GetTopicStorage, context: RequestContext) -> Response[None]:
        """Measure the topic, and count what the change would delete now. Nothing is changed."""
        state, topic = self.broker.state, request.topic
        config = known_topic(state, topic)
        is_change = bool(request.attributes or request.without_rule)
        retry_topics = self._inheriting_retry_topics(topic) if is_change else []
        rules = self._rules_after(request, context.frame.body)
        readers, positions = await self.retention.current.losses.find_readers(), ExpiredPositions()
        excluded = {*rules, topic} if request.without_rule else rules.keys()

        async def deletion(name: str) -> Deletion:
            unfinished, cut = (
                self.retention.current.unfinished,
                await self._cut(name, rules, positions),
            )
            if self.broker.keeps_unfinished and (kept := unfinished.cut(name, excluded)):
                cut = kept
            return await self._deletion(name, cut, readers)

        retries = {name: await deletion(name) for name in retry_topics}
        own = await deletion(topic)
        deletions = own, *retries.values()
        storage = TopicStorage(
            **await self._stored(topic),
            deleted_messages=sum(item.messages for item in deletions),
            deleted_bytes=sum(item.size_bytes for item in deletions),
            deleted_unread=dict(sum((Counter(item.unread) for item in deletions), Counter[str]())),
            deleted_retries=retries if is_change else None,
            keeps_unfinished=self.broker.keeps_unfinished and can_have_rule(config),
        )
        return Response(body=encode_body(storage))

    def _inheriting_retry_topics(self, topic: str) -> list[str]:
        """Return the retry topics whose archived messages the topic may be keeping.

        A rule never deletes retries from the log.
        """
        state = self.broker.state
        pulled: set[str] = set()  # Pop retry topics are also kept for the tags in force.
        if state.retention_rule(topic) is not None or self.broker.keeps_unfinished:
            pulled.update(map(names.retry_topic_name, readers_of(state, topic)))
        return sorted(
            name
            for name in state.archive.topics()
            if name in pulled or (names.split_pop_retry_topic(name) or ("", ""))[1] == topic
        )

    def _rules_after(self, request: GetTopicStorage, body: bytes) -> dict[str, RetentionRule]:
        """Return all rules after the changes. **Raises** `Refused` if a change is invalid."""
        changes = decode_body(OtherChanges, body).attributes if body else {}
        if request.attributes:
            changes = changes | {request.topic: request.attributes}
        changed = {topic: self._rule_after(topic, text) for topic, text in changes.items()}
        if request.without_rule:
            changed[request.topic] = None
        rules = self.broker.state.retention_rules() | changed
        return {topic: rule for topic, rule in rules.items() if rule is not None}

    def _rule_after(self, topic: str, changes: str) -> RetentionRule | None:
        config = known_topic(self.broker.state, topic)
        try:
            attributes = apply_changes(
                config.attributes, parse_changes(changes), SUPPORTED_ATTRIBUTES
            )
        except InvalidAttributes as error:
            raise InvalidParameter(str(error)) from None
        if problem := rule_error(evolve(config, attributes=attributes)):
            raise InvalidParameter(problem)
        return parse_rule(attributes)

    async def _cut(
        self, topic: str, rules: Mapping[str, RetentionRule], positions: ExpiredPositions
    ) -> TopicCut:
        cut = None
        if topic in rules:
            cut = await self.retention.current.rules.cut(topic, rules[topic], positions)
        elif names.is_retry_topic(topic):
            cut = await self.retention.current.rules.cut_retries(topic, rules, positions)
        return cut or TopicCut(unneeded=self.broker.state.queues.ends(topic))

    async def _deletion(self, topic: str, cut: TopicCut, readers: Readers) -> Deletion:
        """Count what a cut deletes. Pending messages count, because they only delay it."""
        broker, sizes = self.broker, self.retention.current.rules.sizes
        messages = size_bytes = 0
        unread: Counter[str] = Counter()
        for queue_id, end in broker.state.queues.ends(topic).items():
            await trio.lowlevel.checkpoint()
            first = broker.state.queues.min_offset(topic, queue_id)
            kept = min(cut.first_readable(queue_id, first), end)
            for item in self.retention.current.losses.find_unread(
                readers, {(topic, queue_id): kept}
            ):
                unread[item.group] += item.messages
            messages += stored_messages(broker, topic, queue_id, (0, kept))
            size_bytes += archived_size(broker, topic, queue_id, (0, kept)).size_bytes
            size_bytes += await sizes.size_bytes(topic, queue_id, (first, kept))
        return Deletion(messages=messages, size_bytes=size_bytes, unread=dict(+unread))

    async def _stored(self, topic: str) -> dict[str, Any]:
        """Return the fields of `TopicStorage` that describe the log and the archive."""
        broker, totals = self.broker, Counter[str]()
        for queue_id, end in broker.state.queues.ends(topic).items():
            await trio.lowlevel.checkpoint()
            in_log = broker.state.queues.min_offset(topic, queue_id), end
            archived = archived_size(broker, topic, queue_id, (0, end))
            totals.update(
                log_messages=stored_messages(broker, topic, queue_id, in_log),
                log_bytes=await self.retention.current.rules.sizes.size_bytes(
                    topic, queue_id, in_log
                ),
                archive_messages=archived.messages,
                archive_bytes=archived.size_bytes,
            )
        return totals
