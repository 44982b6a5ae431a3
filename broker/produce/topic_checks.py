"""Determines a message's target topic and queue, and rejects the send if either does not exist.

A missing topic is created from the template that the request names (`TBW102`), if both the settings
and the template allow it. Otherwise, the send is rejected with `TopicNotFound`.

Source: docs/internals/protocol/messages.md and topics-and-groups.md;
AbstractSendMessageProcessor.java.
"""

import random

from attrs import define, field, frozen

from dledger_py.access.permissions import LOOK_UP, on_topic
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    ArchiveShareUsed,
    GroupNotFound,
    InvalidParameter,
    NotPermitted,
    QueueNotFound,
    TopicNotFound,
    TopicPaused,
)
from dledger_py.broker.produce.late_messages import read_queue_for
from dledger_py.broker.produce.placement import creation_of
from dledger_py.broker.produce.resent_dead_letters import is_resent, pop_retry_topic_for
from dledger_py.broker.state import names
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.peers import PlaceTopic
from dledger_py.broker.state.commands.resizes import RecordResize
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups, EnsureTopics
from dledger_py.broker.state.failures import is_retried
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.replies import Reason
from dledger_py.broker.state.topics import (
    TopicConfig,
    dead_letter_topic,
    retry_topic,
    topic_from_template,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.consumed_topics import consumed_topic
from dledger_py.remoting.router import Refused, RequestContext
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import VERSION_MAX_RECONSUME_TIMES

Creation = EnsureTopics | PlaceTopic | EnsureGroups | RecordResize


@frozen
class SendTarget:
    """The topic and queue in which a message will be stored."""

    topic: TopicConfig
    queue_id: int
    creations: tuple[Creation, ...] = ()
    """The commands that create a missing topic, queue or group. They precede the message."""


@define(eq=False)
class TopicChecks:
    """Finds the target of each message, and creates missing topics and consumer groups."""

    broker: BrokerContext
    _pending_topics: dict[str, TopicConfig] = field(factory=dict, init=False)
    """The topics that have been proposed but not yet applied. Concurrent sends to a new topic share
    one proposal.
    """

    def find_target(self, request: SendMessage, context: RequestContext) -> SendTarget:
        """Return the topic and queue for the message.

        **Raises** `TopicNotFound` if the topic does not exist and cannot be created, or another
        `Refused` error if the message cannot be sent to it.
        """
        broker, name = self.broker, request.topic
        if not names.producers_may_send(name):
            raise NotPermitted(f"Sending message to topic[{name}] is forbidden.")
        if names.is_retry_topic(name):
            return self._retry_target(request, context)
        topic = broker.state.topics.get(name) or self._pending_topics.get(name)
        if broker.state.archive.exceeds_share(name):
            broker.limits.record("archive_rows", f"topic {name}")
            raise ArchiveShareUsed(name)
        if topic is not None:
            return SendTarget(topic, self._writable_queue(topic, request.queue_id))
        topic = self._topic_from_template(request)
        creation = creation_of(broker, topic, is_automatic=True)
        return SendTarget(topic, self._writable_queue(topic, request.queue_id), (creation,))

    def is_new(self, topic: str) -> bool:
        """Check whether the topic is being created."""
        return topic in self._pending_topics

    def create(self, creation: Creation) -> None:
        """Propose the creation of a topic, a read queue or a consumer group.

        If the creation fails, the messages that follow it in the log are rejected.
        """
        topics = () if isinstance(creation, EnsureGroups | RecordResize) else creation.topics
        self._pending_topics.update((topic.name, topic) for topic in topics)

        def completed(_outcome: object) -> None:
            for topic in topics:
                self._pending_topics.pop(topic.name, None)

        self.broker.proposer.submit(encode_command(creation), completed, completed)

    def _topic_from_template(self, request: SendMessage) -> TopicConfig:
        """Return the settings for a new topic, based on the template named in the request.

        **Raises** `TopicNotFound` if the topic may not be created automatically.
        """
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
        """Return the requested queue id, or a random one if the client lets the broker choose."""
        if topic.name in self.broker.state.resizes.paused:
            raise TopicPaused(topic.name)
        if not topic.writable:
            raise NotPermitted(
                f"topic {topic.name!r} is read-only on broker {self.broker.config.broker_name}"
            )
        if self.broker.state.closure.rejects(topic):
            raise NotPermitted(
                f"broker group {self.broker.config.broker_name} is closed to producers; to reopen "
                "it, run: dledger admin addWritePerm"
            )
        if queue_id >= topic.queues:
            raise QueueNotFound(topic.name, queue_id, topic.queues)
        if queue_id >= 0:
            return queue_id
        if not topic.write_queues:
            raise NotPermitted(f"topic {topic.name!r} has no writable queues")
        return random.randrange(topic.write_queues)

    def _retry_target(self, request: SendMessage, context: RequestContext) -> SendTarget:
        """Return the target for a message sent directly to a group's retry topic.

        The message goes to the dead-letter topic if it has been retried too many times. The same
        applies if the group consumes in order, because ordered consumers retry locally and send a
        message back only after giving up on it. A resent dead letter goes to whichever retry topic
        the consumer group reads.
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
            original_topic = props.find(request.properties, props.RETRY_TOPIC) or ""
            broker.guard.require(context, on_topic(original_topic, LOOK_UP))
            source = consumed_topic(props.decode(request.properties))
            pop_topic = pop_retry_topic_for(broker, group, source, request)
            if pop_topic is None:
                return SendTarget(topic, self._writable_queue(topic, request.queue_id), creations)
            broker.guard.require(context, on_topic(source, LOOK_UP))
            if pop_topic.name not in broker.state.topics:
                creations += (EnsureTopics(stamped_ms=broker.now_ms(), topics=(pop_topic,)),)
            if command := read_queue_for(broker, broker.state.topics.by_name[source]):
                creations += (command,)
            return SendTarget(pop_topic, 0, creations)
        attempts_max = stated_attempts_max(request.max_reconsume_times, context)
        in_order = broker.state.locks.consumes_in_order(group_name, broker.now_ms())
        if not in_order and is_retried(group, request.reconsume_times, attempts_max):
            return SendTarget(topic, self._writable_queue(topic, request.queue_id), creations)
        dead_letters = broker.state.topics.get(names.dead_letter_topic_name(group_name))
        if dead_letters is None:
            dead_letters = dead_letter_topic(group_name)
            creation = EnsureTopics(stamped_ms=broker.now_ms(), topics=(dead_letters,))
            creations = (*creations, creation)
        return SendTarget(dead_letters, 0, creations)


def stated_attempts_max(retries_max: int | None, context: RequestContext) -> int | None:
    """Return the limit on attempts that a request states as `maxReconsumeTimes`, if any."""
    # Clients older than 3.5.9 send a meaningless default value.
    if retries_max is None or context.version < VERSION_MAX_RECONSUME_TIMES:
        return None
    return 1 + retries_max


def rejected_put_error(reason: Reason, topic: TopicConfig, queue_id: int) -> Refused:
    """Return the error for a send whose topic or queue was removed in the meantime."""
    if reason is Reason.UNKNOWN_QUEUE:
        return QueueNotFound(topic.name, queue_id, topic.queues)
    return TopicNotFound(topic.name)
