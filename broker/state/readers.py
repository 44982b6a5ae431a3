"""Defines which consumer groups read a topic.

A consumer group *reads* a topic if it has subscribed to it, has an offset in it, or is bound to it
as a lite group. It also reads its own retry topics. A reader holds the topic's messages under
`until consumed`, its backlog counts as lag, and its losses are reported.

Invariants: Whether a group's consumers are running, and what they consume at the moment, makes no
difference. A group that was deleted without its offsets reads nothing until it is re-created.
Broadcasting consumers and system groups do not subscribe, so they are readers only where they have
an offset. `readers_of` and `topics_read_by` describe the same relation.

See also: `clients.current_readers` adds the subscriptions that are not recorded yet, and
docs/decisions/subscriptions.md explains the reasons.
"""

from dledger_py.broker.state import names
from dledger_py.broker.state.tables import Tables
from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE


def readers_of(tables: Tables, topic: str) -> list[str]:
    """Return the consumer groups that read a topic."""
    groups = subscribers_of(tables, topic)
    if names.is_retry_topic(topic):
        owner = names.group_of_retry_topic(topic)
        if owner in tables.groups and topic in topics_read_by(tables, owner):
            groups.append(owner)
    elif is_lite_parent(tables, topic):
        groups += lite_groups(tables).get(topic, ())
    return list(dict.fromkeys(groups))


def topics_read_by(tables: Tables, group: str) -> list[str]:
    """Return the topics that a consumer group reads, or would read if it were re-created."""
    topics = tables.subscribed_topics(group)
    if is_lite_parent(tables, parent := tables.groups.options(group).lite_parent):
        topics.append(parent)
    retry_topics = (
        names.retry_topic_name(group),
        *tables.topics.starting_with(names.pop_retry_topic_name(group, "")),
    )
    # Every group has a retry topic. An unused one must not make an idle group a reader.
    topics += [
        topic
        for topic in retry_topics
        if topic in tables.topics and (topics or tables.queues.ends(topic))
    ]
    return list(dict.fromkeys(topics))


def first_unread_offsets(tables: Tables, topic: str) -> dict[int, int] | None:
    """Return the offset from which the messages of each queue wait for a first reader.

    Return None if the topic has a reader, or if its consumers keep their own offsets.
    """
    if topic in tables.unread_topics.broadcast or readers_of(tables, topic):
        return None
    released = tables.unread_topics.released.get(topic, {})
    return {queue_id: released.get(queue_id, 0) for queue_id in tables.queues.queue_ids(topic)}


def subscribers_of(tables: Tables, topic: str) -> list[str]:
    """Return the readers that have a subscription or an offset. Commands depend on the result."""
    return [group for group in tables.subscribed_groups(topic) if group in tables.groups]


def lite_groups(tables: Tables) -> dict[str, list[str]]:
    """Return the sorted lite groups of each parent topic that exists."""
    groups: dict[str, list[str]] = {}
    for name, config in tables.groups.by_name.items():
        if config.attributes and (parent := config.options.lite_parent) in tables.topics:
            groups.setdefault(parent, []).append(name)
    return {parent: sorted(group_names) for parent, group_names in groups.items()}


def is_lite_parent(tables: Tables, topic: str) -> bool:
    """Check whether a topic has the message type LITE."""
    config = tables.topics.get(topic)
    return config is not None and (MESSAGE_TYPE, "LITE") in config.attributes
