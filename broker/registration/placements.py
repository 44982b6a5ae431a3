"""Adds what the log records about placement to a registration. This module does no I/O.

See also: `namesrv.queue_lists` combines the placements of all broker groups.
"""

from attrs import evolve

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.state import names
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.topics import PERM_READ, PERM_WRITE, TopicConfig
from dledger_py.broker.wire_records import topic_on_wire
from dledger_py.remoting.commands.registrations import KnownGroup, RegisterBody, TopicPlacement


def is_shared(config: BrokerConfig, topic: str) -> bool:
    """Check whether a topic has a queue list. The template has the list of a new topic."""
    is_system = config.is_system_topic(topic)
    return topic == names.TEMPLATE_TOPIC or not (is_system or names.is_retry_topic(topic))


def with_placements(body: RegisterBody, state: Tables, config: BrokerConfig) -> RegisterBody:
    """Add the peers and the topics' placements. Make the topics of a closed group read-only."""
    table, placements = body.topic_config_serialize_wrapper, {}
    topics = [state.topics.by_name[name] for name in table.topic_config_table]
    if state.peers.topics or state.closure.is_closed:
        for topic in topics:
            if is_shared(config, topic.name) and (placement := _placement(state, config, topic)):
                placements[topic.name] = placement
    for topic in topics:  # Name servers recognise retry topics, which can be many, by their names.
        if not (is_shared(config, topic.name) or names.is_retry_topic(topic.name)):
            placements[topic.name] = TopicPlacement()
    if state.closure.is_closed:
        read_only = (_closed(state, topic) for topic in topics)
        table = evolve(
            table, topic_config_table={topic.name: topic_on_wire(topic) for topic in read_only}
        )
    known_groups = {
        peer.name: KnownGroup(cluster=peer.cluster, version=peer.version, removed=peer.is_removed)
        for peer in state.peers.by_name.values()
    }
    return evolve(
        body, topic_config_serialize_wrapper=table, known_groups=known_groups, placements=placements
    )


def placement_bytes(state: Tables, config: BrokerConfig) -> int:
    """Return an upper bound on the size of one topic's placement, excluding the topic's name."""
    if not (state.peers.topics or state.closure.is_closed):
        return 0
    return 30 + sum(2 * len(name) + 12 for name in (config.broker_name, *state.peers.by_name))


def _closed(state: Tables, topic: TopicConfig) -> TopicConfig:
    """Return a topic's settings as a closed group registers them."""
    removed = PERM_WRITE | (PERM_READ if topic.name in state.closure.drained else 0)
    return evolve(topic, perm=topic.perm & ~removed)


def _placement(state: Tables, config: BrokerConfig, topic: TopicConfig) -> TopicPlacement | None:
    """Return a topic's placement, or None if its route says as much."""
    queues = {name: row.write_queues for name, row in state.peers.hosts(topic.name).items()}
    plan = state.peers.plans.get(topic.name)
    planned = tuple(name for name in plan.peers if name not in queues) if plan else ()
    if not (queues or planned or state.closure.is_closed):
        return None
    queues.update(dict.fromkeys(planned, topic.listed_queues))
    queues[config.broker_name] = state.closure.listed_queues(topic)
    return TopicPlacement(queues=queues, planned=planned)
