"""Copies retention rules and quotas between broker groups."""

from collections.abc import Callable, Mapping
from typing import Final

from dledger_py.admin.definitions.broker_group import BrokerGroup
from dledger_py.migration.apache_rules import FILE_RESERVED_HOURS, short_rule_note
from dledger_py.remoting.commands import attribute_names as keys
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
