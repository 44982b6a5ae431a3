"""Combines the tables, request modes and users of Apache's store into one `Metadata` record."""

import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from attrs import evolve, field, frozen

from dledger_py.access.users import User
from dledger_py.broker.state import names
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.request_modes import MODES, MODES_MAX, PULL, RequestMode
from dledger_py.broker.state.topics import PERM_READ, QUEUES_MAX, TopicConfig
from dledger_py.migration.errors import MigrationRefused, UnreadableStore
from dledger_py.migration.metadata import definitions
from dledger_py.migration.metadata.apache_json import read_config
from dledger_py.migration.metadata.definitions import LIGHT_QUEUE_PREFIX, BrokerNames
from dledger_py.migration.metadata.layouts import ApacheTables, read_tables
from dledger_py.migration.metadata.notes import list_names
from dledger_py.migration.metadata.queue_counts import may_have_lost_queues, queue_counts
from dledger_py.migration.metadata.users import has_users, read_users
from dledger_py.remoting.commands import groups as wire_groups
from dledger_py.remoting.commands import topics as wire_topics
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_parsed
from dledger_py.remoting.commands.lite import split_lite_queue_name
from dledger_py.remoting.wire.schema import Int32

BROADCAST_SUFFIX: Final = "@broadcast"
"""Marks the offsets of a group's slowest broadcasting consumer (`BroadcastOffsetManager.java`).

Apache reads them only for a consumer that moves between its remoting proxy and the broker, or that
asks that proxy where to start. Every broadcasting consumer stores its own offsets.
"""


@frozen(kw_only=True)
class Metadata:
    """Everything in Apache's store except for the messages."""

    topics: Mapping[str, TopicConfig] = field(factory=dict)
    """The topics to import. Apache's internal topics are excluded."""
    rejected_topics: frozenset[str] = frozenset()
    """The topics that cannot be imported, because their names are invalid or there are too many."""
    groups: Mapping[str, GroupConfig] = field(factory=dict)
    offsets: Mapping[tuple[str, str, int], int] = field(factory=dict)
    """The consumer offsets, keyed by (group, topic, queue id).

    They include offsets in internal and deleted topics, and may be outside a queue's range. A lite
    topic appears as queue 0 of `%LMQ%$<parent>$<name>`.
    """
    request_modes: Mapping[tuple[str, str], RequestMode] = field(factory=dict)
    """The request modes, keyed by (topic, group)."""
    users: Sequence[User] = ()
    """The users. Their encrypted secrets differ between reads, because the nonces are random."""
    notes: Sequence[str] = ()
    """Sentences that describe what cannot be imported unchanged."""
    broker_names: BrokerNames = field(factory=BrokerNames)
    may_lack_topics: bool = False
    """Whether some topics may be recorded only in the commit log (see `with_topics_of`)."""

    @property
    def cluster_name(self) -> str | None:
        """The name of the cluster, if the store identifies exactly one."""
        return _only(self.broker_names.clusters)

    @property
    def broker_name(self) -> str | None:
        """The name of the broker group, if the store identifies exactly one."""
        return _only(self.broker_names.brokers)

    def is_internal(self, topic: str) -> bool:
        """Check whether Apache's broker uses the topic for its own purposes."""
        return self.broker_names.is_internal(topic)

    def with_topics_of(self, queues: Iterable[tuple[str, int]]) -> Metadata:
        """Add the topics that have messages in the commit log, if their definitions may be lost.

        Otherwise, a topic without a definition has been deleted, and is not added.
        """
        if not self.may_lack_topics:
            return self
        counts: dict[str, int] = {}
        for topic, queue_id in queues:
            if topic not in self.topics and not self.is_internal(topic) and queue_id < QUEUES_MAX:
                counts[topic] = max(counts.get(topic, 0), queue_id + 1)
        notes = list(self.notes)
        configs = _default_topics(counts, self.offsets)
        room = definitions.topic_capacity() - len(self.topics)
        added = definitions.convert_topics(configs[:room], counts, notes)
        if added:
            notes.append(
                "These topics have messages but no saved settings, so they get the default "
                f"settings: {list_names(added)}. If one had been deleted, delete it again."
            )
        return evolve(
            self,
            topics={**self.topics, **added},
            rejected_topics=self.rejected_topics | (counts.keys() - added.keys()),
            notes=tuple(notes),
        )


