"""Converts Apache's topics and consumer groups to settings that the replicated state accepts.

Invariant: A topic or consumer group is left out only if its name is invalid or its table is full.
An unsupported setting is replaced with the nearest supported one.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from attrs import evolve, frozen
from msgspec.json import encode as json_encode

from dledger_py.broker.admin.topics import UNSUPPORTED_ATTRIBUTES
from dledger_py.broker.state import groups, names, topics
from dledger_py.broker.state.attributes import SUPPORTED_ATTRIBUTES, Attribute, Attributes
from dledger_py.broker.state.group_attributes import GROUP_ATTRIBUTES
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.retention_rules import rule_error
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.broker.wire_records import group_from_wire
from dledger_py.migration.metadata.notes import list_names
from dledger_py.remoting.commands import groups as wire_groups
from dledger_py.remoting.commands import topics as wire_topics
from dledger_py.remoting.commands.retention_rules import RetentionRule
from dledger_py.remoting.retry_policies import InvalidPolicy, checked_policy, stored_policy

RESERVED_ROWS: Final = 32
"""The number of rows in each table that stay free for the standard topics and consumer groups."""

LIGHT_QUEUE_PREFIX: Final = "%LMQ%"

_KEPT_SYSTEM_TOPICS: Final = frozenset({names.TRACE_TOPIC, names.CHECKS_EXHAUSTED_TOPIC})
_ROCKSDB_TOPIC_PREFIX: Final = "RMQ_SYS_ROCKSDB_"


@frozen(kw_only=True)
class BrokerNames:
    """The names of the cluster and the broker group. A renamed broker has several of each."""

    clusters: frozenset[str] = frozenset()
    brokers: frozenset[str] = frozenset()

    def is_internal(self, topic: str) -> bool:
        """Check whether Apache's broker uses the topic for its own purposes."""
        return topic not in _KEPT_SYSTEM_TOPICS and (
            topic in names.SYSTEM_TOPICS
            or topic.startswith((names.SYSTEM_TOPIC_PREFIX, _ROCKSDB_TOPIC_PREFIX))
            or topic in self.clusters
            or topic in self.brokers
            or any(topic == names.reply_topic_name(cluster) for cluster in self.clusters)
        )


def derive_names(
    table: Mapping[str, wire_topics.TopicConfig], other_topics: Iterable[str]
) -> BrokerNames:
    """Derive the names of the cluster and the broker group from the broker's own topics."""
    all_topics = {*table, *other_topics}

    def suffixes(prefix: str) -> set[str]:
        return {name.removeprefix(prefix) for name in all_topics if name.startswith(prefix)}

    templates = {name for name, config in table.items() if config.perm & topics.PERM_INHERIT}
    clusters = suffixes(names.revive_topic_name(""))
    clusters |= {name for name in templates if names.reply_topic_name(name) in table}
    brokers = suffixes(names.broker_member_topic_name(""))
    if clusters & templates and not brokers:
        # Release 4 has only a template with one queue, and a user's topic can look the same.
        candidates = {name for name in templates - clusters if table[name].write_queue_nums == 1}
        candidates -= {names.TEMPLATE_TOPIC}
        brokers = candidates if len(candidates) == 1 else set()
    return BrokerNames(clusters=frozenset(clusters), brokers=frozenset(brokers))


def topic_capacity() -> int:
    """Return the maximum number of topics that can be imported."""
    return topics.TOPICS_MAX - RESERVED_ROWS


def convert_topics(
    configs: Iterable[wire_topics.TopicConfig], used: Collection[str], notes: list[str]
) -> dict[str, TopicConfig]:
    """Convert the topics. If there are too many, those in `used` are preferred."""
    converted = {}
    for config in configs:
        name = config.topic_name
        if (error := names.topic_name_error(name)) and not names.is_legal_pop_retry_topic(name):
            notes.append(f"Topic {name!r} and its messages are not imported: {error}.")
        else:
            converted[name] = _convert_topic(config, notes)
    ranked = sorted(
        converted, key=lambda name: (name not in used, names.is_retry_topic(name), name)
    )
    if excess := ranked[topic_capacity() :]:
        notes.append(
            f"A broker group can have at most {topics.TOPICS_MAX} topics, so these topics and "
            f"their messages are not imported: {list_names(excess)}."
        )
    return {name: converted[name] for name in sorted(converted.keys() - excess)}


