"""The steps of a live migration. Each step can be repeated, also after an interruption.

Writes are moved by changing the settings of each topic, which brokers store on disk and send with
every registration. `wipeWritePerm` would be undone by the next registration, and `brokerPermission`
would make Apache's broker reject the messages that consumers send back for a retry.

Invariants:
- A topic is opened on the target before it is closed on the source, so it is always writable.
- Writes are moved only while every user has the same rights on the target (see `users`).
- The source keeps accepting messages from producers that have not refreshed their routes.
- The writable queues of an ordered topic change only while it is idle and fully consumed.
"""

from collections.abc import Collection, Mapping
from typing import Final

import anyio
from attrs import evolve

from dledger_py.admin.broker_groups.backlog import Backlog, Remainder, read_backlog, read_pending
from dledger_py.admin.definitions.broker_group import BrokerGroup
from dledger_py.admin.requests.requester import ask, map_concurrently
from dledger_py.admin.wording import listing
from dledger_py.migration.errors import MigrationRefused
from dledger_py.migration.live.cluster_view import (
    ORDER_NAMESPACE,
    ClusterView,
    Migration,
    offers_writes,
    parse_order_entry,
    read_cluster,
)
from dledger_py.migration.live.ordered_topics import Ordering, find_ordered
from dledger_py.migration.live.preparation import Report, copy_definitions
from dledger_py.migration.live.users import check_grpc_clients, check_users
from dledger_py.remoting.commands.queue_lists import queue_counts
from dledger_py.remoting.commands.routing import PutSetting
from dledger_py.remoting.commands.topic_permissions import PERM_WRITE
from dledger_py.remoting.commands.topics import TopicConfig
from dledger_py.values.durations import format_duration

REGISTRATION_TIMEOUT_S: Final = 35.0
"""How long to wait for a changed route. Brokers register immediately, and then every 30 s."""
REGISTRATION_POLL_S: Final = 0.2


async def prepare(migration: Migration, report: Report) -> Mapping[str, Ordering]:
    """Copy the definitions to the target, and return the ordered topics that have yet to move."""
    return await _prepare(await read_cluster(migration), report)


async def _prepare(view: ClusterView, report: Report) -> Mapping[str, Ordering]:
    ordered = await find_ordered(view, view.unmoved_topics())
    certain = {topic for topic, ordering in ordered.items() if ordering.is_certain}
    await copy_definitions(view, certain, report)
    return ordered


async def switch(
    migration: Migration, report: Report, *, is_paused: bool
) -> Mapping[str, Ordering]:
    """Move the writes to the target, and return the ordered topics that have yet to move.

    Ordered topics are moved only if `is_paused` says that their producers are paused.

    **Raises** MigrationRefused if an ordered topic is not idle and fully consumed.
    """
    view = await read_cluster(migration)
    ordered = await _prepare(view, report)
    topics = view.unmoved_topics()  # A topic that is created from now on needs another run.
    return await _move(await read_cluster(migration), topics, ordered, report, is_paused=is_paused)


async def undo_switch(
    migration: Migration, report: Report, *, is_paused: bool
) -> Mapping[str, Ordering]:
    """Move the writes back like `switch`, but only for the topics that the source has."""
    view = await read_cluster(migration.reversed())
    topics = [topic for topic in view.unmoved_topics() if topic in view.target.topics]
    ordered = await find_ordered(view, topics)
    shared = {
        topic: config for topic, config in view.source.topics.items() if topic in view.target.topics
    }
    # Consumer groups may have been created since the switch.
    await copy_definitions(evolve(view, source=evolve(view.source, topics=shared)), (), report)
    view = await read_cluster(view.migration)
    return await _move(view, topics, ordered, report, is_paused=is_paused)