@frozen(kw_only=True)
class _StoredMode:
    """An entry of `messageRequestMode.json`."""

    mode: str = PULL
    pop_share_queue_num: Int32 = 0


def read_metadata(
    store: Path,
    *,
    metadata_format: str | None = None,
    key_file: Path | None = None,
    acl_files: Sequence[Path] = (),
    without_users: bool = False,
) -> Metadata:
    """Read the metadata in the store directory of a stopped broker.

    `metadata_format` is a key of `layouts.LAYOUTS`, and is normally detected. `key_file` is the new
    cluster's key, which encrypts the users' secrets. `acl_files` are `plain_acl.yml` files.

    **Raises** MigrationRefused if a file is damaged, if the format is unclear, or if there are
    users and neither `key_file` nor `without_users` is given.
    """
    config = store / "config"
    if without_users and acl_files:
        raise MigrationRefused("--plain-acl and --without-users cannot be used together")
    tables = read_tables(config, metadata_format)
    notes = tables.notes
    users = () if without_users else read_users(config, acl_files, key_file, notes)
    if without_users and has_users(config):
        notes.append("The store's users and policies are not imported. They require --key-file.")

    needs_queues = tables.may_lack_definitions or len(tables.topics) > definitions.topic_capacity()
    queues = queue_counts(store) if needs_queues else {}
    consumed_topics = {topic for _group, topic, _queue_id in tables.offsets}
    broker_names = definitions.derive_names(tables.topics, {*consumed_topics, *queues})
    offsets = _usable_offsets(tables)
    active_groups = {group for group, _topic, _queue_id in offsets} | {
        group.removesuffix(BROADCAST_SUFFIX)
        for group, _topic, _queue_id in tables.offsets
        if group.endswith(BROADCAST_SUFFIX)
    }
    if tables.may_lack_definitions:
        _add_missing_definitions(tables, queues, active_groups, broker_names)
    wanted = [name for name in tables.topics if not broker_names.is_internal(name)]
    topics = definitions.convert_topics((tables.topics[name] for name in wanted), queues, notes)
    disabled_groups = _disable_blocked_groups(tables, topics)
    groups = definitions.convert_groups(
        tables.groups.values(), active_groups | disabled_groups, notes
    )
    request_modes = _read_request_modes(config / "messageRequestMode.json", topics, notes)
    _note_static_topics(config / "topicQueueMapping.json", topics, notes)
    return Metadata(
        topics=topics,
        rejected_topics=frozenset(wanted).difference(topics),
        groups=groups,
        offsets=offsets,
        request_modes=request_modes,
        users=users,
        notes=tuple(notes),
        broker_names=broker_names,
        may_lack_topics=tables.may_lack_definitions and (not queues or may_have_lost_queues(store)),
    )


def _only(candidates: Collection[str]) -> str | None:
    return next(iter(candidates)) if len(candidates) == 1 else None


def _usable_offsets(tables: ApacheTables) -> dict[tuple[str, str, int], int]:
    offsets = {}
    broadcasting_groups, invalid_groups, light_queues = set(), set(), set()
    for (group, topic, queue_id), offset in tables.offsets.items():
        if offset < 0 or queue_id < 0:  # A negative offset means that none is set.
            continue
        if group.endswith(BROADCAST_SUFFIX):
            broadcasting_groups.add(group.removesuffix(BROADCAST_SUFFIX))
        elif names.group_name_error(group):
            invalid_groups.add(group)
        elif topic.startswith(LIGHT_QUEUE_PREFIX) and not split_lite_queue_name(topic):
            light_queues.add(topic)
        else:
            offsets[group, topic, queue_id] = offset
    if broadcasting_groups:
        tables.notes.append(
            "The consumers of these broadcasting groups store their own offsets, and continue from "
            f"them if broker_name stays the same: {list_names(broadcasting_groups)}. Apache's "
            f"record of their slowest consumer (GROUP{BROADCAST_SUFFIX}) is not imported."
        )
    if invalid_groups:
        tables.notes.append(
            "The offsets of these consumer groups are not imported, because their names are "
            f"invalid: {list_names(invalid_groups)}."
        )
    if light_queues:
        tables.notes.append(
            "Light message queues are not supported, so the offsets in these queues are not "
            f"imported: {list_names(light_queues)}. Their messages remain in the parent topics."
        )
    return offsets


