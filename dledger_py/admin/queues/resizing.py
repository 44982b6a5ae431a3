"""Previews a change of a topic's queue list: how many keys move, and whose order is at risk.

Invariant: a preview never fails because of a server. It says what could not be checked instead, so
an operator can still make a change during an outage, or without the permission to see consumers.

See also: `key_moves` computes the shares and words the warning.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from attrs import define, evolve, field

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.broker_groups.settings import read_settings
from dledger_py.admin.definitions.definition_files import TOPIC, Settings
from dledger_py.admin.definitions.definitions import INTERNAL_TOPIC_PREFIXES, Plan
from dledger_py.admin.messages.queue_browser import read_before
from dledger_py.admin.queues import ordering
from dledger_py.admin.queues.key_moves import Backlog, KeyMove
from dledger_py.admin.requests.config_tables import read_topics
from dledger_py.admin.requests.missing_groups import (
    describe_missing,
    partial_results,
    unrouted_groups,
)
from dledger_py.admin.requests.requester import ask_for, map_concurrently, preferred_address
from dledger_py.client import Queue
from dledger_py.client.errors import ClientError, NoRoute
from dledger_py.remoting.commands.gaps import Gaps
from dledger_py.remoting.commands.operations import GetConsumeStats, GetTopicStats, QueryTopicGroups
from dledger_py.remoting.commands.queue_lists import is_ordered, queue_counts
from dledger_py.remoting.commands.routes import BrokerData, TopicRoute
from dledger_py.remoting.commands.statistics import (
    ConsumeStats,
    GroupList,
    QueueOffsets,
    TopicStats,
)
from dledger_py.remoting.commands.topic_permissions import PERM_WRITE
from dledger_py.remoting.wire.properties import IDEMPOTENCY_KEY

SAMPLED_QUEUES: Final = 4
SAMPLED_MESSAGES: Final = 4
"""How many of a broker group's newest messages are searched for a key, in each sampled queue."""

NewSettings = Mapping[str, Settings | None]
"""A topic's new settings in the broker groups that change. None removes the topic from a group."""


async def preview(admin: BaseAdmin, topic: str, changes: NewSettings) -> KeyMove | None:
    """Return the effect of *changes*, which are keyed by the names of broker groups.

    The result is None if no key moves, or if the topic is new or stores no messages. A periodic job
    always has work, because its next tick is not stored before it is due.
    """
    if topic.startswith(INTERNAL_TOPIC_PREFIXES):
        return None
    with partial_results() as missing:
        try:
            hosts = await admin.topic_hosts(topic)
            route = await admin.topic_route(topic)
        except NoRoute:  # A missing broker group may have the topic.
            return _without_route(topic, describe_missing(missing)) if missing else None
        except ClientError as error:
            return _without_route(topic, error)
    before, after = _queue_lists(route, changes)
    if not before or not after or before == after:
        return None
    survey = _Survey(admin, topic)
    if missing:
        survey.unknown.append(f"Part of the backlog is unknown: {describe_missing(missing)}.")
    await map_concurrently(hosts, survey.visit)
    if not (survey.has_messages or survey.unknown or survey.result().is_periodic):
        return None
    if route.order_topic_conf:
        survey.reasons.append("its route has an orderTopicConf entry")
    return evolve(survey.result(), before=before, after=after)


async def preview_plan(admin: BaseAdmin, plan: Plan) -> tuple[KeyMove, ...]:
    """Return the effect of a plan on the keys of each topic."""
    by_topic: dict[str, dict[str, Settings | None]] = {}
    for address, changes in plan.changes.items():
        for change in changes:
            if change.kind is TOPIC and _write_queues(change.old) != _write_queues(change.new):
                by_topic.setdefault(change.name, {})[address] = change.new
    if len(by_topic) > 1:
        with suppress(ClientError):  # This saves one request for each new topic.
            existing = set(await admin.topic_list())
            by_topic = {topic: new for topic, new in by_topic.items() if topic in existing}
    return await _preview_by_address(admin, by_topic)


async def preview_removal(admin: BaseAdmin, cluster: str, topic: str) -> tuple[KeyMove, ...]:
    """Return the effect of deleting a topic from a cluster, including its groups that are down."""
    info = await admin.cluster_routes()
    known = {**unrouted_groups(info), **info.broker_addr_table}
    changes = {name: None for name, group in known.items() if group.cluster == cluster}
    move = await preview(admin, topic, changes) if 0 < len(changes) < len(known) else None
    return (move,) if move else ()


async def reason_for_order(
    admin: BaseAdmin, topic: str, groups: Iterable[BrokerData]
) -> str | None:
    """Return why a topic is believed to have keys in these groups, or None if there is no sign."""
    survey = _Survey(admin, topic)
    await map_concurrently(list(groups), survey.visit)
    return survey.result().reason


async def shared_ordered_topics(admin: BaseAdmin, group: BrokerData) -> list[str]:
    """Return the topics that are declared ordered, and have keys in this and other groups."""
    configs = await read_topics(admin, preferred_address(group))
    topics = sorted(topic for topic, config in configs.items() if is_ordered(config))
    lists = map(queue_counts, await map_concurrently(topics, admin.topic_route))
    return [
        topic
        for topic, queues in zip(topics, lists, strict=True)
        if group.broker_name in queues and len(queues) > 1
    ]