async def undo_prepare(migration: Migration, report: Report) -> None:
    """Hide the target's copies of the source's topics from consumers. Nothing is deleted.

    **Raises** MigrationRefused if the target still receives or holds messages.
    """
    view = await read_cluster(migration.reversed())
    target = view.source
    topics = [topic for topic in target.topics if topic in view.target.topics]
    if writable := [topic for topic in view.unmoved_topics() if topic in topics]:
        raise MigrationRefused(
            f"{target.name} receives the writes of {listing(writable)}; run `undo switch` first"
        )
    before = await read_backlog(target, topics, migration.abandoned)
    remainders = [*before.remainders, *await read_pending(target)]
    if not remainders:
        settle = format_duration(migration.settle_s)
        report(f"Checking for {settle} that {target.name} receives no messages.")
        await anyio.sleep(migration.settle_s)
        target = await target.reread()
        after = await read_backlog(target, topics, migration.abandoned)
        remainders = [*after.arrivals_since(before), *await read_pending(target)]
    if remainders:
        raise MigrationRefused(
            f"{target.name} is not drained: {_describe(remainders)}; nothing was changed"
        )
    await target.put_topics(evolve(target.topics[topic], perm=0) for topic in topics)
    report(f"Clients do not use the queues of {target.name} any more (topics: {len(topics)}).")


async def _move(
    view: ClusterView,
    unmoved: Collection[str],
    ordered: Mapping[str, Ordering],
    report: Report,
    *,
    is_paused: bool,
) -> Mapping[str, Ordering]:
    migration = view.migration
    left = {} if is_paused else ordered
    topics = [topic for topic in unmoved if topic not in left]
    paused = [topic for topic in topics if topic in ordered]
    if not topics:
        if is_paused:  # An interrupted run may have moved them a moment ago.
            shared = [topic for topic in view.source.topics if topic in view.target.topics]
            await _wait_for_producers(view, await find_ordered(view, shared), report)
        return left
    check_grpc_clients(view)
    before = await _ordered_backlogs(view, paused)
    # Broadcasting consumers keep their own offsets, and start at the end of a queue that is new to
    # them. They must therefore find the target's queues while those are still empty.
    settle = format_duration(migration.settle_s)
    report(f"Waiting {settle} for consumers to find the queues of the target.")
    await anyio.sleep(migration.settle_s)
    view = await read_cluster(migration)
    await check_users(view)
    _check_idle_and_consumed(before, await _ordered_backlogs(view, paused))
    source, target = view.source, view.target
    topics = [topic for topic in topics if topic in source.topics and topic in target.topics]
    await target.put_topics(_opened(target, source.topics[topic]) for topic in topics)
    await _wait_for_routes(view, topics)
    await _replace_in_order_entries(view, topics)
    await source.put_topics(_closed(source, source.topics[topic]) for topic in topics)
    report(f"Moved the writes of {listing(topics)} from {source.name} to {target.name}.")
    await _wait_for_producers(view, paused, report)
    return left


def _opened(target: BrokerGroup, original: TopicConfig) -> TopicConfig:
    config = target.topics[original.topic_name]
    if target.is_writable(config.topic_name):
        return config
    write_queues = original.write_queue_nums or config.read_queue_nums
    return evolve(config, perm=config.perm | PERM_WRITE, write_queue_nums=write_queues)


def _closed(source: BrokerGroup, config: TopicConfig) -> TopicConfig:
    """Return settings that remove the queues from producers' routes, but still accept messages.

    Unlike Apache's broker, this project's broker rejects messages for a read-only topic.
    """
    if source.is_apache:
        return evolve(config, perm=config.perm & ~PERM_WRITE)
    return evolve(config, write_queue_nums=0)


async def _wait_for_routes(view: ClusterView, topics: Collection[str]) -> None:
    """Wait until all name servers direct producers to the target."""
    target, missing = view.target.name, list(topics)
    deadline = anyio.current_time() + REGISTRATION_TIMEOUT_S
    while True:
        all_routes = await map_concurrently(missing, view.routes)
        missing = [
            topic
            for topic, routes in zip(missing, all_routes, strict=True)
            if not all(offers_writes(route, target) for route in routes)
        ]
        if not missing:
            return
        if anyio.current_time() >= deadline:
            raise MigrationRefused(
                f"the name servers do not list writable queues of {target} for {listing(missing)}, "
                f"so {view.source.name} remains writable; check the brokerPermission of {target}, "
                "keep any paused producers paused, and run the command again"
            )
        await anyio.sleep(REGISTRATION_POLL_S)


