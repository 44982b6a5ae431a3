"""Copies the source's definitions to the target, without directing any producer to the target.

Invariants:
- The set of writable queues of a user's topic never changes here.
- A new queue becomes visible to consumers only after each of the topic's consumer groups has an
  offset in it. Without one, a Java consumer would start at the end of the queue.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Final

from attrs import evolve

from dledger_py.admin.definitions import definitions
from dledger_py.admin.definitions.broker_group import BrokerGroup
from dledger_py.admin.definitions.units import format_retention
from dledger_py.admin.requests.config_tables import read_request_modes
from dledger_py.admin.requests.requester import ask, map_concurrently
from dledger_py.admin.wording import listing
from dledger_py.client.errors import ResponseError
from dledger_py.migration.apache_rules import FILE_RESERVED_HOURS, short_rule_note
from dledger_py.migration.errors import MigrationRefused
from dledger_py.migration.live.cluster_view import ClusterView
from dledger_py.migration.live.users import copy_users
from dledger_py.remoting.commands import attribute_names as keys
from dledger_py.remoting.commands.assignments import (
    SetRequestMode,
)
from dledger_py.remoting.commands.attribute_names import LITE_PARENT
from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.retention_rules import parse_rule
from dledger_py.remoting.commands.topic_permissions import PERM_READ, PERM_WRITE
from dledger_py.remoting.commands.topic_prefixes import RETRY_PREFIX
from dledger_py.remoting.commands.topics import TopicConfig

Report = Callable[[str], None]
"""Shows one sentence to the operator."""

COMPARED_SETTINGS: Final = (
    *("messageDelayLevel", "maxMessageSize", "autoCreateTopicEnable"),
    *("autoCreateSubscriptionGroup", "fileReservedTime"),
)
"""The broker settings whose difference applications could notice."""


EXTENSIONS: Final = frozenset(
    {
        *(keys.ORDER_SCOPE, keys.RESERVE_BYTES, keys.RESERVE_MODE, keys.PRIORITY_LOWEST),
        *(keys.QUOTA_MESSAGES_ATTRIBUTE, keys.QUOTA_BYTES_ATTRIBUTE),
    }
)
"""The attributes of topics and consumer groups that Apache's broker rejects."""


async def copy_definitions(view: ClusterView, ordered: Collection[str], report: Report) -> None:
    """Give the target what it needs to serve the source's clients.

    The `ordered` topics get the order flag on the target, so that later steps recognise them even
    if their consumers are offline.

    **Raises** MigrationRefused if the target rejects a definition, would refuse a client, or would
    let a consumer group read a topic that is forbidden to it.
    """
    source, target = view.source, view.target
    _check_blocked_groups(source)
    topics = [
        _copy_of_topic(config, view, topic in ordered, report)
        for topic, config in source.topics.items()
    ]
    topics += [
        evolve(config, perm=PERM_READ | PERM_WRITE, attributes={})
        for group in source.groups
        if (config := source.all_topics.get(RETRY_PREFIX + group))
        and config.topic_name not in target.all_topics
    ]
    groups = [_copy_of_group(config, target, report) for config in source.groups.values()]
    plan = target.plan(topics, groups)
    try:
        if not target.is_apache:
            await definitions.check(target.admin, plan)
    except ResponseError as error:
        raise MigrationRefused(
            f"{target.name} rejects a definition: {error.remark}. Nothing was changed. If this is "
            f"a topic, create it on {target.name} with --perm 4 and supported settings, and run "
            "the command again"
        ) from error
    await copy_users(view, report)
    await definitions.apply(target.admin, plan)
    target = await target.reread()
    await _copy_request_modes(source, target, report)
    await map_concurrently(source.topics, lambda topic: _start_at_beginning(source, target, topic))
    await target.put_topics(
        evolve(target.all_topics[topic], perm=target.all_topics[topic].perm | PERM_READ)
        for topic, config in source.topics.items()
        if config.perm & PERM_READ
    )
    report(
        f"{target.name} has the definitions of {source.name} (topics: {len(source.topics)}, "
        f"consumer groups: {len(source.groups)})."
    )
    _report_differences(source, target, report)


