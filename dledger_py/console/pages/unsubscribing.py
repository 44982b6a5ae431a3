"""The pages that unsubscribe a consumer group from one topic."""

from starlette.responses import Response

from dledger_py.admin import Admin
from dledger_py.console.formats import counted, link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.forms import confirm


async def preview(ctx: PageRequest) -> Response:
    group, topic = ctx.text("group"), ctx.text("topic")
    count = await _unsubscribe(ctx.viewer.admin, group, topic, dry_run=True)
    return confirm(
        ctx,
        title=f"Unsubscribe {group} from {topic}",
        effects=[
            f"{group} loses its offsets and pop retries in {topic}.",
            f"Retention stops waiting for {counted(count, 'message')} that it has not consumed.",
        ],
        warnings=["If a consumer subscribes to the topic again, it starts as a new group does."],
        button="Unsubscribe",
        fields=[("group", group), ("topic", topic)],
        back=link("/group", name=group),
    )


async def unsubscribe(ctx: PageRequest) -> Response:
    group, topic = ctx.text("group"), ctx.text("topic")
    with ctx.audit_change("unsubscribe_group", group=group, topic=topic):
        await _unsubscribe(ctx.viewer.admin, group, topic, dry_run=False)
    return ctx.redirect(link("/group", name=group), f"{group} was unsubscribed from {topic}.")


async def _unsubscribe(admin: Admin, group: str, topic: str, *, dry_run: bool) -> int:
    """Unsubscribe the group in every cluster, because its page shows them all."""
    count = 0
    for cluster in (await admin.cluster_routes()).cluster_addr_table:
        count += await admin.unsubscribe(group, topic, cluster=cluster, dry_run=dry_run) or 0
    return count
