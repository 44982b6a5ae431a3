"""Creates, changes, shows and deletes topics for operators.

Source: docs/development/protocol/topics-and-groups.md and admin.md; AdminBrokerProcessor.java.
"""

from collections.abc import Mapping
from typing import Any, Final

from attrs import define

from dledger_py.broker.admin.dry_run import naming, rehearse_topics
from dledger_py.broker.consume import retry_topics as retry_topics
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, NotSupported
from dledger_py.broker.request_checks import known_topic
from dledger_py.broker.state import names
from dledger_py.broker.state.attributes import Change, InvalidAttributes, parse_changes
from dledger_py.broker.state.commands import topics_and_groups as commands
from dledger_py.broker.wire_records import topic_on_wire, topic_table_on_wire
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
from dledger_py.remoting.router import Answer, DeferredResponse, Refused, RequestContext, handles

LIST_MAX: Final = 1_000  # of topics in one request: each is an entry of the log

NOT_DONE: Final[Mapping[Change, str]] = {
    ("queue.type", "BatchCQ"): "a queue of whole batches",
    ("cleanup.policy", "COMPACTION"): "keeping only the newest message of each key",
}
"""Attributes that RocketMQ implements and this broker would only store."""


@define(eq=False)
class TopicHandler:
    """Codes 17, 18, 21, 215, 305 and 351."""

    broker: BrokerContext

    @handles(CreateTopic)
    def create(
        self, request: CreateTopic, context: RequestContext
    ) -> Answer[None] | DeferredResponse[Any]:
        """Create a topic, or give it these settings; the name servers are told at once."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        self._refuse_system_topic(request.topic)
        command = commands.PutTopic(
            stamped_ms=broker.now_ms(),
            name=request.topic,
            read_queues=request.read_queue_nums,
            write_queues=request.write_queue_nums,
            perm=request.perm,
            filter_type=request.topic_filter_type,
            sys_flag=request.topic_sys_flag,
            order=request.order,
            attribute_changes=self._changes(request.attributes),
        )
        return broker.proposer.propose_and_respond([command], context)

    @handles(CreateTopics)
    def create_all(
        self, request: CreateTopics, context: RequestContext
    ) -> Answer[None] | DeferredResponse[Any]:
        """Create several topics, or give them these settings. If one is refused, the others may
        have been created all the same."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        body = decode_body(TopicConfigs, context.frame.body)
        wanted = body.check_only or body.topic_config_list
        if len(wanted) > LIST_MAX:
            raise InvalidParameter(f"{len(wanted)} topics at once, {LIST_MAX} are possible")
        puts = []
        for config in wanted:
            with naming("topic", config.topic_name):
                puts.append(self._put(config))
        if body.check_only:
            rehearse_topics(broker.state, puts, body.created_before or 0)
            return Answer()
        return broker.proposer.propose_and_respond(puts, context)

    def _put(self, config: TopicConfig) -> commands.PutTopic:
        self._refuse_system_topic(config.topic_name)
        return commands.PutTopic(
            stamped_ms=self.broker.now_ms(),
            name=config.topic_name,
            read_queues=config.read_queue_nums,
            write_queues=config.write_queue_nums,
            perm=config.perm,
            filter_type=config.topic_filter_type,
            sys_flag=config.topic_sys_flag,
            order=config.order,
            attribute_changes=self._changes(_as_text(config.attributes)),
        )

    @handles(DeleteTopic)
    def delete(
        self, request: DeleteTopic, context: RequestContext
    ) -> Answer[None] | DeferredResponse[Any]:
        """Remove a topic, its queues and what groups consumed of them; nothing if there is none.

        Every member is asked by the tools, and each hands it on, so it is done several times.
        """
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        self._refuse_system_topic(request.topic)
        if request.topic not in broker.state.topics:
            return Answer()
        topics = (*retry_topics.of_topic(broker.state, request.topic), request.topic)
        deletions = [commands.DeleteTopic(stamped_ms=broker.now_ms(), name=name) for name in topics]
        return broker.proposer.propose_and_respond(deletions, context)

    @handles(GetTopic)
    def get(self, request: GetTopic, context: RequestContext) -> Answer[None]:
        """One topic's settings."""
        topic = known_topic(self.broker.state, request.topic)
        return Answer(body=encode_body(topic_on_wire(topic)))

    @handles(GetAllTopics)
    def get_all(self, request: GetAllTopics, context: RequestContext) -> Answer[TopicTableReply]:
        """The settings of all topics."""
        return Answer(
            body=encode_body(
                topic_table_on_wire(self.broker.state.topics, self.broker.ledger.view.term)
            )
        )

    @handles(GetSystemTopics)
    def system_topics(self, request: GetSystemTopics, context: RequestContext) -> Answer[None]:
        """The broker's own topics."""
        own = [name for name in self.broker.state.topics.names() if self._is_system_topic(name)]
        return Answer(body=encode_body(TopicList(topic_list=tuple(own))))

    def _is_system_topic(self, name: str) -> bool:
        return names.is_system_topic(
            name, cluster=self.broker.config.cluster_name, broker=self.broker.config.broker_name
        )

    def _refuse_system_topic(self, name: str) -> None:
        if self._is_system_topic(name):
            raise InvalidParameter(f"The topic[{name}] is conflict with system topic.")

    def _changes(self, attributes: str) -> tuple[Change, ...]:
        """What to change of a topic's attributes. Raises: the refusal."""
        try:
            changes = parse_changes(attributes)
        except InvalidAttributes as error:
            raise Refused(str(error)) from error  # RocketMQ's code 1
        for change in changes:
            if change == ("message.type", "MIXED") and not self.broker.config.mixed_topics:
                raise InvalidParameter("message.type MIXED: mixed topics are not enabled")
            if change in NOT_DONE:
                raise NotSupported(f"{change[0]} {change[1]}: {NOT_DONE[change]}")
            if change[0] == "reserve.time" and change[1] not in (None, "-1"):
                raise NotSupported(
                    f"reserve.time {change[1]}: messages go by the broker's settings"
                    " retention_hours and retention_bytes; a time of a topic's own"
                )
        return changes


def _as_text(attributes: Mapping[str, str]) -> str:
    """The spelling of CreateTopic: `+key=value`, and `-key` without a value."""
    return ",".join(
        key if key.startswith("-") else f"{key}={value}" for key, value in attributes.items()
    )
