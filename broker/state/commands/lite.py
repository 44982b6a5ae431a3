"""Commands that change subscriptions to lite topics, keep their links and delete expired ones.

Messages are stored with `PutMessages`, and consumed with the commands in `pops`.
"""

from collections.abc import Iterable

from attrs import frozen

from dledger_py.broker.state import names
from dledger_py.broker.state.effects import (
    Effect,
    LimitReached,
    LiteSubscriptionChanged,
    QueueFreed,
)
from dledger_py.broker.state.feature_level import LITE_ARCHIVE, LITE_TOPICS
from dledger_py.broker.state.lite_subscriptions import (
    CLIENT_SUBSCRIPTIONS_MAX,
    SUBSCRIPTIONS_MAX,
    LiteClient,
    Subscription,
)
from dledger_py.broker.state.lite_topics import split_row_key
from dledger_py.broker.state.pop_resets import reset_pops
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.state.readers import lite_groups
from dledger_py.broker.state.replies import Declined, Done, Reason, decline
from dledger_py.broker.state.retention_rules import record_rule_change
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied
from dledger_py.remoting.commands.lite import (
    POLICY_MAX,
    POLICY_MIN,
    OffsetType,
    SubscriptionAction,
    lite_queue_name,
    split_lite_queue_name,
)


@frozen(kw_only=True)
class ChangeLiteSubscription:
    """Change a client's set of lite topics, and renew its subscription.

    The offset option applies only to the lite topics that `PARTIAL_ADD` adds to the set. A request
    that is repeated after a leader change therefore does not move an offset twice.
    """

    stamped_ms: int
    group: str
    client_id: str
    parent: str
    action: int
    """A `SubscriptionAction`."""
    names: tuple[str, ...]
    offset_type: int = OffsetType.POLICY.value
    offset_value: int = 0

    def apply(self, tables: Tables, position: int) -> Applied:
        client = (self.group, self.client_id)
        if self.action == SubscriptionAction.COMPLETE_REMOVE:
            return Applied(Done(changed=True), end_subscriptions(tables, [client]))
        if declined := self._check(tables):
            return Applied(declined)
        current = tables.lite_subscriptions.names(client, self.parent)
        if self.action == SubscriptionAction.PARTIAL_REMOVE:
            return self._remove(tables, current)
        return self._add(tables, current)

    def _check(self, tables: Tables) -> Declined | None:
        if not tables.feature_level.has(LITE_TOPICS) or self.action not in list(SubscriptionAction):
            return Declined(reason=Reason.INVALID_SETTING, detail="the action is not supported")
        if self.parent not in tables.topics:
            detail = f"topic {self.parent!r} does not exist"
            return Declined(reason=Reason.UNKNOWN_TOPIC, detail=detail)
        if self.group not in tables.groups:
            detail = f"consumer group {self.group!r} does not exist"
            return Declined(reason=Reason.UNKNOWN_GROUP, detail=detail)
        return None

    def _remove(self, tables: Tables, current: frozenset[str]) -> Applied:
        effects = [self._store(tables, current.difference(self.names))]
        if tables.groups.options(self.group).resets_on_unsubscribe:
            for name in sorted(current.intersection(self.names)):
                effects += reset_lite_offset(
                    tables, self.group, self.parent, name, 0, self.stamped_ms
                )
        return Applied(Done(changed=True), effects)

    def _add(self, tables: Tables, current: frozenset[str]) -> Applied:
        is_partial = self.action == SubscriptionAction.PARTIAL_ADD
        requested = current.union(self.names) if is_partial else frozenset(self.names)
        owners = self._exclusive_owners(tables, sorted(requested - current))
        # A periodic COMPLETE_ADD must not take back a lite topic that another client has taken.
        denied = () if is_partial else tuple(owners)
        granted = requested.difference(denied)
        replaced = sum(map(len, owners.values())) if is_partial else 0
        if error := self._quota_error(tables, len(current), len(granted)):
            return decline(Reason.QUOTA_EXCEEDED, error)
        pairs, amount = tables.lite_subscriptions.pairs, len(granted) - len(current) - replaced
        if amount > 0 and not tables.has_room(SUBSCRIPTIONS_MAX, pairs, self.group, amount):
            error = f"a broker group can have at most {SUBSCRIPTIONS_MAX} lite topic subscriptions"
            reached = LimitReached("lite_subscriptions", f"group {self.group}")
            return decline(Reason.QUOTA_EXCEEDED, error, reached)
        added = tuple(sorted(granted - current))
        effects: list[Effect] = []
        if is_partial:
            effects += self._evict(tables, owners)
            for name in added:
                effects += self._apply_offset_option(tables, name)
        is_confirmed = not is_partial and requested == current
        effects.append(self._store(tables, granted, added, denied, is_confirmed=is_confirmed))
        return Applied(Done(changed=True), effects)

    def _store(
        self,
        tables: Tables,
        granted: frozenset[str],
        added: tuple[str, ...] = (),
        denied: tuple[str, ...] = (),
        *,
        is_confirmed: bool = False,
    ) -> Effect:
        subscription = Subscription(self.parent, granted, self.stamped_ms)
        tables.lite_subscriptions.put((self.group, self.client_id), subscription)
        return LiteSubscriptionChanged(
            group=self.group,
            client_id=self.client_id,
            added=added,
            evicted=denied,
            is_confirmed=is_confirmed,
            stamped_ms=self.stamped_ms,
        )

    def _exclusive_owners(
        self, tables: Tables, new_names: Iterable[str]
    ) -> dict[str, list[LiteClient]]:
        """Return the group's current subscribers of each name, if subscriptions are exclusive."""
        owners = {}
        if tables.groups.options(self.group).is_exclusive:
            for name in new_names:
                subscribers = tables.lite_subscriptions.subscribers(self.parent, name)
                if clients := sorted(client for client in subscribers if client[0] == self.group):
                    owners[name] = clients
        return owners

    def _quota_error(self, tables: Tables, before: int, after: int) -> str | None:
        """Check the group's quota. A client that exceeds a lowered quota may keep what it has."""
        if after <= before:
            return None
        quota = tables.groups.options(self.group).client_quota
        if not 0 <= quota <= CLIENT_SUBSCRIPTIONS_MAX:
            quota = CLIENT_SUBSCRIPTIONS_MAX
        if after > quota:
            return (
                f"a client in consumer group {self.group!r} may subscribe to at most {quota} lite "
                f"topics, but this client would have {after}"
            )
        return None

    def _evict(self, tables: Tables, owners: dict[str, list[LiteClient]]) -> list[Effect]:
        effects: list[Effect] = []
        evicted: dict[LiteClient, list[str]] = {}
        for name, clients in owners.items():
            for client in clients:
                evicted.setdefault(client, []).append(name)
            if tables.groups.options(self.group).resets_on_eviction:
                effects += reset_lite_offset(
                    tables, self.group, self.parent, name, 0, self.stamped_ms
                )
        for client, lost_names in evicted.items():
            subscription = tables.lite_subscriptions.by_client[client]
            kept_names = subscription.names.difference(lost_names)
            tables.lite_subscriptions.put(client, subscription._replace(names=kept_names))
            effects.append(
                LiteSubscriptionChanged(
                    group=self.group,
                    client_id=client[1],
                    evicted=tuple(lost_names),
                    stamped_ms=self.stamped_ms,
                )
            )
        return effects

    def _apply_offset_option(self, tables: Tables, name: str) -> list[Effect]:
        option, target = (self.offset_type, self.offset_value), None
        if option == (OffsetType.POLICY, POLICY_MIN):
            target = 0
        elif option == (OffsetType.POLICY, POLICY_MAX):
            target = 2**63 - 1
        elif self.offset_type == OffsetType.OFFSET:
            target = self.offset_value
        elif self.offset_type == OffsetType.TAIL_N:
            current = tables.lite_topics.offset(self.group, self.parent, name)
            target = None if current is None else current - self.offset_value
        if target is None:
            return []
        return reset_lite_offset(tables, self.group, self.parent, name, target, self.stamped_ms)


