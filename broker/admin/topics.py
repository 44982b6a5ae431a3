"""Handles requests that create, update, show and delete topics.

Source: docs/internals/protocol/topics-and-groups.md and admin.md; AdminBrokerProcessor.java.
"""

from collections.abc import Mapping
from typing import Any, Final

from attrs import define

from dledger_py.broker.admin.dry_run import dry_run_topics, errors_prefixed_with
from dledger_py.broker.admin.edits import find_edit
from dledger_py.broker.admin.quota_changes import authorise, propose_authorised
from dledger_py.broker.admin.versions import if_unchanged, put_if_unchanged
from dledger_py.broker.consume import retry_topics as retry_topics
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, NotSupported
from dledger_py.broker.peers.missed_deletions import MissedDeletions
from dledger_py.broker.produce.placement import creation_of
from dledger_py.broker.request_checks import known_topic
from dledger_py.broker.state.attributes import (
    Change,
    InvalidAttributes,
    parse_changes,
)
from dledger_py.broker.state.change_times import TOPIC
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands import topics_and_groups as commands
from dledger_py.broker.state.topics import Topics
from dledger_py.broker.wire_records import (
    exceeds_frame,
    page_of,
    topic_on_wire,
    topic_table_on_wire,
)
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.operations import GetSystemTopics
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.topics import (
    CreateTopic,
    CreateTopics,
    DeleteTopic,
    GetAllTopics,
    GetTopic,
    TopicConfig,
    TopicConfigs,
    TopicTableReply,
)
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response, handles

TOPICS_PER_REQUEST_MAX: Final = 1_000  # Topics per request. Each topic needs one log entry.

UNSUPPORTED_ATTRIBUTES: Final[Mapping[Change, str]] = {
    ("queue.type", "BatchCQ"): "queues that store whole batches",
}
"""Descriptions of the RocketMQ topic attributes that this broker does not implement."""


