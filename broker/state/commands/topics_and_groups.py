"""Commands that create, update and delete topics and consumer groups."""

from collections.abc import Collection, Iterable

from attrs import frozen

from dledger_py.broker.state import groups as group_settings
from dledger_py.broker.state import names
from dledger_py.broker.state import topics as topic_settings
from dledger_py.broker.state.attributes import (
    Change,
    InvalidAttributes,
    apply_changes,
    topic_attributes,
)
from dledger_py.broker.state.change_times import GROUP, TOPIC
from dledger_py.broker.state.commands.lite import (
    bind_lite_group,
    drop_lite_parent,
    end_subscriptions,
    release_lite_messages,
)
from dledger_py.broker.state.commands.unread_topics import release_without_readers
from dledger_py.broker.state.deletions import Deletion
from dledger_py.broker.state.effects import (
    BeginQueues,
    ChunksChanged,
    DropQueues,
    Effect,
    GroupsChanged,
    TopicsChanged,
)
from dledger_py.broker.state.feature_level import (
    ARCHIVE,
    KEPT_LEASES,
    KEPT_TOPIC_LOCKS,
    LIFECYCLES,
    REWINDING_DELETIONS,
    SEPARATE_RETRIES,
    TOPIC_GUARDS,
)
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.pop_resets import reset_pops
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.state.positions import can_subscribe
from dledger_py.broker.state.readers import subscribers_of, topics_read_by
from dledger_py.broker.state.replies import Declined, Done, Reason, decline
from dledger_py.broker.state.retention_rules import record_rule_change, rule_error
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class Initialise:
    """Create the initial topics and consumer groups of a broker group, unless they already exist.

    Every new leader proposes this command. Unlike `EnsureGroups`, it does not create retry topics.
    A predefined group gets its retry topic when a consumer first uses the group.
    """

    stamped_ms: int
    topics: tuple[TopicConfig, ...]
    groups: tuple[GroupConfig, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        return _create(tables, self.stamped_ms, self.topics, self.groups)


@frozen(kw_only=True)
class EnsureTopics:
    """Create these topics if they do not exist. Existing topics are not changed."""

    stamped_ms: int
    topics: tuple[TopicConfig, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        return _create(tables, self.stamped_ms, self.topics, ())


@frozen(kw_only=True)
class PutTopic:
    """Create a topic, or update the settings of an existing topic."""

    stamped_ms: int
    name: str
    read_queues: int = 16
    write_queues: int = 16
    perm: int = 6
    filter_type: str = "SINGLE_TAG"
    sys_flag: int = 0
    order: bool = False
    attribute_changes: tuple[Change, ...] = ()

    def resulting_config(self, tables: Tables) -> TopicConfig:
        """Return the topic's settings after this command. **Raises** InvalidAttributes."""
        existing = tables.topics.get(self.name)
        attributes = apply_changes(
            existing.attributes if existing else None,
            self.attribute_changes,
            topic_attributes(tables.feature_level),
        )
        return TopicConfig(
            name=self.name,
            read_queues=self.read_queues,
            write_queues=self.write_queues,
            perm=self.perm,
            filter_type=self.filter_type,
            sys_flag=self.sys_flag,
            order=self.order,
            attributes=attributes,
        )

    def apply(self, tables: Tables, position: int) -> Applied:
        existing = tables.topics.get(self.name)
        try:
            config = self.resulting_config(tables)
        except InvalidAttributes as error:
            return decline(Reason.INVALID_ATTRIBUTE, str(error))
        declined = _check(tables, (config,), ())
        if declined is not None:
            return declined
        if existing and self.name in tables.resizes.paused and _queues(existing) != _queues(config):
            detail = f"topic {self.name!r} is being resized; finish or abort resizeTopic first"
            return decline(Reason.INVALID_SETTING, detail)
        tables.record_change(TOPIC, self.name, self.stamped_ms)
        previous_rule = tables.retention_rule(self.name)
        changed = tables.topics.put((config,), self.stamped_ms)
        if tables.retention_rule(self.name) != previous_rule:
            record_rule_change(tables, self.name)
        created = changed if existing is None else ()
        effects = _start_queues(tables, created)
        if changed:
            effects.append(TopicsChanged(changed))
        return Applied(Done(changed=bool(changed), created=created), effects)


@frozen(kw_only=True)
class DeleteTopic:
    """Delete a topic, its queues, its chunks, and the consumer offsets for those queues.

    The consumer groups stay subscribed, in case the topic is re-created.
    """

    stamped_ms: int
    name: str

    def apply(self, tables: Tables, position: int) -> Applied:
        name = self.name
        if not names.is_retry_topic(name):
            tables.record_change(TOPIC, name, self.stamped_ms)
        if tables.feature_level.has(TOPIC_GUARDS) and tables.retention_rule(name) is not None:
            record_rule_change(tables, name)  # The rule must not apply to a re-created topic.
        if not tables.topics.drop(name, self.stamped_ms):
            return Applied(Done(changed=False))
        # Delay topics are excluded, because the broker always starts reading them at offset 0.
        if tables.feature_level.has(LIFECYCLES) and name not in DELAY_TOPICS:
            tables.deletions.put(name, Deletion(position, tables.queues.ends(name)))
            tables.moves.invalidate_moves()
        tables.queues.drop(name)
        _keep_subscribers(tables, name)
        tables.offsets.drop_topic(name)
        # Running consumers rely on their locks, and continue if the topic is re-created.
        if tables.feature_level.has(KEPT_TOPIC_LOCKS):
            tables.locks.sweep_topic(name, self.stamped_ms)
        else:
            tables.locks.drop_topic(name)
        tables.moves.drop_topic(name)
        tables.purges.drop_topic(name)
        tables.dead_letter_marks.drop_topic(name)
        tables.resets.drop_topic(name)
        tables.pops.drop_topic(name)
        tables.request_modes.drop_topic(name)
        tables.resizes.drop_topic(name)
        tables.unread_topics.drop_topic(name)
        tables.peers.plans.pop(name, None)
        effects = drop_lite_parent(tables, name)
        if chunk_ids := tables.archive.drop_topic(name):
            effects.append(ChunksChanged(dropped=chunk_ids))
        if name == names.HALF_TOPIC:
            tables.transactions.drop()  # The half messages were deleted with the topic.
        return Applied(Done(changed=True), [DropQueues(name), TopicsChanged((name,)), *effects])


@frozen(kw_only=True)
class EnsureGroups:
    """Create these consumer groups and their retry topics if they do not exist."""

    stamped_ms: int
    groups: tuple[GroupConfig, ...]

    def apply(self, tables: Tables, position: int) -> Applied:
        retry_topics = [
            # An existing group's setting overrides the default in the command.
            topic_settings.retry_topic(
                config.name, (tables.groups.get(config.name) or config).retry_queues
            )
            for config in self.groups
        ]
        return _create(tables, self.stamped_ms, retry_topics, self.groups)


@frozen(kw_only=True)
class PutGroup:
    """Create a consumer group, or update the settings of an existing group."""

    stamped_ms: int
    config: GroupConfig

    def apply(self, tables: Tables, position: int) -> Applied:
        declined = _check(tables, (), (self.config,))
        if declined is not None:
            return declined
        tables.record_change(GROUP, self.config.name, self.stamped_ms)
        existed = self.config.name in tables.groups
        bind_lite_group(tables, self.config.name, self.config.options.lite_parent)
        changed = tables.groups.put((self.config,), self.stamped_ms)
        return Applied(
            Done(changed=bool(changed), created=() if existed else changed),
            [GroupsChanged(changed)] if changed else [],
        )


@frozen(kw_only=True)
class DeleteGroup:
    """Delete a consumer group. If `clean_offsets` is true, delete its positions too."""

    stamped_ms: int
    name: str
    clean_offsets: bool = False

    def apply(self, tables: Tables, position: int) -> Applied:
        tables.record_change(GROUP, self.name, self.stamped_ms)
        read_topics = topics_read_by(tables, self.name) if self.name in tables.groups else []
        release_lite_messages(tables, self.name)
        dropped = tables.groups.drop(self.name, self.stamped_ms)
        release_without_readers(tables, read_topics)
        # Running consumers may re-create the group, so they keep their locks and ordered leases.
        if tables.feature_level.has(KEPT_LEASES):
            tables.locks.sweep(self.name, self.stamped_ms)
        else:
            tables.locks.drop_group(self.name)
        # A pending reset belongs to its offset. Tools also repeat this command.
        if self.clean_offsets or not tables.feature_level.has(REWINDING_DELETIONS):
            tables.resets.drop_group(self.name)
        tables.idle_groups.since_ms.pop(self.name, None)
        for key in tables.pops.queues_of_group(self.name):
            offset = None if self.clean_offsets else tables.progress(key)
            if offset is not None and _must_rewind_pulls(tables, key):
                tables.resets.put(*key, (offset, self.stamped_ms))
            reset_pops(tables, key, offset or 0, self.stamped_ms)
        tables.request_modes.drop_group(self.name)
        effects = end_subscriptions(tables, tables.lite_subscriptions.clients_of_group(self.name))
        if dropped:
            effects.append(GroupsChanged((self.name,)))
        had_offsets = self.clean_offsets and (
            tables.offsets.drop_group(self.name)
            | tables.lite_topics.drop_group(self.name)
            | tables.subscribers.drop_group(self.name)
        )
        return Applied(Done(changed=dropped or had_offsets), effects)


def _must_rewind_pulls(tables: Tables, group_queue: GroupQueue) -> bool:
    """Check whether a push consumer may have started after messages that a deletion takes back.

    Without a pending reset, its next commit would skip them.
    """
    group, topic, queue_id = group_queue
    queue = tables.pops.get(group_queue)
    return (
        tables.feature_level.has(REWINDING_DELETIONS)
        and bool(queue and queue.checkpoints)
        and tables.resets.has_room(group, topic, [queue_id], tables)
    )


def _create(
    tables: Tables, stamped_ms: int, topics: Iterable[TopicConfig], groups: Iterable[GroupConfig]
) -> Applied:
    """Create the topics and groups that do not exist. If any of them is invalid, create none."""
    new_topics = {config.name: config for config in topics if config.name not in tables.topics}
    new_groups = {config.name: config for config in groups if config.name not in tables.groups}
    declined = _check(tables, new_topics.values(), new_groups.values())
    if declined is not None:
        return declined
    created_topics = tables.topics.put(new_topics.values(), stamped_ms)
    created_groups = tables.groups.put(new_groups.values(), stamped_ms)
    for kind, created_names in ((TOPIC, created_topics), (GROUP, created_groups)):
        for name in created_names:
            if tables.change_times.get(kind, name) is not None:  # It replaces a deleted one.
                tables.record_change(kind, name, stamped_ms)
    effects: list[Effect] = _start_queues(tables, created_topics)
    if created_topics:
        effects.append(TopicsChanged(created_topics))
    if created_groups:
        effects.append(GroupsChanged(created_groups))
    created = created_topics + created_groups
    return Applied(Done(changed=bool(created), created=created), effects)


def _queues(config: TopicConfig) -> tuple[int, int]:
    return config.read_queues, config.listed_queues


def _keep_subscribers(tables: Tables, topic: str) -> None:
    """Subscribe a deleted topic's groups to the next topic with this name, which has no history."""
    groups = sorted(subscribers_of(tables, topic))
    tables.subscribers.drop_topic(topic)
    for group in groups:
        if can_subscribe(tables, group, topic):
            tables.subscribers.put(SubscriberRow(group, topic, since_ms=0))


def _start_queues(tables: Tables, created: Iterable[str]) -> list[Effect]:
    """Make the queues of re-created topics continue from their previous end offsets."""
    effects: list[Effect] = []
    for topic in created:
        if ends := tables.deletions.ends(topic):
            tables.queues.begin_at({(topic, queue_id): offset for queue_id, offset in ends.items()})
            effects.append(BeginQueues(topic, tuple(sorted(ends.items()))))
            effects += tables.queues.leave_gaps([topic])
    return effects


def _check(
    tables: Tables, topics: Collection[TopicConfig], groups: Collection[GroupConfig]
) -> Applied | None:
    """Check that these topics and groups are valid and fit. Return the declined result if not."""
    if declined := _validate(tables, topics, groups):
        return Applied(declined)
    reached = tables.team_without_room(
        topics=[topic.name for topic in topics if topic.name not in tables.topics],
        groups=[group.name for group in groups if group.name not in tables.groups],
    )
    if reached is None:
        return None
    detail = f"a broker group can have at most {group_settings.GROUPS_MAX} consumer groups"
    if reached.limit == "topics":
        detail = f"a broker group can have at most {topic_settings.TOPICS_MAX} topics"
    return decline(Reason.TABLE_FULL, detail, reached)


def _validate(
    tables: Tables, topics: Iterable[TopicConfig], groups: Iterable[GroupConfig]
) -> Declined | None:
    for topic in topics:
        error = names.topic_name_error(topic.name)
        if error and not (
            tables.feature_level.has(SEPARATE_RETRIES)
            and names.is_legal_pop_retry_topic(topic.name)
        ):
            return Declined(reason=Reason.INVALID_NAME, detail=error)
        if error := topic_settings.settings_error(topic):
            return Declined(reason=Reason.INVALID_SETTING, detail=error)
        if tables.feature_level.has(ARCHIVE) and (error := rule_error(topic)):
            return Declined(reason=Reason.INVALID_ATTRIBUTE, detail=error)
    for group in groups:
        if error := names.group_name_error(group.name):
            return Declined(reason=Reason.INVALID_NAME, detail=error)
        if error := group_settings.settings_error(group):
            return Declined(reason=Reason.INVALID_SETTING, detail=error)
    return None
