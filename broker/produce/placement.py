"""Decides where a topic is created by its first send, or by a client's `create_topic`.

It is created in every broker group that allows it. This group records the plan in its log, so a
group that is down or closed gets the topic too, and is in the topic's queue list from the start. A
retiring group is left out.
"""

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import PlacedElsewhere
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.peers import PlaceTopic
from dledger_py.broker.state.commands.topics_and_groups import EnsureTopics
from dledger_py.broker.state.topics import TopicConfig


def creation_of(
    broker: BrokerContext, topic: TopicConfig, *, is_automatic: bool
) -> PlaceTopic | EnsureTopics:
    """Return the command that creates a topic which this broker group does not have.

    **Raises** PlacedElsewhere if another group has it, because adding queues would move its keys,
    and GroupsAwaited if that is not known yet.
    """
    peers, now_ms = broker.state.peers, broker.now_ms()
    if hosts := peers.hosts(topic.name):
        raise PlacedElsewhere(topic.name, broker.config.broker_name, sorted(hosts))
    broker.awaited_groups.check_creation(topic.name)
    staying = [peer for peer in peers.members() if not peer.is_retiring]
    if is_automatic:  # The producer has chosen its queue from the template's list.
        with_template = peers.hosts(names.TEMPLATE_TOPIC)
        planned = tuple(peer.name for peer in staying if peer.name in with_template)
    else:
        cluster = broker.config.cluster_name
        planned = tuple(peer.name for peer in staying if peer.cluster == cluster)
    if not planned:
        return EnsureTopics(stamped_ms=now_ms, topics=(topic,))
    return PlaceTopic(
        stamped_ms=now_ms, topic=topic, since_ms=now_ms, is_automatic=is_automatic, peers=planned
    )
