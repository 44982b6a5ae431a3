"""Decides how far a migration has progressed, and whether the source can be stopped."""

from enum import StrEnum
from typing import Final

import anyio
from attrs import frozen

from dledger_py.admin.broker_groups.backlog import (
    Backlog,
    Remainder,
    consumed_topics,
    read_backlog,
    read_history,
    read_pending,
)
from dledger_py.admin.requests.requester import map_concurrently
from dledger_py.migration.live.cluster_view import (
    ClusterView,
    Migration,
    offers_writes,
    read_cluster,
)
from dledger_py.migration.live.ordered_topics import Ordering, find_ordered
from dledger_py.migration.live.users import dependent_proxies, unprepared_users

SAMPLE_INTERVAL_S: Final = 2.0
"""How long to watch for new messages if the source is known not to be drained."""


class Phase(StrEnum):
    """The phases of a migration, in order."""

    UNPREPARED = "unprepared"
    PREPARED = "prepared"
    ORDERED_TOPICS_LEFT = "ordered topics left"
    DRAINING = "draining"
    DRAINED = "drained"


@frozen(kw_only=True)
class Status:
    """The progress of a migration."""

    phase: Phase
    unprepared: tuple[str, ...]
    """The topics, consumer groups and users that the target lacks."""
    unmoved: tuple[str, ...]
    """The topics for which producers are still directed to the source."""
    ordered: dict[str, Ordering]
    """The unmoved topics that are treated as ordered."""
    remainders: tuple[Remainder, ...]


@frozen
class _Sample:
    view: ClusterView
    backlog: Backlog
    remainders: tuple[Remainder, ...]
    unprepared: tuple[str, ...]

    @property
    def is_empty(self) -> bool:
        return not (self.remainders or self.unprepared or self.view.unmoved_topics())


async def read_status(migration: Migration) -> Status:
    """Inspect the source twice, and return the progress of the migration.

    The source is drained only if both inspections find nothing, they are `settle_s` apart, and no
    message was stored between them. This covers producers with outdated routes, and messages that
    were moving from one internal queue to another during an inspection.
    """
    first = await _sample(migration)
    settle_s = migration.settle_s
    await anyio.sleep(settle_s if first.is_empty else min(settle_s, SAMPLE_INTERVAL_S))
    second = await _sample(migration)
    if second.is_empty and not first.is_empty:
        first = second
        await anyio.sleep(settle_s)
        second = await _sample(migration)
    remainders = (*second.backlog.arrivals_since(first.backlog), *second.remainders)
    unmoved = second.view.unmoved_topics()
    ordered = await find_ordered(second.view, unmoved)
    unprepared = second.unprepared
    if unprepared or unmoved or not remainders:  # Comparing users is too slow for every poll.
        unprepared += tuple(await unprepared_users(second.view))
    if unprepared:
        phase = Phase.UNPREPARED
    elif unmoved:
        phase = Phase.PREPARED if len(ordered) < len(unmoved) else Phase.ORDERED_TOPICS_LEFT
    else:
        phase = Phase.DRAINING if remainders else Phase.DRAINED
    return Status(
        phase=phase,
        unprepared=unprepared,
        unmoved=tuple(unmoved),
        ordered=ordered,
        remainders=remainders,
    )


async def _sample(migration: Migration) -> _Sample:
    view = await read_cluster(migration)
    source = view.source
    pending = await read_pending(source)
    backlog = await read_backlog(source, consumed_topics(source), migration.abandoned)
    history = await read_history(source, consumed_topics(source), migration.abandoned)
    clients = (*await _wrong_routes(view), *dependent_proxies(view))
    missing_groups = (group for group in source.groups if group not in view.target.groups)
    return _Sample(
        view,
        backlog,
        (*backlog.remainders, *pending, *history, *clients),
        (*view.unprepared_topics(), *missing_groups),
    )


async def _wrong_routes(view: ClusterView) -> list[Remainder]:
    """Find the moved topics whose routes contradict the brokers' settings."""
    source, target = view.source, view.target

    async def check(topic: str) -> Remainder | None:
        routes = await view.routes(topic)
        if any(offers_writes(route, source.name) for route in routes):
            detail = f"a name server still directs producers to {source.name}"
        elif target.is_writable(topic) and not all(
            offers_writes(route, target.name) for route in routes
        ):
            detail = f"a name server does not direct producers to {target.name}"
        else:
            return None
        return Remainder(kind="new messages", topic=topic, count=None, detail=detail)

    moved = [topic for topic in source.topics if not source.is_writable(topic)]
    return [remainder for remainder in await map_concurrently(moved, check) if remainder]
