"""The tables of the replicated state. Commands read and change them, and handlers read them.

Invariants: Only the state machine changes the tables, and it never awaits during a change. Handlers
read them directly, and must not keep a view across an await. The tables do not include files or
transient state. Transient state, such as connections and long polls, may be lost when the leader
changes.
"""

from collections.abc import Collection

from attrs import define, field, fields

from dledger_py.access.users import Users
from dledger_py.broker.state import groups as group_settings
from dledger_py.broker.state import names
from dledger_py.broker.state import topics as topic_settings
from dledger_py.broker.state.adoption import Adoption
from dledger_py.broker.state.archive import Archive
from dledger_py.broker.state.change_times import NAME_LENGTH_MAX, ChangeTimes
from dledger_py.broker.state.closure import Closure
from dledger_py.broker.state.dead_letter_marks import DeadLetterMarks
from dledger_py.broker.state.declined_puts import DeclinedPuts
from dledger_py.broker.state.deletions import Deletions
from dledger_py.broker.state.effects import IndexMessages, LimitReached
from dledger_py.broker.state.feature_level import (
    ARCHIVE,
    CHANGE_TIMES,
    FAIR_SHARES,
    IDEMPOTENCY,
    FeatureLevel,
)
from dledger_py.broker.state.group_tags import GroupTags
from dledger_py.broker.state.groups import Groups
from dledger_py.broker.state.idempotency_keys import IdempotencyKeys, keyed_message
from dledger_py.broker.state.idle_groups import IdleGroups
from dledger_py.broker.state.lite_subscriptions import LiteSubscriptions
from dledger_py.broker.state.lite_topics import LiteTopics, lite_messages
from dledger_py.broker.state.locks import Locks
from dledger_py.broker.state.log_losses import LogLosses
from dledger_py.broker.state.moves import Moves
from dledger_py.broker.state.offsets import Offsets
from dledger_py.broker.state.peers import Peers
from dledger_py.broker.state.pops import GroupQueue, Pops
from dledger_py.broker.state.purges import Purges
from dledger_py.broker.state.put_messages import PutMessages
from dledger_py.broker.state.queues import Queues
from dledger_py.broker.state.quotas import UserQuotas
from dledger_py.broker.state.recorded_settings import RecordedSettings
from dledger_py.broker.state.request_modes import RequestModes
from dledger_py.broker.state.resets import Resets
from dledger_py.broker.state.resizes import Resizes
from dledger_py.broker.state.subscribers import Subscribers
from dledger_py.broker.state.teams import NO_TEAM, Prefixes, Teams
from dledger_py.broker.state.topics import Topics
from dledger_py.broker.state.transactions import Transactions
from dledger_py.broker.state.unread_topics import UnreadTopics
from dledger_py.broker.state.writers import Writers
from dledger_py.ledger.machine import Applied
from dledger_py.limits import Usage, has_room
from dledger_py.remoting.commands.lite import split_lite_queue_name
from dledger_py.remoting.commands.retention_rules import RetentionRule, parse_rule


