"""Collects the size, the retention and the scheduled messages of topics."""

from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from attrs import frozen

from dledger_py.admin import Admin, retention
from dledger_py.admin.broker_groups.settings import read_settings
from dledger_py.admin.definitions.units import NO_RULE, format_retention
from dledger_py.admin.requests.requester import map_concurrently, preferred_address
from dledger_py.client.errors import ClientError
from dledger_py.console import states
from dledger_py.console.page_request import PageRequest
from dledger_py.values.durations import format_duration
from dledger_py.values.sizes import format_size

CACHE_S: Final = 15.0  # Each topic needs three requests to every broker group.


@frozen
class DefaultRetention:
    """How long the log of each broker group keeps messages. Unknown broker groups are omitted."""

    by_broker: Mapping[str, str]

    @property
    def limits(self) -> str:
        return _common(self.by_broker) or "set by the brokers"

    def within(self, brokers: Container[str]) -> DefaultRetention:
        return DefaultRetention({b: text for b, text in self.by_broker.items() if b in brokers})

    def explain(self, rule: str) -> str:
        """Add the limits to the rule `default`."""
        return f"{rule} ({self.limits})" if rule == NO_RULE else rule


@frozen
class StoredTopic:
    """The size and the retention of a topic across all broker groups."""

    rows: Sequence[retention.TopicRetention]
    default: DefaultRetention
    scheduled: int | None

    @property
    def size_bytes(self) -> int | None:
        """The size in the log and in the archive, or None if a broker cannot report it."""
        storages = [row.storage for row in self.rows if row.storage]
        if len(storages) < len(self.rows):
            return None
        return sum(storage.log_bytes + storage.archive_bytes for storage in storages)

    @property
    def rules(self) -> dict[str, str]:
        return {
            row.broker_name: self.default.within([row.broker_name]).explain(
                format_retention(row.rule)
            )
            for row in self.rows
        }

    @property
    def rule(self) -> str:
        return _common(self.rules)


async def default_retention(ctx: PageRequest) -> DefaultRetention:
    """Return the brokers' limits. Reading them needs the same permission as the cluster status."""
    if ctx.cluster_status is None:
        return DefaultRetention({})
    return await ctx.viewer.get_cached(
        "default_retention", CACHE_S, partial(_query_default, ctx.viewer.reader)
    )


async def of_topic(ctx: PageRequest, topic: str) -> StoredTopic:
    """**Raises** NoRoute if the topic does not exist."""
    rows = await retention.status(ctx.viewer.reader, topic)
    scheduled = await states.scheduled(ctx.viewer.reader, topic)
    return StoredTopic(rows, await default_retention(ctx), scheduled)


async def of_topics(ctx: PageRequest, topics: Sequence[str]) -> Mapping[str, StoredTopic | None]:
    """Return recent figures for a page of topics, with None for those that could not be read."""

    async def query(topic: str) -> StoredTopic | None:
        with suppress(ClientError):
            return await of_topic(ctx, topic)
        return None

    async def query_all() -> dict[str, StoredTopic | None]:
        await default_retention(ctx)  # The rows then find it in the cache.
        return dict(zip(topics, await map_concurrently(topics, query), strict=True))

    return await ctx.viewer.get_cached("stored_topics", CACHE_S, query_all, tuple(topics))


def describe_limits(settings: Mapping[str, str]) -> str:
    """Describe the log's limits in a broker's settings, which have RocketMQ's names."""
    hours, size_bytes = int(settings["fileReservedTime"]), int(settings.get("retentionBytes", 0))
    limits = [format_duration(hours, "h")] if hours else []
    if size_bytes:
        limits.append(f"{format_size(size_bytes, exact=True)} for all topics")
    if limits and settings.get("keepUnfinished") == "true":
        limits.append("longer if unfinished")
    return ", ".join(limits) or "forever"


async def _query_default(admin: Admin) -> DefaultRetention:
    limits = {}
    for name, group in sorted((await admin.cluster_routes()).broker_addr_table.items()):
        with suppress(ClientError, KeyError, ValueError):
            ((_, settings),) = await read_settings(admin, broker_address=preferred_address(group))
            limits[name] = describe_limits(settings)
    return DefaultRetention(limits)


def _common(by_broker: Mapping[str, str]) -> str:
    if len(texts := set(by_broker.values())) == 1:
        return texts.pop()
    return "; ".join(f"{text} on {broker}" for broker, text in by_broker.items())
