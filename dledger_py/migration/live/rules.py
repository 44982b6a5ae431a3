"""Copies retention rules and quotas between broker groups, and counts the history of a topic."""

from collections.abc import Callable, Collection, Mapping
from typing import Final

from attrs import evolve

from dledger_py.admin.requester import map_concurrently
from dledger_py.admin.units import format_retention
from dledger_py.migration.apache_rules import FILE_RESERVED_HOURS, short_rule_note
from dledger_py.migration.live.backlog import Remainder
from dledger_py.migration.live.broker_group import BrokerGroup
from dledger_py.remoting.commands import attribute_names as keys
from dledger_py.remoting.commands.retention_rules import parse_rule
from dledger_py.remoting.commands.topics import TopicConfig

EXTENSIONS: Final = frozenset(
    {
        *(keys.ORDER_SCOPE, keys.RESERVE_BYTES, keys.RESERVE_MODE, keys.PRIORITY_LOWEST),
        *(keys.QUOTA_MESSAGES_ATTRIBUTE, keys.QUOTA_BYTES_ATTRIBUTE),
    }
)
"""The attributes of topics and consumer groups that Apache's broker rejects."""


def topic_attributes(
    config: TopicConfig, source: BrokerGroup, target: BrokerGroup, report: Callable[[str], None]
) -> dict[str, str]:
    """Return the attributes for a topic's copy on the target, and report those left out."""
    name, attributes = config.topic_name, dict(config.attributes)
    if target.is_apache:
        is_tiered = "Tiered" in target.settings.get("messageStorePlugIn", "")
        if keys.RESERVE_TIME in attributes and not is_tiered:
            del attributes[keys.RESERVE_TIME]
            report(f"{target.name} has no tiered storage, so {name} loses {keys.RESERVE_TIME}.")
        return without_extensions(name, attributes, report)
    hours = source.settings.get("fileReservedTime", "")
    log_hours = int(hours) if hours.isdecimal() else FILE_RESERVED_HOURS
    if source.is_apache and (note := short_rule_note(name, attributes, log_hours)):
        del attributes[keys.RESERVE_TIME]
        report(note)
    return attributes


def without_extensions(
    name: str, attributes: Mapping[str, str], report: Callable[[str], None]
) -> dict[str, str]:
    """Return the attributes that Apache's broker knows, and report the others."""
    for key in sorted(EXTENSIONS.intersection(attributes)):
        report(f"RocketMQ has no attribute {key}, so {name} loses it.")
    return {key: value for key, value in attributes.items() if key not in EXTENSIONS}


async def read_history(
    broker_group: BrokerGroup, topics: Collection[str], abandoned: Collection[str]
) -> list[Remainder]:
    """Count the messages that a topic's rule keeps even after they have been consumed."""

    async def read(topic: str) -> Remainder | None:
        rule = parse_rule(broker_group.all_topics[topic].attributes)
        if rule is None or rule.until_consumed or topic in abandoned:
            return None
        queues = list((await broker_group.queues(topic)).values())
        if rule.compacted and broker_group.is_apache:
            # Its minimum offset does not account for its compaction log.
            queues = [evolve(queue, min_offset=0) for queue in queues]
        count = sum(queue.count_from(0) for queue in queues)
        advice = "send every key again" if rule.compacted else "copy them if you need them"
        detail = f"kept by the rule '{format_retention(rule)}'; {advice}, then use --abandon"
        return Remainder(kind="history", topic=topic, count=count, detail=detail) if count else None

    return [remainder for remainder in await map_concurrently(topics, read) if remainder]
