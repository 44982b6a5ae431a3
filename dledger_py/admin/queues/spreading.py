"""Adds existing topics to more broker groups, together with what their consumers need there.

Invariants:
- Nothing that a broker group already has is overwritten, so a spread can be repeated.
- A copy counts as the newest change, so a deleted name or an outdated version is not copied.
- Consumer groups are stored before the topics, because a broker group would otherwise create them
  with default settings. The leaders copy the subscriptions themselves.
"""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Final

import anyio
from attrs import evolve, frozen

from dledger_py.admin import groups
from dledger_py.admin.admin import Admin
from dledger_py.admin.definitions import definitions
from dledger_py.admin.definitions.definition_files import GROUP, TOPIC, Definitions, Settings
from dledger_py.admin.definitions.definitions import Change, Plan
from dledger_py.admin.health.definition_health import describe_deleted_topics, read_tables
from dledger_py.admin.health.settings_health import Runtimes, shorter_retention
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.config_tables import read_groups, read_request_modes, read_topics
from dledger_py.admin.requests.requester import (
    ask,
    ask_for,
    map_concurrently,
    preferred_address,
    writable,
)
from dledger_py.admin.wording import listing
from dledger_py.client.errors import Refused
from dledger_py.remoting.commands import definitions as compared
from dledger_py.remoting.commands.assignments import (
    RequestMode,
    SetRequestMode,
)
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.json_bodies import encode_body, plain
from dledger_py.remoting.commands.operations import GetBrokerRuntime, GetTopicStats
from dledger_py.remoting.commands.routes import BrokerData
from dledger_py.remoting.commands.statistics import KeyValueTable, TopicStats
from dledger_py.remoting.commands.topic_permissions import PERM_WRITE
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX
from dledger_py.remoting.definition_tables import Tables, decide, differences, missed_deletions

NOTICE_S: Final = 60.0
"""How long a consumer may need to start on a new queue: 30 s for a route, and 20 s to rebalance."""

_WRITE_QUEUES: Final = "writeQueueNums"


@frozen(kw_only=True)
class Spread:
    """What the target broker groups lack. The mappings are keyed by their addresses."""

    names: Mapping[str, str]
    plan: Plan
    modes: Mapping[str, Sequence[RequestMode]]
    broadcast: frozenset[str]
    """The added topics that have a running broadcasting consumer.

    Such a consumer starts at the end of a new queue, so the queue must stay empty until then.
    """
    warnings: Sequence[str]


@frozen(kw_only=True)
class _Versions:
    """The definitions and their times, in those broker groups that can compare them."""

    addresses: Mapping[str, str]
    runtimes: Runtimes
    topics: Tables
    groups: Tables


