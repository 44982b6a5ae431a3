"""The pages that look up lite topics, and the form that changes a consumer group's attributes."""

from typing import Final

from starlette.responses import Response

from dledger_py.admin import groups
from dledger_py.admin.consumers import work_queues
from dledger_py.client.errors import ClientError
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.errors import describe
from dledger_py.remoting.commands import attribute_names as keys

RANKING_LENGTH: Final = 20

ATTRIBUTE_HINTS: Final = {
    keys.ORDER_SCOPE: "queue (default) or message_group",
    keys.PRIORITY_FACTOR: "0 to 100 (default)",
    keys.PRIORITY_RETRIES: "keep (default) or last",
    keys.LITE_PARENT: "the parent topic, which makes this a lite group",
    keys.LITE_MODEL: "Shared (default) or Exclusive",
    keys.LITE_CLIENT_QUOTA: f"lite topics per client (default {keys.LITE_CLIENT_QUOTA_DEFAULT})",
    keys.LITE_WILDCARD: "any value subscribes to all lite topics",
    keys.LITE_RESET_ON_EVICTION: "true or false (default)",
    keys.LITE_RESET_ON_UNSUBSCRIBE: "true or false (default)",
}
COUNT_ATTRIBUTES: Final = (keys.PRIORITY_FACTOR, keys.LITE_CLIENT_QUOTA)


async def lite_topic(ctx: PageRequest) -> Response:
    parent, name = ctx.text("topic"), ctx.text("name")
    infos = await work_queues.lite_topic_info(ctx.viewer.reader, parent, name)
    clients = {(row.group, row.client_id) for info in infos.values() for row in info.subscriber}
    offsets = {
        key: info.topic_offset for key, info in infos.items() if info.topic_offset.max_offset
    }
    return ctx.show(
        "lite_topic", parent=parent, name=name, offsets=offsets, clients=ctx.slice(sorted(clients))
    )


async def lite_client(ctx: PageRequest) -> Response:
    group, client_id = ctx.text("group"), ctx.text("client")
    infos = (await work_queues.lite_client_info(ctx.viewer.reader, group, client_id)).values()
    return ctx.show(
        "lite_client",
        group=group,
        client_id=client_id,
        info=max(infos, key=lambda info: info.lite_topic_count),
        names=ctx.slice(sorted({name for info in infos for name in info.lite_topic_set})),
    )


async def lite_lag(ctx: PageRequest) -> Response:
    """Show the rankings. This page does not refresh itself, because brokers scan all lite
    topics.
    """
    group = ctx.text("group")
    infos = await work_queues.lite_group_info(ctx.viewer.reader, group, top=RANKING_LENGTH)
    return ctx.show(
        "lite_lag",
        group=group,
        parent=next(iter(infos.values())).parent_topic,
        rankings={
            "Largest lag": work_queues.furthest_behind(infos, RANKING_LENGTH),
            "Oldest unconsumed message": work_queues.furthest_behind(
                infos, RANKING_LENGTH, by_age=True
            ),
        },
    )


async def attribute_form(ctx: PageRequest) -> Response:
    group = ctx.text("group")
    values = await _attributes(ctx, group)
    return ctx.show("attributes", group=group, hints=ATTRIBUTE_HINTS, values=values, problem="")


async def change_attributes(ctx: PageRequest) -> Response:
    """Set the attributes that have a value, and remove the others."""
    admin, group = ctx.viewer.admin, ctx.text("group")
    typed = {key: ctx.text(key, "") for key in ATTRIBUTE_HINTS}
    try:
        values = typed | {key: str(ctx.number(key)) for key in COUNT_ATTRIBUTES if typed[key]}
        with ctx.audit_change("change_group_attributes", group=group, attributes=values):
            await groups.replace_attributes(admin, group, values)
    except (Rejected, ClientError) as error:
        status, problem = describe(ctx, error)
        return ctx.show(
            "attributes", status, group=group, hints=ATTRIBUTE_HINTS, values=typed, problem=problem
        )
    return ctx.redirect(link("/group", name=group), "The attributes were saved.")


async def _attributes(ctx: PageRequest, group: str) -> dict[str, str]:
    entries = await groups.settings(ctx.viewer.reader, group)
    return {key: value for entry in entries for key, value in entry.config.attributes.items()}