async def _replace_in_order_entries(view: ClusterView, topics: Collection[str]) -> None:
    """Update the `orderTopicConf` entries, which producers follow regardless of permissions."""
    source, target = view.source.name, view.target.name
    for address, entries in view.order_entries.items():
        for topic in topics:
            counts = parse_order_entry(entries.get(topic, ""))
            if source not in counts:
                continue
            value = ";".join(
                f"{target if name == source else name}:{count}"
                for name, count in counts.items()
                if name != source or target not in counts
            )
            request = PutSetting(namespace=ORDER_NAMESPACE, key=topic, value=value)
            await ask(view.migration.admin, address, request)


async def _ordered_backlogs(view: ClusterView, topics: Collection[str]) -> dict[str, Backlog]:
    """Return the backlog of ordered topics in every broker group that hosts any of them.

    Groups that take no part in the migration count too, because keys may move between any queues.
    """
    migration = view.migration
    routes = [route for found in await map_concurrently(topics, view.routes) for route in found]
    for route in routes:
        if absent := queue_counts(route).keys() - {data.broker_name for data in route.queue_datas}:
            raise MigrationRefused(
                f"ordered topics also have queues on {listing(sorted(absent))}, whose backlog is "
                "unknown while it is down. No writes were moved"
            )
    hosts = {
        queues.broker_name
        for route in routes
        for queues in route.queue_datas
        if queues.broker_name in view.registered  # A write-only alias is not a broker group.
    }
    known = {broker_group.name: broker_group for broker_group in (view.source, view.target)}
    backlogs = {}
    for name in sorted(hosts | known.keys()):
        host = known.get(name) or await migration.read_group(view.registered[name])
        hosted = [topic for topic in topics if topic in host.topics]
        backlogs[name] = await read_backlog(host, hosted, migration.abandoned)
    return backlogs


def _check_idle_and_consumed(before: Mapping[str, Backlog], after: Mapping[str, Backlog]) -> None:
    for name, backlog in after.items():
        earlier = before.get(name, Backlog(remainders=(), queues={}))
        if arrivals := backlog.arrivals_since(earlier):
            raise MigrationRefused(
                f"ordered topics still receive messages on {name}: {_describe(arrivals)}. No "
                "writes were moved. Pause all producers of these topics, and run the command again"
            )
        if backlog.remainders:
            raise MigrationRefused(
                f"ordered topics are not fully consumed on {name}: "
                f"{_describe(backlog.remainders)}. No writes were moved. Keep the producers "
                "paused until the consumers have caught up, and run the command again"
            )


async def _wait_for_producers(view: ClusterView, paused: Collection[str], report: Report) -> None:
    """Wait until the paused producers have the new routes, and check that they stayed paused."""
    if not paused:
        return
    migration = view.migration
    before = await read_backlog(view.source, paused, migration.abandoned)
    settle = format_duration(migration.settle_s)
    report(f"Waiting {settle} for the paused producers to refresh their routes.")
    await anyio.sleep(migration.settle_s)
    after = await read_backlog(await view.source.reread(), paused, migration.abandoned)
    if late := [*after.arrivals_since(before), *before.remainders]:
        raise MigrationRefused(
            f"the writes were moved, but a producer has sent ordered messages to "
            f"{view.source.name} since: {_describe(late)}. Keep all producers of these topics "
            "paused until those messages are consumed, and run the command again"
        )
    report(f"Resume the producers of {', '.join(paused)} now.")


def _describe(remainders: Collection[Remainder]) -> str:
    return listing(map(str, remainders))