async def _preview_by_address(
    admin: BaseAdmin, by_topic: Mapping[str, NewSettings]
) -> tuple[KeyMove, ...]:
    try:
        names = await _group_names(admin, {address for new in by_topic.values() for address in new})
    except ClientError as error:
        return tuple(_without_route(topic, error) for topic in sorted(by_topic))

    async def query(topic: str) -> KeyMove | None:
        changes = {names[address]: new for address, new in by_topic[topic].items()}
        return await preview(admin, topic, changes)

    return tuple(filter(None, await map_concurrently(sorted(by_topic), query)))


async def _group_names(admin: BaseAdmin, addresses: set[str]) -> dict[str, str]:
    """Return the name of the broker group at each address."""
    groups = (await admin.cluster_routes()).broker_addr_table if addresses else {}
    names = {
        address: name
        for name, group in groups.items()
        for address in (*group.broker_addrs.values(), *group.members.values())
    }
    for address in addresses - names.keys():  # An operator may use another name for the host.
        ((_, settings),) = await read_settings(admin, broker_address=address)
        names[address] = settings.get("brokerName", address)
    return names


def _without_route(topic: str, problem: ClientError | str) -> KeyMove:
    return KeyMove(topic=topic, unknown=(f"Its current queues are unknown: {problem}.",))


def _write_queues(settings: Settings | None) -> tuple[int, bool]:
    """Return the number of write queues, and whether producers may use them."""
    if settings is None:
        return 0, False
    return settings["writeQueueNums"], bool(settings["perm"] & PERM_WRITE)


def _queue_lists(route: TopicRoute, changes: NewSettings) -> tuple[dict[str, int], dict[str, int]]:
    """Return the queue lists before and after the changes."""
    before = queue_counts(route)
    new = {name: _write_queues(settings) for name, settings in changes.items()}
    after = _listed(before | {name: count * is_open for name, (count, is_open) in new.items()})
    if not before:  # The topic is read-only, but its backlog was written to these queues.
        before = _listed({item.broker_name: item.write_queue_nums for item in route.queue_datas})
        after = after or _listed(before | {name: count for name, (count, _) in new.items()})
    return before, after


def _listed(counts: Mapping[str, int]) -> dict[str, int]:
    return {name: count for name, count in sorted(counts.items()) if count}


@define(eq=False)
class _Survey:
    """Collects the signs of keys and the backlogs from the broker groups of one topic."""

    admin: BaseAdmin
    topic: str
    has_messages: bool = False
    has_idempotency_keys: bool = False
    is_compacted: bool = False
    reasons: list[str] = field(factory=list)
    lags: Counter[str] = field(factory=Counter)
    is_ordered: dict[str, set[bool | None]] = field(factory=dict)
    """What the broker groups know about each consumer group. None means unknown."""
    unknown: list[str] = field(factory=list)

    async def visit(self, group: BrokerData) -> None:
        """Add what one broker group knows."""
        name, address = group.broker_name, preferred_address(group)
        try:
            await self._read_topic(name, address)
            await self._read_consumer_groups(address)
        except ClientError as error:
            self.unknown.append(f"The backlog in {name} is unknown: {error}.")

    def result(self) -> KeyMove:
        ordered = sorted(group for group, answers in self.is_ordered.items() if True in answers)
        reasons = [*self.reasons, *(f"{group} consumes it in order" for group in ordered)]
        return KeyMove(
            topic=self.topic,
            reason=next(iter(reasons), None),
            has_idempotency_keys=self.has_idempotency_keys,
            is_compacted=self.is_compacted,
            backlogs=tuple(
                Backlog(group=group, messages=self.lags[group], is_certain=group in ordered)
                for group, answers in sorted(self.is_ordered.items())
                if self.lags[group] and (group in ordered or False not in answers)
            ),
            unknown=tuple(sorted(self.unknown)),
        )

    async def _read_topic(self, name: str, address: str) -> None:
        config = await self.admin.topic_config(address, self.topic)
        if config is None:
            return
        self.is_compacted |= ordering.is_compacted(config)
        if reason := ordering.declared_reason(config, name):
            self.reasons.append(reason)
        stats = await ask_for(self.admin, address, GetTopicStats(topic=self.topic), TopicStats)
        table = stats.offset_table
        stored = [(queue.queue_id, row) for queue, row in table.items() if row.count_from(0)]
        self.has_messages |= bool(stored)
        stored = [item for item in stored if item[0] < config.read_queue_nums]
        stored.sort(key=lambda item: -item[1].last_update_timestamp)
        for queue_id, offsets in stored[:SAMPLED_QUEUES]:
            if not self.reasons:
                await self._read_sample(Queue(self.topic, name, queue_id), offsets)

    async def _read_sample(self, queue: Queue, offsets: QueueOffsets) -> None:
        first, end, gaps = offsets.min_offset, offsets.max_offset, Gaps(offsets.gaps or ())
        sample = await read_before(self.admin, queue, first, end, SAMPLED_MESSAGES, gaps)
        messages = [entry.message for entry in sample if entry.message]
        if any(message.group for message in messages):
            self.reasons.append("its messages have message groups")
        if any(IDEMPOTENCY_KEY in message.properties for message in messages):
            self.has_idempotency_keys = True

    async def _read_consumer_groups(self, address: str) -> None:
        readers = await ask_for(self.admin, address, QueryTopicGroups(topic=self.topic), GroupList)
        for group in readers.group_list:
            request = GetConsumeStats(consumer_group=group, topic=self.topic)
            rows = (await ask_for(self.admin, address, request, ConsumeStats)).offset_table.values()
            self.lags[group] += sum(max(0, row.distance_to(row.broker_offset)) for row in rows)
            answer = await ordering.consumes_in_order(self.admin, address, group, readers)
            self.is_ordered.setdefault(group, set()).add(answer)
