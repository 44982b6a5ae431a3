"""Where a sent message goes: checks its topic and queue, and refuses the send if they are missing.

A topic that does not exist is created from the template that the request names (`TBW102`), if the
settings and the template allow it; otherwise the send is refused with `TopicNotFound`.

Source: docs/development/protocol/messages.md and topics-and-groups.md;
AbstractSendMessageProcessor.java.
"""

import random

from attrs import define, field, frozen

from dledger_py.access.permissions import LOOK_UP, on_topic
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    GroupNotFound,
    InvalidParameter,
    NotPermitted,
    QueueNotFound,
    TopicNotFound,
)
from dledger_py.broker.produce.resent_dead_letters import is_resent, pop_retry_topic_for
from dledger_py.broker.state import names
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups, EnsureTopics
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.replies import Reason
from dledger_py.broker.state.topics import (
    TopicConfig,
    dead_letter_topic,
    retry_topic,
    topic_from_template,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.router import Refused, RequestContext
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import VERSION_MAX_RECONSUME_TIMES

Creation = EnsureTopics | EnsureGroups


@frozen
class SendTarget:
    """The topic and queue of a message."""

    topic: TopicConfig
    queue_id: int
    creations: tuple[Creation, ...] = ()
    """Commands that have to be proposed before the message, as topic or group do not exist."""


@define(eq=False)
class TopicChecks:
    """Finds the targets of messages, and creates missing topics and groups."""

    broker: BrokerContext
    _creating: dict[str, TopicConfig] = field(factory=dict, init=False)
    """Topics that are proposed and not applied yet: many first messages make one proposal."""

    def find_target(self, request: SendMessage, context: RequestContext) -> SendTarget:
        """Where the message goes. **Raises** the refusal, `TopicNotFound` among others."""
        broker, name = self.broker, request.topic
        if not names.producers_may_send(name):
            raise NotPermitted(f"Sending message to topic[{name}] is forbidden.")
        if names.is_retry_topic(name):
            return self._retry_target(request, context)
        topic = broker.state.topics.get(name) or self._creating.get(name)
        if topic is not None:
            return SendTarget(topic, self._writable_queue(topic, request.queue_id))
        topic = self._from_template_or_refuse(request)
        creation = EnsureTopics(stamped_ms=broker.now_ms(), topics=(topic,))
        return SendTarget(topic, self._writable_queue(topic, request.queue_id), (creation,))

    def is_new(self, topic: str) -> bool:
        """Whether the topic is about to be created."""
        return topic in self._creating

    def create(self, creation: Creation) -> None:
        """Propose a topic or group. If it fails, the messages that follow it in the log are
        refused."""
        topics = creation.topics if isinstance(creation, EnsureTopics) else ()
        self._creating.update((topic.name, topic) for topic in topics)

        def completed(_outcome: object) -> None:
            for topic in topics:
                self._creating.pop(topic.name, None)

        self.broker.proposer.submit(encode_command(creation), completed, completed)

    def _from_template_or_refuse(self, request: SendMessage) -> TopicConfig:
        """The topic to create from the template that the request names. **Raises** `TopicNotFound`
        if it may not be created."""
        name, config = request.topic, self.broker.config
        error = names.topic_name_error(name)
        if error is not None:
            raise InvalidParameter(error)
        template = self.broker.state.topics.get(request.default_topic)
        if not config.auto_create_topics or template is None or not template.inheritable:
            raise TopicNotFound(name)
        queues = min(request.default_topic_queue_nums, config.default_topic_queues)
        return topic_from_template(name, template, queues)

    def _writable_queue(self, topic: TopicConfig, queue_id: int) -> int:
        """The requested queue; a random one if the client leaves the choice to the broker."""
        if not topic.writable:
            raise NotPermitted(
                f"the broker[{self.broker.config.broker_name}] topic[{topic.name}] is read only"
            )
        if queue_id >= topic.queues:
            raise QueueNotFound(topic.name, queue_id, topic.queues)
        if queue_id >= 0:
            return queue_id
        if not topic.write_queues:
            raise NotPermitted(f"the topic[{topic.name}] has no queue that may be written")
        return random.randrange(topic.write_queues)

    def _retry_target(self, request: SendMessage, context: RequestContext) -> SendTarget:
        """The target of a message that a consumer itself sends back to its group's retry topic.

        That is the dead-letter topic if the message came back too often, and at once if the group
        consumes in order: such consumers retry by themselves, and send back only what they give up.
        A dead letter that an operator sends again goes to the retry topic that its group reads.
        """
        broker = self.broker
        group_name = request.topic.removeprefix(names.RETRY_PREFIX)
        group = broker.state.groups.get(group_name)
        topic = broker.state.topics.get(request.topic)
        creations: tuple[Creation, ...] = ()
        if group is None or topic is None:
            error = names.group_name_error(group_name)
            if error is not None:
                raise InvalidParameter(error)
            if group is None and not broker.config.auto_create_groups:
                raise GroupNotFound(group_name)
            group = group or GroupConfig(name=group_name)
            topic = topic or retry_topic(group_name, group.retry_queues)
            creations = (EnsureGroups(stamped_ms=broker.now_ms(), groups=(group,)),)
        if is_resent(request):
            own_topic = props.find(request.properties, props.RETRY_TOPIC) or ""
            broker.guard.require(context, on_topic(own_topic, LOOK_UP))
            popped = pop_retry_topic_for(broker, group, request)
            if popped is None:
                return SendTarget(topic, self._writable_queue(topic, request.queue_id), creations)
            if popped.name not in broker.state.topics:
                creations += (EnsureTopics(stamped_ms=broker.now_ms(), topics=(popped,)),)
            return SendTarget(popped, 0, creations)
        retries_max = max_retries(group, request.max_reconsume_times, context)
        in_order = broker.state.locks.consumes_in_order(group_name, broker.now_ms())
        if request.reconsume_times <= retries_max and not in_order:
            return SendTarget(topic, self._writable_queue(topic, request.queue_id), creations)
        dead_letters = broker.state.topics.get(names.dead_letter_topic_name(group_name))
        if dead_letters is None:
            dead_letters = dead_letter_topic(group_name)
            creation = EnsureTopics(stamped_ms=broker.now_ms(), topics=(dead_letters,))
            creations = (*creations, creation)
        return SendTarget(dead_letters, 0, creations)


def max_retries(group: GroupConfig, requested: int | None, context: RequestContext) -> int:
    """How often a group's message is retried before it becomes a dead letter."""
    # Clients before 3.5.9 send a default value that means nothing.
    if requested is not None and context.version >= VERSION_MAX_RECONSUME_TIMES:
        return requested
    return group.retry_max_times


def error_of_refused_put(reason: Reason, topic: TopicConfig, queue_id: int) -> Refused:
    """The refusal of a message whose topic was deleted, or lost the queue, before it was stored."""
    if reason is Reason.UNKNOWN_QUEUE:
        return QueueNotFound(topic.name, queue_id, topic.queues)
    return TopicNotFound(topic.name)