@frozen(kw_only=True)
class CleanUpLiteTopics:
    """Delete what the leader has found to be expired. Anything that has changed since is kept."""

    stamped_ms: int
    topics: tuple[tuple[str, int], ...] = ()
    """The row key of each lite topic, and the index offset of its last message."""
    marks: tuple[str, ...] = ()
    """The keys of marks whose messages have been deleted, and of links that are not needed."""
    subscriptions: tuple[tuple[str, str, int], ...] = ()
    """The consumer group, client id and renewal time of each subscription."""
    pops: tuple[tuple[str, str, int, int], ...] = ()
    """The key of each abandoned lite topic, and the time at which its last pop expired."""

    def apply(self, tables: Tables, position: int) -> Applied:
        lite_topics, by_client = tables.lite_topics, tables.lite_subscriptions.by_client
        self._delete_topics(tables)
        first_index_offset = tables.queues.min_offset(names.LITE_INDEX, 0)
        for key in self.marks:
            if (lite_topics.marks.get(key) or 0) < first_index_offset:
                lite_topics.marks.delete(key)
        for group, topic, queue_id, until_ms in self.pops:
            queue = tables.pops.get((group, topic, queue_id))
            if (
                queue
                and split_lite_queue_name(topic)
                and queue.order.blocked_until_ms() == until_ms
            ):
                tables.pops.drop((group, topic, queue_id))
        effects: list[Effect] = []
        for group, client_id, renewed_ms in self.subscriptions:
            if (row := by_client.get((group, client_id))) and row.renewed_ms == renewed_ms:
                tables.lite_subscriptions.remove((group, client_id))
                is_exclusive = tables.groups.options(group).is_exclusive
                lapsed = tuple(sorted(row.names)) if is_exclusive else ()
                effects.append(
                    LiteSubscriptionChanged(group=group, client_id=client_id, lapsed=lapsed)
                )
        return Applied(Done(changed=True), effects)

    def _delete_topics(self, tables: Tables) -> None:
        lite_topics = tables.lite_topics
        parents = {totals.id: name for name, totals in lite_topics.parents.items()}
        for key, last_index_offset in self.topics:
            row = lite_topics.rows.get(key)
            if row is None or row.last_index_offset != last_index_offset:
                continue
            parent_id, name = split_row_key(key)
            if parent_id in parents:
                lite_topics.delete(parents[parent_id], name)
                tables.pops.drop_topic(lite_queue_name(parents[parent_id], name))
            else:  # The parent has been deleted.
                lite_topics.rows.delete(key)