@define(eq=False)
class Tables:
    """All tables of the replicated state."""

    topics: Topics = field(factory=Topics)
    groups: Groups = field(factory=Groups)
    queues: Queues = field(factory=Queues)
    offsets: Offsets = field(factory=Offsets)
    locks: Locks = field(factory=Locks)
    moves: Moves = field(factory=Moves)
    declined_puts: DeclinedPuts = field(factory=DeclinedPuts)
    resets: Resets = field(factory=Resets)
    transactions: Transactions = field(factory=Transactions)
    pops: Pops = field(factory=Pops)
    request_modes: RequestModes = field(factory=RequestModes)
    deletions: Deletions = field(factory=Deletions)
    users: Users = field(factory=Users)
    lite_topics: LiteTopics = field(factory=LiteTopics)
    lite_subscriptions: LiteSubscriptions = field(factory=LiteSubscriptions)
    archive: Archive = field(factory=Archive)
    user_quotas: UserQuotas = field(factory=UserQuotas)
    subscribers: Subscribers = field(factory=Subscribers)
    log_losses: LogLosses = field(factory=LogLosses)
    writers: Writers = field(factory=Writers)
    change_times: ChangeTimes = field(factory=ChangeTimes)
    peers: Peers = field(factory=Peers)
    closure: Closure = field(factory=Closure)
    settings: RecordedSettings = field(factory=RecordedSettings)
    adoption: Adoption = field(factory=Adoption)
    idempotency_keys: IdempotencyKeys = field(factory=IdempotencyKeys)
    purges: Purges = field(factory=Purges)
    dead_letter_marks: DeadLetterMarks = field(factory=DeadLetterMarks)
    group_tags: GroupTags = field(factory=GroupTags)
    resizes: Resizes = field(factory=Resizes)
    idle_groups: IdleGroups = field(factory=IdleGroups)
    unread_topics: UnreadTopics = field(factory=UnreadTopics)
    feature_level: FeatureLevel = field(factory=FeatureLevel)
    topic_teams: Teams = field(factory=lambda: Teams(Prefixes("Topic")))
    group_teams: Teams = field(factory=lambda: Teams(Prefixes("Group")))

    def has_room(self, limit: int, usage: Usage[str], group: str, amount: int = 1) -> bool:
        """Check whether a consumer group may add rows to the table that `usage` counts."""
        return usage.total + amount <= limit or (
            self.feature_level.has(FAIR_SHARES)
            and usage.has_room(limit, group, amount)
            and self.group_teams.may_grow(self.users, limit, usage.total, group, usage)
        )

    def topic_has_room(self, limit: int, total: int, topic: str, *usages: Usage[str]) -> bool:
        """Check whether a topic may add a row to a table, in which `usages` count its rows."""
        used = sum(usage.of(topic) for usage in usages)
        return has_room(limit, total=total, used=used) and self.topic_teams.may_grow(
            self.users, limit, total, topic, *usages
        )

    def team_without_room(
        self, *, topics: Collection[str] = (), groups: Collection[str] = ()
    ) -> LimitReached | None:
        """Check whether these new topics and groups fit. If not, return the limit and its owner."""
        for name, table, teams, new_names, limit in (
            ("topics", self.topics, self.topic_teams, topics, topic_settings.TOPICS_MAX),
            ("groups", self.groups, self.group_teams, groups, group_settings.GROUPS_MAX),
        ):
            if not new_names or len(table) + len(new_names) <= limit:
                continue
            if not self.feature_level.has(FAIR_SHARES):
                return LimitReached(name, NO_TEAM)
            if team := teams.without_room(table, self.users, new_names, limit):
                return LimitReached(name, team)
        return None

    def record_change(self, kind: str, name: str, stamped_ms: int) -> None:
        """Record that a definition was set or deleted, even if that changed nothing here."""
        if self.feature_level.has(CHANGE_TIMES) and len(name) <= NAME_LENGTH_MAX:
            self.change_times.put(kind, name, stamped_ms)

    def put_messages(self, command: PutMessages, position: int) -> Applied:
        """Store messages. `position` is the log position of the command's payload."""
        for_lite_topics = lite_messages(command, position)
        has_key = command.is_idempotent and self.feature_level.has(IDEMPOTENCY)
        keyed = keyed_message(command) if has_key else None
        applied = self.queues.put(command, self.topics, position)
        self._begin_transactions(applied, command.stamped_ms)
        if keyed is not None:
            self.idempotency_keys.forget(command.stamped_ms)
            keyed.record_in(self.idempotency_keys, applied.reply[0])
        if not for_lite_topics:
            return applied
        first = self.queues.extend(names.LITE_INDEX, len(for_lite_topics), command.stamped_ms)
        archive_end = self.archive.next_offset(names.LITE_INDEX, 0)
        indexed = self.lite_topics.add(
            for_lite_topics, applied.reply, first, command.stamped_ms, archive_end
        )
        return Applied(applied.reply, [*applied.effects, indexed])

    def _begin_transactions(self, applied: Applied, stamped_ms: int) -> None:
        for effect in applied.effects:  # There is one effect per queue that received messages.
            if type(effect) is IndexMessages and effect.topic == names.HALF_TOPIC:
                self.transactions.begin(effect.first_offset, effect.units, stamped_ms)

    def first_readable_offset(self, topic: str, queue_id: int) -> int:
        """Return a queue's minimum offset as clients see it, which may be in the archive."""
        in_log = self.queues.min_offset(topic, queue_id)
        archived = self.archive.first_offset(topic, queue_id)
        return in_log if archived is None else min(archived, in_log)

    def dropped_before(self, topic: str, origin: str) -> int:
        """Return the position before which the delayed messages for a topic were deleted or purged.

        `origin` is the consumed topic of a retry. Other messages can only have inherited one.
        """
        origin = origin if names.is_retry_topic(topic) else ""
        deleted = self.deletions.position
        return max(deleted(topic), deleted(origin), self.purges.position(topic, origin))

    def retention_rule(self, topic: str) -> RetentionRule | None:
        """Return a topic's rule, or None if the broker's retention settings apply to the topic."""
        config = self.topics.get(topic)
        if config is None or not config.attributes or not self.feature_level.has(ARCHIVE):
            return None
        return parse_rule(config.attributes)

    def retention_rules(self) -> dict[str, RetentionRule]:
        """Return the rule of every topic that has one."""
        return {
            config.name: rule
            for config in self.topics
            if config.attributes and (rule := self.retention_rule(config.name))
        }

    def subscribed_groups(self, topic: str) -> list[str]:
        """Return the groups that have subscribed to a topic or have an offset in it."""
        return [
            *dict.fromkeys((*self.offsets.groups_of(topic), *self.subscribers.groups_of(topic)))
        ]

    def subscribed_topics(self, group: str) -> list[str]:
        """Return the existing topics to which a group has subscribed or in which it has offsets."""
        topics = dict.fromkeys((*self.offsets.topics_of(group), *self.subscribers.topics_of(group)))
        return [topic for topic in topics if topic in self.topics]

    def progress(self, key: GroupQueue) -> int | None:
        """Return a consumer group's offset in a queue or a lite topic, or None if it has none."""
        group, topic, queue_id = key
        if lite_name := split_lite_queue_name(topic):
            return self.lite_topics.offset(group, *lite_name, queue_id)
        return self.offsets.get(group, topic, queue_id)

    def put_progress(self, key: GroupQueue, offset: int) -> None:
        """Store a consumer group's offset in a queue or a lite topic, which must exist."""
        group, topic, queue_id = key
        if lite_name := split_lite_queue_name(topic):
            self.lite_topics.put_offset(group, *lite_name, offset)
        else:
            self.offsets.put(group, topic, queue_id, offset)
            self.resets.move(group, topic, queue_id, offset)

    def replace_with(self, other: Tables) -> None:
        """Take over the contents of `other`. The caller must not use `other` afterwards.

        Each table keeps its identity, so a handler that references a table sees the new contents.
        Any data that was derived from effects must be rebuilt.
        """
        for table in fields(Tables):
            target, source = getattr(self, table.name), getattr(other, table.name)
            for attribute in fields(type(target)):
                setattr(target, attribute.name, getattr(source, attribute.name))