@define(eq=False)
class TopicHandler:
    """Handles topic requests (codes 17, 18, 21, 215, 305 and 351)."""

    broker: BrokerContext
    missed_deletions: MissedDeletions

    @handles(CreateTopic)
    def create(
        self, request: CreateTopic, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Create a topic, or update it if it exists. The name servers are notified immediately."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        config = TopicConfig(
            topic_name=request.topic,
            read_queue_nums=request.read_queue_nums,
            write_queue_nums=request.write_queue_nums,
            perm=request.perm,
            topic_filter_type=request.topic_filter_type,
            topic_sys_flag=request.topic_sys_flag,
            order=request.order or self._keeps_order(request, context),
        )
        version, base = request.ledger_version, request.ledger_base
        if request.ledger_everywhere:
            put = self._put_command(config, request.attributes, None)
            return self._create_everywhere(put, version, context)
        put = self._put_command(config, request.attributes, base)
        puts = put_if_unchanged(broker.state, (TOPIC, put.name), version, put, base)
        return propose_authorised(broker, puts, context)

    def _create_everywhere(
        self, put: commands.PutTopic, version: int | None, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Create a topic in every broker group of the cluster, unless it exists."""
        broker = self.broker
        if put.name in broker.state.topics:
            return Response()
        authorise(broker, [put], context)
        try:
            config = put.resulting_config(broker.state)
        except InvalidAttributes as error:
            raise Refused(str(error)) from error
        creation = creation_of(broker, config, is_automatic=False)
        creations = if_unchanged(broker.state, (TOPIC, put.name), version, [creation])
        return broker.proposer.propose_and_respond(creations, context)

    @handles(CreateTopics)
    def create_all(
        self, request: CreateTopics, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Create or update several topics.

        The request is not atomic: if one topic is rejected, the others may still have been created.
        """
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        body = decode_body(TopicConfigs, context.frame.body)
        configs = body.check_only or body.topic_config_list
        if len(configs) > TOPICS_PER_REQUEST_MAX:
            raise InvalidParameter(
                f"the request has {len(configs)} topics, but the limit is {TOPICS_PER_REQUEST_MAX}"
            )
        puts, bases = [], body.ledger_bases or {}
        for config in configs:
            with errors_prefixed_with("topic", config.topic_name):
                attributes = _format_attributes(config.attributes)
                puts.append(self._put_command(config, attributes, bases.get(config.topic_name)))
        if body.check_only:
            authorise(broker, puts, context)
            dry_run_topics(broker.state, puts, body.created_before or 0)
            return Response()
        changes: list[Command] = []
        for put in puts:
            subject = (TOPIC, put.name)
            changes += put_if_unchanged(broker.state, subject, None, put, bases.get(put.name))
        return propose_authorised(broker, changes, context)

    def _put_command(
        self, config: TopicConfig, attributes: str, base: str | None
    ) -> commands.PutTopic:
        """Return the command that stores these settings and changes these attributes."""
        state, name = self.broker.state, config.topic_name
        self._reject_system_topic(name)
        self.missed_deletions.check_creation(name)
        changes = self._parse_attributes(attributes)
        existing = state.topics.get(name)
        if existing is None:
            self.broker.awaited_groups.check_creation_by_operator(name)
        current = None if existing is None else topic_on_wire(existing)
        if edit := find_edit(state, (TOPIC, name), base, current):
            config, changes = edit.settings(config), edit.attribute_changes(changes)
        return commands.PutTopic(
            stamped_ms=self.broker.now_ms(),
            name=name,
            read_queues=config.read_queue_nums,
            write_queues=config.write_queue_nums,
            perm=config.perm,
            filter_type=config.topic_filter_type,
            sys_flag=config.topic_sys_flag,
            order=config.order,
            attribute_changes=changes,
        )

    def _keeps_order(self, request: CreateTopic, context: RequestContext) -> bool:
        """Recognise `mqadmin updateTopicPerm`, which sends `order=false` for every topic."""
        topic = self.broker.state.topics.get(request.topic)
        if topic is None or context.language == "PYTHON":
            return False
        return topic.order and topic.perm != request.perm

    @handles(DeleteTopic)
    def delete(
        self, request: DeleteTopic, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Delete a topic, if it exists, together with its queues and its consumer offsets.

        Admin tools such as mqadmin send this request to every member. Each follower forwards the
        request, so the leader receives it several times.
        """
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        self._reject_system_topic(request.topic)
        state, version = broker.state, request.ledger_version
        # The time of the deletion keeps another broker group's plan, or a late request with a
        # version, from creating the topic.
        if request.topic not in state.topics and not state.peers.by_name and version is None:
            return Response()
        topics = (*retry_topics.of_topic(state, request.topic), request.topic)
        deletions = [commands.DeleteTopic(stamped_ms=broker.now_ms(), name=name) for name in topics]
        changes = if_unchanged(state, (TOPIC, request.topic), version, deletions)
        return propose_authorised(broker, changes, context)

    @handles(GetTopic)
    def get(self, request: GetTopic, context: RequestContext) -> Response[None]:
        """Return the settings of one topic."""
        topic = known_topic(self.broker.state, request.topic)
        return Response(body=encode_body(topic_on_wire(topic)))

    @handles(GetAllTopics)
    def get_all(self, request: GetAllTopics, context: RequestContext) -> Response[TopicTableReply]:
        """Return the settings of all topics, or one page if they do not fit in a response."""
        topics, total = self.broker.state.topics, None
        if request.topic_seq is not None and (request.topic_seq or exceeds_frame(topics)):
            total = len(topics)
            topics = Topics(topics.data_version, page_of(topics, request.topic_seq))
        table = topic_table_on_wire(topics, self.broker.ledger.view.term)
        return Response(TopicTableReply(total_topic_num=total), body=encode_body(table))

    @handles(GetSystemTopics)
    def system_topics(self, request: GetSystemTopics, context: RequestContext) -> Response[None]:
        """Return the names of the system topics."""
        topics = filter(self.broker.config.is_system_topic, self.broker.state.topics.names())
        return Response(body=encode_body(TopicList(topic_list=tuple(topics))))

    def _reject_system_topic(self, name: str) -> None:
        if self.broker.config.is_system_topic(name):
            raise InvalidParameter(f"The topic[{name}] is conflict with system topic.")

    def _parse_attributes(self, attributes: str) -> tuple[Change, ...]:
        """Parse changes to a topic's attributes. **Raises** Refused if any change is rejected."""
        try:
            changes = parse_changes(attributes)
        except InvalidAttributes as error:
            raise Refused(str(error)) from error  # RocketMQ also uses SYSTEM_ERROR.
        for change in changes:
            if change == ("message.type", "MIXED") and not self.broker.config.mixed_topics:
                raise InvalidParameter(
                    "message.type=MIXED is not allowed because mixed topics are not enabled; "
                    "set mixed_topics = true"
                )
            if change in UNSUPPORTED_ATTRIBUTES:
                raise NotSupported(f"{UNSUPPORTED_ATTRIBUTES[change]} ({change[0]}={change[1]})")
        return changes


def _format_attributes(attributes: Mapping[str, str]) -> str:
    """Format attributes for CreateTopic: `+key=value` sets an attribute, and `-key` removes it."""
    return ",".join(
        key if key.startswith("-") else f"{key}={value}" for key, value in attributes.items()
    )