def _add_missing_definitions(
    tables: ApacheTables, queues: Mapping[str, int], groups: set[str], broker_names: BrokerNames
) -> None:
    """Define the topics that have consume queues and the groups that have offsets."""
    counts = {
        topic: count
        for topic, count in queues.items()
        if topic not in tables.topics
        and not broker_names.is_internal(topic)
        and not topic.startswith(LIGHT_QUEUE_PREFIX)
    }
    for config in _default_topics(counts, tables.offsets):
        tables.topics[config.topic_name] = config
    if counts:
        tables.notes.append(
            "The broker did not save the settings of these topics, so they get the default "
            f"settings and the queues that were in use: {list_names(counts)}."
        )
    missing = [name for name in groups - tables.groups.keys() if not names.is_system_group(name)]
    tables.groups.update((name, wire_groups.GroupConfig(group_name=name)) for name in missing)
    if missing:
        tables.notes.append(
            "The broker did not save the settings of these consumer groups, so they get the "
            f"default settings: {list_names(missing)}."
        )


def _default_topics(
    known_counts: Mapping[str, int], offsets: Iterable[tuple[str, str, int]]
) -> list[wire_topics.TopicConfig]:
    """Return default settings for topics of which only the queues with messages are known."""
    counts = dict(known_counts)
    for _group, topic, queue_id in offsets:
        if topic in counts:  # A queue that never received a message may still have an offset.
            counts[topic] = max(counts[topic], queue_id + 1)
    return [
        wire_topics.TopicConfig(topic_name=topic, read_queue_nums=count, write_queue_nums=count)
        for topic, count in counts.items()
    ]


def _read_request_modes(
    path: Path, topics: Collection[str], notes: list[str]
) -> dict[tuple[str, str], RequestMode]:
    """Read the request modes. Those of deleted topics are obsolete, and are skipped."""
    document = read_config(path, notes) or {}
    try:
        table = decode_parsed(
            dict[str, dict[str, _StoredMode]], document.get("messageRequestModeMap") or {}
        )
    except MalformedBody as error:
        raise UnreadableStore(path, str(error)) from error
    modes: dict[tuple[str, str], RequestMode] = {}
    skipped = []
    for topic in sorted(table.keys() & topics):
        for group, stored in table[topic].items():
            if stored.mode in MODES and len(modes) < MODES_MAX:
                modes[topic, group] = RequestMode(stored.mode, stored.pop_share_queue_num)
            else:
                skipped.append(f"{topic}@{group}")
    if skipped:
        notes.append(
            f"These request modes are not imported, because they are unknown or exceed the limit "
            f"of {MODES_MAX}: {list_names(skipped)}."
        )
    return modes


def _disable_blocked_groups(tables: ApacheTables, topics: Collection[str]) -> set[str]:
    """Disable and return the groups that may not read a topic, because we have no such block."""
    disabled = set()
    for group, bits_by_topic in sorted(tables.forbidden.items()):
        blocked = [name for name, bits in bits_by_topic.items() if bits & PERM_READ]
        if blocked := [name for name in blocked if name in topics]:
            config = tables.groups.get(group) or wire_groups.GroupConfig(group_name=group)
            tables.groups[group] = evolve(config, consume_enable=False)
            disabled.add(group)
            tables.notes.append(
                f"Consumer group {group!r} is forbidden to read {list_names(blocked)}, so it is "
                "disabled for all topics. Deny its users that access with a policy, and then run: "
                f"dledger admin updateSubGroup -g {shlex.quote(group)} -s true"
            )
    return disabled


def _note_static_topics(path: Path, topics: Collection[str], notes: list[str]) -> None:
    table = (read_config(path, notes) or {}).get("topicQueueMappingTable") or {}
    if not isinstance(table, dict):
        raise UnreadableStore(path, "topicQueueMappingTable must be an object")
    if static_topics := table.keys() & topics:
        notes.append(
            "Static topics are not supported, so these topics become ordinary topics with this "
            f"broker's physical queues, messages and offsets: {list_names(static_topics)}."
        )