@frozen(kw_only=True)
class KeepLiteLinks:
    """Record the links from the log into the archive, before the log loses their targets."""

    stamped_ms: int
    links: tuple[tuple[int, int], ...]
    """The index offsets of each unit and of its predecessor."""

    def apply(self, tables: Tables, position: int) -> Applied:
        if not tables.feature_level.has(LITE_ARCHIVE):
            return decline(Reason.FORBIDDEN, f"keeping links needs feature level {LITE_ARCHIVE}")
        for index_offset, previous in self.links:
            tables.lite_topics.keep_link(index_offset, previous)
        return Applied(Done(changed=True))


@frozen(kw_only=True)
class ResetLiteOffsets:
    """Move a consumer group's offsets in some lite topics. Those that do not exist are ignored.

    From feature level 8, a running message keeps its lease (see `pop_resets`).
    """

    stamped_ms: int
    group: str
    parent: str
    offsets: tuple[tuple[str, int], ...]
    """The name and the new offset of each lite topic."""

    def apply(self, tables: Tables, position: int) -> Applied:
        if self.group not in tables.groups:
            return decline(Reason.UNKNOWN_GROUP, f"consumer group {self.group!r} does not exist")
        effects: list[Effect] = []
        for name, offset in self.offsets:
            effects += reset_lite_offset(
                tables, self.group, self.parent, name, offset, self.stamped_ms
            )
        return Applied(Done(changed=bool(effects)), effects)


def reset_lite_offset(
    tables: Tables, group: str, parent: str, name: str, offset: int, stamped_ms: int
) -> list[Effect]:
    """Move a group's offset in a lite topic.

    The offset is clamped to the lite topic's range. Nothing happens if the lite topic does not
    exist or the group is already at that offset.
    """
    row = tables.lite_topics.get(parent, name)
    if row is None:
        return []
    key: GroupQueue = (group, lite_queue_name(parent, name), row.queue_id)
    offset = max(0, min(offset, row.next_offset))
    if (progress := tables.progress(key)) == offset:
        return []
    is_skip = offset > (progress or 0)
    if offset < (progress or 0):
        record_lite_rewind(tables, row.queue_id)
    reset_pops(tables, key, offset, stamped_ms, keeps_later=is_skip)
    tables.put_progress(key, queue.progress if (queue := tables.pops.get(key)) else offset)
    return [QueueFreed(*key)]


def record_lite_rewind(tables: Tables, index_offset: int) -> None:
    """Invalidate the planned deletions, because messages from this index offset on are needed."""
    if tables.feature_level.has(LITE_ARCHIVE):
        record_rule_change(tables, names.LITE_INDEX)
        if index_offset < tables.archive.next_offset(names.LITE_INDEX, 0):
            record_rule_change(tables, names.ARCHIVED_LITE_TOPICS)


def bind_lite_group(tables: Tables, group: str, parent: str) -> None:
    """Call this before a group's settings are stored. A new reader needs all stored messages."""
    totals = tables.lite_topics.parents.get(parent)
    if totals is not None and tables.groups.options(group).lite_parent != parent:
        record_lite_rewind(tables, totals.id)


def release_lite_messages(tables: Tables, group: str) -> None:
    """Call this before a group is deleted. The last lite group releases its parent's messages."""
    parent = tables.groups.options(group).lite_parent
    totals = tables.lite_topics.parents.get(parent)
    if totals is None or not tables.feature_level.has(LITE_ARCHIVE):
        return
    if lite_groups(tables).get(parent) == [group]:
        totals.released = tables.queues.next_offset(names.LITE_INDEX, 0)


def end_subscriptions(tables: Tables, clients: Iterable[LiteClient]) -> list[Effect]:
    """Remove the subscriptions of these clients."""
    effects: list[Effect] = []
    for group, client_id in clients:
        tables.lite_subscriptions.remove((group, client_id))
        effects.append(LiteSubscriptionChanged(group=group, client_id=client_id))
    return effects


def drop_lite_parent(tables: Tables, parent: str) -> list[Effect]:
    """Remove the lite topics of a deleted topic, with their subscriptions and popped messages."""
    if tables.lite_topics.drop_parent(parent):
        prefix = lite_queue_name(parent, "")
        for key in [key for key, _queue in tables.pops.queues() if key[1].startswith(prefix)]:
            tables.pops.drop(key)
    return end_subscriptions(tables, tables.lite_subscriptions.clients_of_parent(parent))
