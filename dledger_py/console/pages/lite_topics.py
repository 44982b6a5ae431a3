"""The pages that look up lite topics."""

from typing import Final

from starlette.responses import Response

from dledger_py.admin.consumers import lite_topics
from dledger_py.console.page_request import PageRequest

RANKING_LENGTH: Final = 20


async def lite_topic(ctx: PageRequest) -> Response:
    parent, name = ctx.text("topic"), ctx.text("name")
    infos = await lite_topics.lite_topic_info(ctx.viewer.reader, parent, name)
    clients = {(row.group, row.client_id) for info in infos.values() for row in info.subscriber}
    offsets = {
        key: info.topic_offset for key, info in infos.items() if info.topic_offset.max_offset
    }
    return ctx.show(
        "lite_topic", parent=parent, name=name, offsets=offsets, clients=ctx.slice(sorted(clients))
    )


async def lite_client(ctx: PageRequest) -> Response:
    group, client_id = ctx.text("group"), ctx.text("client")
    infos = (await lite_topics.lite_client_info(ctx.viewer.reader, group, client_id)).values()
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
    infos = await lite_topics.lite_group_info(ctx.viewer.reader, group, top=RANKING_LENGTH)
    return ctx.show(
        "lite_lag",
        group=group,
        parent=next(iter(infos.values())).parent_topic,
        rankings={
            "Largest lag": lite_topics.furthest_behind(infos, RANKING_LENGTH),
            "Oldest unconsumed message": lite_topics.furthest_behind(
                infos, RANKING_LENGTH, by_age=True
            ),
        },
    )
