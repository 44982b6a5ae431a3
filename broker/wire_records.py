"""Converts topics and groups between the replicated state and RocketMQ's JSON bodies."""

from functools import lru_cache
from typing import Any, Final

from msgspec import Raw
from msgspec.json import decode as json_decode
from msgspec.json import encode as json_encode

from dledger_py.broker.state.config_tables import ConfigTable, Named
from dledger_py.broker.state.config_tables import DataVersion as TableVersion
from dledger_py.broker.state.groups import GroupConfig, Groups
from dledger_py.broker.state.topics import TOPICS_MAX, TopicConfig, Topics
from dledger_py.limits import capacity
from dledger_py.remoting.commands import groups as wire_groups
from dledger_py.remoting.commands import topics as wire_topics
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.wire.frame import FRAME_SIZE_MAX

TABLE_BYTES_MAX: Final = FRAME_SIZE_MAX - (1 << 20)
PAGE_ENTRIES: Final = 5_000  # This many topics or groups fit in a frame, whatever their settings.
UNPAGED_GROUPS_MAX: Final = 20_000  # This many groups fit unless they have long retry policies.


def version_on_wire(version: TableVersion, term: int) -> wire_topics.DataVersion:
    """Convert a table's version to its wire form. The term fences off a deposed leader."""
    return wire_topics.DataVersion(
        state_version=term, timestamp=version.timestamp_ms, counter=version.counter
    )


def topic_on_wire(topic: TopicConfig) -> wire_topics.TopicConfig:
    """Convert one topic's settings to their wire form."""
    return wire_topics.TopicConfig(
        topic_name=topic.name,
        read_queue_nums=topic.read_queues,
        write_queue_nums=topic.write_queues,
        perm=topic.perm,
        topic_filter_type=topic.filter_type,
        topic_sys_flag=topic.sys_flag,
        order=topic.order,
        attributes=dict(topic.attributes),
    )


def topic_from_wire(topic: wire_topics.TopicConfig) -> TopicConfig:
    """Convert the settings of another broker group's topic to their stored form."""
    return TopicConfig(
        name=topic.topic_name,
        read_queues=topic.read_queue_nums,
        write_queues=topic.write_queue_nums,
        perm=topic.perm,
        filter_type=topic.topic_filter_type,
        sys_flag=topic.topic_sys_flag,
        order=topic.order,
        attributes=tuple(sorted(topic.attributes.items())),
    )


@lru_cache(maxsize=capacity(TOPICS_MAX))
def _topic_text(topic: TopicConfig) -> Raw:
    """Return a topic's settings as JSON.

    The result is cached, because encoding 10,000 topics would block the event loop for 100 ms. The
    table is sent to name servers twice a minute and after each change.
    """
    return Raw(encode_body(topic_on_wire(topic)))


def exceeds_frame(topics: Topics, placement_bytes: int = 0) -> bool:
    """Check whether the topics, with placements of this size, may be too large for one frame."""
    names = 2 if placement_bytes else 1
    return len(topics) > PAGE_ENTRIES and TABLE_BYTES_MAX < sum(
        names * len(topic.name) + 4 + placement_bytes + len(_topic_text(topic)) for topic in topics
    )


def page_of[ConfigT: Named](table: ConfigTable[ConfigT], first: int) -> dict[str, ConfigT]:
    """Return the entries of one page, which starts at an index in the order of the names."""
    names = sorted(table.by_name)[max(0, first) :]
    if len(names) > PAGE_ENTRIES + 1:  # Apache's tools would not request a last page of one entry.
        del names[PAGE_ENTRIES:]
    return {name: table.by_name[name] for name in names}


def topic_table_on_wire(topics: Topics, term: int) -> wire_topics.TopicTable:
    """Convert the topic table to its wire form.

    The fields for static topics are empty, but RocketMQ's Java code requires them.
    """
    version = version_on_wire(topics.data_version, term)
    table: dict[str, Any] = {topic.name: _topic_text(topic) for topic in topics}
    return wire_topics.TopicTable(
        data_version=version,
        topic_config_table=table,
        mapping_data_version=version,
        topic_queue_mapping_detail_map={},
        topic_queue_mapping_info_map={},
    )


def group_on_wire(group: GroupConfig) -> wire_groups.GroupConfig:
    """Convert one consumer group's settings to their wire form."""
    policy: dict[str, Any] = json_decode(group.retry_policy)
    return wire_groups.GroupConfig(
        group_name=group.name,
        consume_enable=group.consume_enable,
        consume_from_min_enable=group.consume_from_min_enable,
        consume_broadcast_enable=group.consume_broadcast_enable,
        consume_message_orderly=group.consume_message_orderly,
        retry_queue_nums=group.retry_queues,
        retry_max_times=group.retry_max_times,
        group_retry_policy=policy,
        broker_id=group.broker_id,
        which_broker_when_consume_slowly=group.which_broker_when_consume_slowly,
        notify_consumer_ids_changed_enable=group.notify_consumer_ids_changed_enable,
        group_sys_flag=group.sys_flag,
        consume_timeout_minute=group.consume_timeout_minutes,
        attributes=dict(group.attributes),
    )


def group_from_wire(group: wire_groups.GroupConfig) -> GroupConfig:
    """Convert the consumer group settings in an operator's request to their stored form."""
    return GroupConfig(
        name=group.group_name,
        consume_enable=group.consume_enable,
        consume_from_min_enable=group.consume_from_min_enable,
        consume_broadcast_enable=group.consume_broadcast_enable,
        consume_message_orderly=group.consume_message_orderly,
        retry_queues=group.retry_queue_nums,
        retry_max_times=group.retry_max_times,
        retry_policy=json_encode(dict(group.group_retry_policy)).decode(),
        broker_id=group.broker_id,
        which_broker_when_consume_slowly=group.which_broker_when_consume_slowly,
        notify_consumer_ids_changed_enable=group.notify_consumer_ids_changed_enable,
        sys_flag=group.group_sys_flag,
        consume_timeout_minutes=group.consume_timeout_minute,
        attributes=tuple(sorted(group.attributes.items())),
    )


def group_table_on_wire(groups: Groups, term: int) -> wire_groups.GroupTable:
    """Convert the table of consumer groups to its wire form."""
    return wire_groups.GroupTable(
        data_version=version_on_wire(groups.data_version, term),
        subscription_group_table={group.name: group_on_wire(group) for group in groups},
    )