def _convert_topic(config: wire_topics.TopicConfig, notes: list[str]) -> TopicConfig:
    subject = f"topic {config.topic_name!r}"
    topic = TopicConfig(
        name=config.topic_name,
        read_queues=_clamp(config.read_queue_nums, topics.QUEUES_MAX),
        write_queues=_clamp(config.write_queue_nums, topics.QUEUES_MAX),
        perm=config.perm & topics.PERM_MAX,
        filter_type="MULTI_TAG" if config.topic_filter_type == "MULTI_TAG" else "SINGLE_TAG",
        sys_flag=config.topic_sys_flag,
        order=config.order,
        attributes=_convert_attributes(subject, config.attributes, SUPPORTED_ATTRIBUTES, notes),
    )
    for key, old, new in (
        ("readQueueNums", config.read_queue_nums, topic.read_queues),
        ("writeQueueNums", config.write_queue_nums, topic.write_queues),
        ("perm", config.perm, topic.perm),
        ("topicFilterType", config.topic_filter_type, topic.filter_type),
    ):
        if old != new:
            notes.append(_changed(subject, key, old, new))
    # The cleanup policy comes last, so that a compacted topic stays compacted if it can.
    for key in RetentionRule(compacted=True).attributes():
        attributes = dict(topic.attributes)
        if key in attributes and (error := rule_error(topic)):
            value = attributes.pop(key)
            notes.append(f"The attribute {key}={value} of {subject} is not imported: {error}.")
            topic = evolve(topic, attributes=tuple(attributes.items()))
    return topic


def convert_groups(
    configs: Iterable[wire_groups.GroupConfig], used: Collection[str], notes: list[str]
) -> dict[str, GroupConfig]:
    """Convert the consumer groups. If there are too many, those in `used` are preferred."""
    converted = {}
    for config in configs:
        name = config.group_name
        if error := names.group_name_error(name):
            notes.append(f"Consumer group {name!r} is not imported: {error}.")
        else:
            converted[name] = _convert_group(config, notes)
    ranked = sorted(converted, key=lambda name: (name not in used, name))
    if excess := ranked[groups.GROUPS_MAX - RESERVED_ROWS :]:
        notes.append(
            f"A broker group can have at most {groups.GROUPS_MAX} consumer groups, so the settings "
            f"of these groups are not imported: {list_names(excess)}."
        )
    return {name: converted[name] for name in sorted(converted.keys() - excess)}


def _convert_group(config: wire_groups.GroupConfig, notes: list[str]) -> GroupConfig:
    subject = f"consumer group {config.group_name!r}"
    group = evolve(
        group_from_wire(config),
        retry_queues=_clamp(config.retry_queue_nums, groups.RETRY_QUEUES_MAX),
        attributes=_convert_attributes(subject, config.attributes, GROUP_ATTRIBUTES, notes),
    )
    if group.retry_queues != config.retry_queue_nums:
        notes.append(
            _changed(subject, "retryQueueNums", config.retry_queue_nums, group.retry_queues)
        )
    try:
        checked_policy(config.group_retry_policy)
        error = groups.settings_error(group)
    except InvalidPolicy as invalid:
        error = str(invalid)
        if policy := stored_policy(config.group_retry_policy):
            notes.append(f"The retry delays of {subject} are shortened to at most 12 hours.")
            return evolve(group, retry_policy=json_encode(policy.document()).decode())
    if error:
        notes.append(f"The retry policy of {subject} is replaced with the default: {error}.")
        return evolve(group, retry_policy=GroupConfig(name=group.name).retry_policy)
    return group


def _convert_attributes(
    subject: str, values: Mapping[str, str], definitions: Mapping[str, Attribute], notes: list[str]
) -> Attributes:
    kept = {}
    for signed_key, value in values.items():
        if signed_key.startswith("-"):  # Some releases store a change instead of applying it.
            continue
        key = signed_key.removeprefix("+")
        if key not in definitions:
            reason = "this broker has no such attribute"
        elif feature := UNSUPPORTED_ATTRIBUTES.get((key, value)):
            reason = f"this broker does not support {feature}, so the topic becomes an ordinary one"
        elif expected := definitions[key].expectation(value):
            reason = f"the value must be {expected}"
        else:
            kept[key] = value
            continue
        notes.append(f"The attribute {key}={value} of {subject} is not imported: {reason}.")
    return tuple(sorted(kept.items()))


def _clamp(number: int, maximum: int) -> int:
    return max(0, min(number, maximum))


def _changed(subject: str, key: str, old: object, new: object) -> str:
    return f"The setting {key}={old} of {subject} is not supported, so it is changed to {new}."