def _check_blocked_groups(source: BrokerGroup) -> None:
    """Refuse to give a consumer group a topic that it is forbidden to read.

    Disabling the group on the target would stop its running consumers of other topics.
    """
    disabled = {name for name, config in source.groups.items() if not config.consume_enable}
    if blocked := sorted(source.forbidden_groups - disabled):
        raise MigrationRefused(
            f"these consumer groups are forbidden to read certain topics on {source.name}, and "
            f"such a block cannot be copied: {listing(blocked)}. Nothing was changed. On "
            f"{source.name}, either disable each group with `updateSubGroup -s false`, or replace "
            "its block with a policy and lift it with Apache's updateAndGetGroupReadForbidden"
        )


def _copy_of_topic(
    config: TopicConfig, view: ClusterView, is_ordered: bool, report: Report
) -> TopicConfig:
    """Return a topic's settings for the target. A new topic is neither readable nor writable."""
    name, target = config.topic_name, view.target
    copy = target.all_topics.get(name)
    if copy is None:
        attributes = topic_attributes(config, view.source, target, report)
        copy = evolve(config, perm=0, attributes=attributes)
    elif (old := parse_rule(config.attributes)) != (new := parse_rule(copy.attributes)):
        report(
            f"Note: the retention of {name} is '{format_retention(old)}' on {view.source.name}, "
            f"but '{format_retention(new)}' on {target.name}."
        )
    return evolve(
        copy,
        read_queue_nums=max(copy.read_queue_nums, config.read_queue_nums),
        order=copy.order or is_ordered,
    )


def _copy_of_group(config: GroupConfig, target: BrokerGroup, report: Report) -> GroupConfig:
    """Return a consumer group's settings for the target.

    They replace any existing settings, which a consumer's heartbeat may have created from defaults.
    """
    if not target.is_apache:
        return config
    attributes = without_extensions(config.group_name, config.attributes, report)
    return evolve(config, attributes=attributes)


async def _start_at_beginning(source: BrokerGroup, target: BrokerGroup, topic: str) -> None:
    """Commit the first offset of the target's queues for each group that has no offset there."""
    groups = [
        group
        for group in source.readers_of(topic)
        if group in source.groups
        and LITE_PARENT not in source.groups[group].attributes
        and not source.only_broadcasts(topic, group)  # Nothing would ever advance its offset.
    ]
    queues = await target.queues(topic) if groups else {}
    for group in groups:
        committed = target.offsets.get(topic, {}).get(group, {})
        for queue_id in range(target.all_topics[topic].read_queue_nums):
            if queue_id not in committed:
                request = UpdateConsumerOffset(
                    consumer_group=group,
                    topic=topic,
                    queue_id=queue_id,
                    commit_offset=queues[queue_id].min_offset,
                )
                await ask(target.admin, target.address, request)


async def _copy_request_modes(source: BrokerGroup, target: BrokerGroup, report: Report) -> None:
    modes = [
        mode
        for mode in (await read_request_modes(source.admin, source.address) or {}).values()
        if mode.topic in source.topics and mode.consumer_group in source.groups
    ]
    existing = await read_request_modes(target.admin, target.address)
    if existing is None:
        if popping := sorted({mode.consumer_group for mode in modes if mode.mode == "POP"}):
            raise MigrationRefused(
                f"{target.name} does not support pop consumption, which {listing(popping)} use; "
                "change these consumer groups to pull mode with setConsumeMode"
            )
        return
    for mode in modes:
        if mode not in existing.values():
            await ask(target.admin, target.address, SetRequestMode(), encode_body(mode))
            report(f"{mode.consumer_group} consumes {mode.topic} in {mode.mode.lower()} mode.")


def _report_differences(source: BrokerGroup, target: BrokerGroup, report: Report) -> None:
    for key in COMPARED_SETTINGS:
        old, new = source.settings.get(key), target.settings.get(key)
        if old and new and old != new:
            report(f"Note: {key} is {old} on {source.name}, but {new} on {target.name}.")
    if source.is_enabled("enablePropertyFilter") and not target.is_enabled("enablePropertyFilter"):
        report(f"Note: SQL92 filters fail on {target.name} unless you set enablePropertyFilter.")
    if source.static_topics:
        report(f"Note: static topics are not migrated: {listing(sorted(source.static_topics))}.")


def topic_attributes(
    config: TopicConfig, source: BrokerGroup, target: BrokerGroup, report: Report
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


def without_extensions(name: str, attributes: Mapping[str, str], report: Report) -> dict[str, str]:
    """Return the attributes that Apache's broker knows, and report the others."""
    for key in sorted(EXTENSIONS.intersection(attributes)):
        report(f"RocketMQ has no attribute {key}, so {name} loses it.")
    return {key: value for key, value in attributes.items() if key not in EXTENSIONS}
