"""The pages that show consumer groups, and that unsubscribe a group from a topic."""

import trio
from starlette.responses import Response

from dledger_py.admin import Admin, UnknownName, groups
from dledger_py.admin.costs import unfinished
from dledger_py.admin.costs.check import Consequence
from dledger_py.admin.definitions import stored_settings
from dledger_py.admin.requests.missing_groups import missing_so_far
from dledger_py.admin.requests.requester import preferred_address
from dledger_py.console import summaries
from dledger_py.console.formats import counted, link
from dledger_py.console.history import largest_first
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.forms import confirm, require_consent
from dledger_py.console.pages.names import show_list
from dledger_py.console.settings import GROUP_SETTINGS, summarise
from dledger_py.remoting.commands.statistics import ConsumerConnections


async def listing(ctx: PageRequest) -> Response:
    return await show_list(ctx, "groups", summaries.group_names, summaries.group_rows)


async def group(ctx: PageRequest) -> Response:
    reader, name = ctx.viewer.reader, ctx.text("name")
    summary = await summaries.group_summary(reader, name)
    try:
        connected = await groups.consumers(reader, name)
    except UnknownName:
        connected = ConsumerConnections()
    try:
        settings = summarise(
            GROUP_SETTINGS, (await stored_settings.of_group(reader, name)).by_broker
        )
    except UnknownName:
        if not (summary.progress.queues or connected.connection_set):
            raise
        settings = {}  # The offsets of a deleted group can outlive its settings.
    lags = ctx.viewer.history.watch(name)
    if not missing_so_far():  # A partial total would appear as a drop in the chart.
        lags.add(trio.current_time(), summary)
    return ctx.show(
        "group",
        group=summary,
        settings=settings,
        quotas=await summaries.quotas_of(reader, "group", name),
        connected=connected,
        consumers=ctx.slice(connected.connection_set, "consumers"),
        topics=ctx.slice(summary.topics, "topics"),
        counted_topics=ctx.slice(summary.counts.topics if summary.counts else (), "counts"),
        queues=ctx.slice(largest_first(summary.progress)),
        largest=max((queue.lag for queue in summary.progress.queues), default=0),
        lags=lags,
        priorities=ctx.slice(
            [row for row in summary.progress.lag_by_priority.items() if row[1]], "priorities"
        ),
        blocked=await summaries.blocked_by_topic(reader, summary.progress),
    )


async def preview_unsubscribing(ctx: PageRequest) -> Response:
    group, topic = ctx.text("group"), ctx.text("topic")
    count = await _unsubscribe(ctx.viewer.admin, group, topic, dry_run=True)
    return confirm(
        ctx,
        title=f"Unsubscribe {group} from {topic}",
        effects=[
            f"{group} loses its offsets and pop retries in {topic}.",
            f"Retention stops waiting for {counted(count, 'message')} that it has not consumed.",
        ],
        costs=await _costs_of_unsubscribing(ctx.viewer.admin, group, topic),
        warnings=["If a consumer subscribes to the topic again, it starts as a new group does."],
        button="Unsubscribe",
        fields=[("group", group), ("topic", topic)],
        back=link("/group", name=group),
    )


async def unsubscribe(ctx: PageRequest) -> Response:
    group, topic = ctx.text("group"), ctx.text("topic")
    require_consent(ctx, await _costs_of_unsubscribing(ctx.viewer.admin, group, topic))
    with ctx.audit_change("unsubscribe_group", group=group, topic=topic):
        await _unsubscribe(ctx.viewer.admin, group, topic, dry_run=False)
    return ctx.redirect(link("/group", name=group), f"{group} was unsubscribed from {topic}.")


async def _costs_of_unsubscribing(admin: Admin, group: str, topic: str) -> list[Consequence]:
    addresses = [*map(preferred_address, await admin.broker_groups())]
    return await unfinished.of_unsubscribing(admin, addresses, group, topic)


async def _unsubscribe(admin: Admin, group: str, topic: str, *, dry_run: bool) -> int:
    """Unsubscribe the group in every cluster, because its page shows them all."""
    count = 0
    for cluster in (await admin.cluster_routes()).cluster_addr_table:
        count += (
            await admin.unsubscribe(group, topic, cluster=cluster, dry_run=dry_run, force=True) or 0
        )
    return count