async def plan(
    admin: Admin,
    topics: Collection[str] | None,
    *,
    cluster: str | None,
    broker_name: str | None,
    omitted: Collection[str] = (),
) -> Spread:
    """Plan to add *topics*, or all but the *omitted*, to one broker group or to every open one.

    **Raises** UnknownName if a topic or the broker group does not exist, and Refused if that broker
    group is closed, if a target's address changes during the call, or if the newest change to one
    of the *topics* is a deletion.
    """
    cluster, targets = await _targets(admin, cluster, broker_name)
    existing = await definitions.read_cluster(admin, cluster)
    versions = await _read_versions(admin, cluster)
    deleted = missed_deletions(versions.topics)
    if refused := {topic: deleted[topic] for topic in topics or () if topic in deleted}:
        raise Refused(f"nothing was spread, because {describe_deleted_topics(refused)}")
    warnings = []
    if topics is None and deleted:
        warnings.append(f"some topics are skipped, because {describe_deleted_topics(deleted)}")
    existing = Definitions(
        topics=_without(existing.topics, deleted),
        groups=_without(existing.groups, missed_deletions(versions.groups)),
    )
    if topics is None:
        topics = {topic for topic in existing.topics if not topic.startswith(DEAD_LETTER_PREFIX)}
        topics = topics.difference(omitted)
    if missing := sorted(set(topics) - existing.topics.keys()):
        raise UnknownName(f"cluster {cluster!r} has no topic to spread named {listing(missing)}")

    addresses = await admin.masters(cluster, None)
    modes = {address: await read_request_modes(admin, address) or {} for address in addresses}
    wanted_modes = {
        (topic, group): mode
        for at in modes.values()
        for (topic, group), mode in at.items()
        if topic in topics and group in existing.groups
    }
    details = await map_concurrently(topics, lambda topic: _details(admin, topic))
    readers = {topic: found for topic, (found, _) in zip(topics, details, strict=True)}
    consumer_groups = {group for _, group in wanted_modes}.union(*readers.values())
    dead_letters = {DEAD_LETTER_PREFIX + group for group in consumer_groups}
    wanted = Definitions(
        topics={name: existing.topics[name] for name in dead_letters & existing.topics.keys()}
        | {
            topic: {**existing.topics[topic], "perm": existing.topics[topic]["perm"] | perm}
            for topic, (_, perm) in zip(topics, details, strict=True)
        },
        groups={name: existing.groups[name] for name in consumer_groups & existing.groups.keys()},
    )
    imported = (await definitions.plan(admin, wanted, cluster, keep_placement=False)).changes
    # A target may have failed or changed its leader since it was looked up.
    names = {preferred_address(group): group.broker_name for group in writable(targets)}
    if moved := [name for at, name in names.items() if at not in imported or at not in modes]:
        raise Refused(
            f"nothing was spread, because the route to {listing(moved)} has just changed; "
            "run the command again"
        )
    newest = await _newest(admin, versions)
    changes = {
        address: [
            evolve(change, new={**change.new, **newest.get((change.kind.noun, change.name), {})})
            if change.old is None
            else change
            for change in await _lacking(admin, address, imported[address])
        ]
        for address in names
    }
    added = {change.name for at in changes.values() for change in at if change.kind is TOPIC}
    for address, name in names.items():
        warnings += _retention_warnings(versions, name, changes[address])
    return Spread(
        names=names,
        plan=Plan(changes=changes),
        modes={
            address: [mode for key, mode in wanted_modes.items() if key not in modes[address]]
            for address in names
        },
        broadcast=await _broadcast(admin, {name: readers.get(name, set()) for name in added}),
        warnings=warnings,
    )


async def apply(admin: Admin, spread: Spread) -> None:
    """Make the planned changes. **Blocks** for `NOTICE_S` if a topic is in `spread.broadcast`.

    **Raises** ClientError if a request fails. A new plan then contains the remaining changes.
    """
    openings: dict[str, list[Change]] = {address: [] for address in spread.names}
    for address, changes in spread.plan.changes.items():
        await _put(admin, address, [change for change in changes if change.kind is GROUP])
        creations = []
        for change in (change for change in changes if change.kind is TOPIC):
            if change.name in spread.broadcast:
                without_writes = {**change.new, _WRITE_QUEUES: 0}
                creations.append(evolve(change, new=without_writes))
                openings[address].append(evolve(change, old=without_writes))
            else:
                creations.append(change)
        await _put(admin, address, creations)
        for mode in spread.modes[address]:  # A mode needs its topic and its consumer group.
            await ask(admin, address, SetRequestMode(), encode_body(mode))
    if spread.broadcast:
        await anyio.sleep(NOTICE_S)
        await definitions.apply(admin, Plan(changes=openings))


def without_queues(spread: Spread, topic: str) -> Spread:
    """Return a spread that creates *topic* with no queues, so that none of its keys move."""
    no_queues = {"readQueueNums": 0, _WRITE_QUEUES: 0}
    changes = {
        address: [
            evolve(change, new={**change.new, **no_queues})
            if (change.kind, change.name) == (TOPIC, topic)
            else change
            for change in at
        ]
        for address, at in spread.plan.changes.items()
    }
    return evolve(spread, plan=Plan(changes=changes), broadcast=frozenset())


async def _put(admin: Admin, address: str, changes: Sequence[Change]) -> None:
    await definitions.apply(admin, Plan(changes={address: changes}))


async def _targets(
    admin: Admin, cluster: str | None, broker_name: str | None
) -> tuple[str, Sequence[BrokerData]]:
    """Return the cluster, and those of its broker groups that are to get the topics."""
    if broker_name is None:
        cluster = cluster or await admin.only_cluster()
        groups = writable(await admin.broker_groups(cluster))
        return cluster, [group for group in groups if not group.closed]
    for group in writable(await admin.broker_groups(cluster)):
        if group.broker_name == broker_name:
            if group.closed:
                raise Refused(
                    f"broker group {broker_name!r} is closed, so sends of the keys that move to it "
                    f"would fail; reopen it with addWritePerm -b {broker_name}"
                )
            return group.cluster, [group]
    raise UnknownName(f"broker group {broker_name!r} is not registered")


