"""Decides which topics may have a retention rule, and which topics a change of a rule concerns.

See also: `remoting.commands.retention_rules` defines the rules, and `Tables.retention_rule` returns
the rule of a topic.
"""

from collections.abc import Iterable, Sequence

from attrs import evolve

from dledger_py.broker.state import names
from dledger_py.broker.state.feature_level import TOPIC_GUARDS
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.commands.attribute_names import CLEANUP_POLICY, MESSAGE_TYPE, RESERVE_TIME
from dledger_py.remoting.commands.retention_rules import parse_rule


def rule_error(config: TopicConfig) -> str | None:
    """Return an error message if the topic has a rule that is invalid or cannot apply to it."""
    rule, name = parse_rule(config.attributes), config.name
    if rule is None:
        return None
    if (MESSAGE_TYPE, "LITE") in config.attributes:
        return f"topic {name!r} has the message type LITE, so it cannot have a retention rule"
    if not can_have_rule(config):
        return f"topic {name!r} is internal to the broker, so it cannot have a retention rule"
    if error := rule.error():
        return f"invalid retention rule for topic {name!r}: {error}"
    return None


def can_have_rule(config: TopicConfig) -> bool:
    """Check that a topic is neither of the type LITE nor internal to the broker."""
    return not (
        (MESSAGE_TYPE, "LITE") in config.attributes
        or config.name in names.SYSTEM_TOPICS
        or config.name.startswith((names.SYSTEM_TOPIC_PREFIX, names.RETRY_PREFIX))
    )


def rule_sources(tables: Tables, topic: str) -> Sequence[str]:
    """Return the topics whose rules apply to a topic. A retry topic inherits those of others."""
    if not names.is_retry_topic(topic):
        return (topic,)
    if parts := names.split_pop_retry_topic(topic):
        return parts[1:]
    return tables.subscribed_topics(topic.removeprefix(names.RETRY_PREFIX))


def record_rule_change(tables: Tables, topic: str) -> None:
    """Invalidate the deletions that have been planned under a topic's rule."""
    tables.archive.rules_version += 1
    if tables.feature_level.has(TOPIC_GUARDS):
        tables.archive.rule_changes.put(tables.archive.rules_version, topic)


def without_ignored_rules(topics: Iterable[TopicConfig]) -> list[TopicConfig]:
    """Return the topics that have a rule from before feature level 6, with the rule removed.

    The attributes have no effect at the lower levels. If they took effect with the upgrade, it
    would delete messages without anybody having asked for that.
    """
    return [
        evolve(
            config,
            attributes=tuple(
                pair for pair in config.attributes if pair[0] not in (RESERVE_TIME, CLEANUP_POLICY)
            ),
        )
        for config in topics
        if config.attributes and parse_rule(config.attributes) is not None
    ]
