"""Creates the standard topics and groups when a member becomes the leader."""

from attrs import evolve

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.commands.topics_and_groups import Initialise, PutTopic
from dledger_py.broker.state.groups import standard_groups
from dledger_py.broker.state.names import TEMPLATE_TOPIC, TIMER_TOPIC
from dledger_py.broker.state.timer_wheel import QUEUES_WITH_LANES
from dledger_py.broker.state.topics import standard_topics


def create_standard_tables(broker: BrokerContext) -> None:
    """Propose any standard topics and groups that are missing. Only the leader calls this."""
    config, state = broker.config, broker.state
    topics = standard_topics(
        config.cluster_name,
        config.broker_name,
        auto_create=config.auto_create_topics,
        trace=config.trace_topic,
    )
    queue_counts = {TEMPLATE_TOPIC: config.default_topic_queues, TIMER_TOPIC: QUEUES_WITH_LANES}
    missing_topics = tuple(
        evolve(topic, read_queues=queues, write_queues=queues)
        if (queues := queue_counts.get(topic.name))
        else topic
        for topic in topics
        if topic.name not in state.topics
    )
    missing_groups = tuple(group for group in standard_groups() if group.name not in state.groups)
    timer_topic = state.topics.get(TIMER_TOPIC)
    if timer_topic is not None and timer_topic.queues < QUEUES_WITH_LANES:  # Old data has fewer.
        broker.proposer.propose(
            PutTopic(
                stamped_ms=broker.now_ms(),
                name=TIMER_TOPIC,
                read_queues=QUEUES_WITH_LANES,
                write_queues=QUEUES_WITH_LANES,
            )
        )
    if missing_topics or missing_groups:
        broker.proposer.propose(
            Initialise(stamped_ms=broker.now_ms(), topics=missing_topics, groups=missing_groups)
        )