async def _read_versions(admin: Admin, cluster: str) -> _Versions:
    addresses, runtimes = {}, {}
    for group in writable(await admin.broker_groups(cluster)):
        address = preferred_address(group)
        runtime = (await ask_for(admin, address, GetBrokerRuntime(), KeyValueTable)).table
        if compared.SUPPORT_KEY in runtime:
            addresses[group.broker_name], runtimes[group.broker_name] = address, runtime

    async def read(address: str, request: compared.GetDefinitions) -> bytes:
        return (await ask(admin, address, request)).body

    asks = {name: partial(read, address) for name, address in addresses.items()}
    return _Versions(
        addresses=addresses,
        runtimes=runtimes,
        topics=await read_tables(asks, compared.TOPIC),
        groups=await read_tables(asks, compared.GROUP),
    )


def _retention_warnings(versions: _Versions, target: str, changes: Sequence[Change]) -> list[str]:
    added = [change.name for change in changes if change.kind is TOPIC]
    sources = [
        group
        for group, table in versions.topics.items()
        if any(table.get(topic).fingerprint is not None for topic in added)
    ]
    return shorter_retention(versions.runtimes, target, sources)


def _without(table: Mapping[str, Settings], names: Collection[str]) -> dict[str, Settings]:
    return {name: settings for name, settings in table.items() if name not in names}


async def _newest(admin: Admin, versions: _Versions) -> dict[tuple[str, str], Settings]:
    """Return the cluster's version of each definition that differs, by noun and name."""
    newest: dict[tuple[str, str], Settings] = {}
    for kind, noun, tables, read in (
        (compared.TOPIC, TOPIC.noun, versions.topics, read_topics),
        (compared.GROUP, GROUP.noun, versions.groups, read_groups),
    ):
        sources = {name: decide(name, at) for name, at in differences(kind, tables).items()}
        for source in set(filter(None, sources.values())):
            for name, settings in plain(await read(admin, versions.addresses[source])).items():
                if sources.get(name) == source:
                    keys = ("order", "attributes") if kind == compared.TOPIC else settings
                    newest[noun, name] = {key: settings[key] for key in keys}
    return newest


async def _details(admin: Admin, topic: str) -> tuple[set[str], int]:
    """Return a topic's consumer groups, and `PERM_WRITE` if any broker group grants that."""
    route = await admin.topic_route(topic)
    readers = set(await admin.topic_readers(topic))
    is_writable = any(queues.perm & PERM_WRITE for queues in route.queue_datas)
    return readers, PERM_WRITE * is_writable


async def _lacking(admin: Admin, address: str, imported: Sequence[Change]) -> list[Change]:
    """Return the changes that create something, or finish a spread that was interrupted."""
    changes = []
    for change in imported:
        if change.old is None:
            changes.append(change)
        elif change.kind is TOPIC and change.old[_WRITE_QUEUES] == 0 < change.new[_WRITE_QUEUES]:
            stats = await ask_for(admin, address, GetTopicStats(topic=change.name), TopicStats)
            queues = stats.offset_table.values()
            if not any(queue.count_from(0) for queue in queues):  # Otherwise, it is being drained.
                read = change.old["readQueueNums"] or change.new["readQueueNums"]  # after a resize
                counts = {
                    "readQueueNums": read,
                    _WRITE_QUEUES: min(change.new[_WRITE_QUEUES], read),
                }
                changes.append(evolve(change, new={**change.old, **counts}))
    return changes


async def _broadcast(admin: Admin, readers: Mapping[str, set[str]]) -> frozenset[str]:
    """Return the topics that have a running broadcasting consumer among their *readers*."""

    async def broadcasts(group: str) -> bool:
        try:
            online = await groups.consumers(admin, group)
        except UnknownName:
            return False
        return online.message_model is MessageModel.BROADCASTING or bool(online.broadcasting_ids)

    names = sorted(set().union(*readers.values()))
    answers = dict(zip(names, await map_concurrently(names, broadcasts), strict=True))
    return frozenset(topic for topic, found in readers.items() if any(map(answers.get, found)))
