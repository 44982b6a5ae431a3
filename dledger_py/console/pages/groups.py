"""The pages that show consumer groups, with their lag, consumers and subscriptions."""

import trio
from starlette.responses import Response

from dledger_py.admin import UnknownName, groups
from dledger_py.console import summaries
from dledger_py.console.history import largest_first
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.names import show_list
from dledger_py.remoting.commands.statistics import ConsumerConnections


async def listing(visit: PageRequest) -> Response:
    return await show_list(visit, "groups", summaries.group_names, summaries.group_rows)


async def group(visit: PageRequest) -> Response:
    reader, name = visit.viewer.reader, visit.text("name")
    summary = await summaries.of_group(reader, name)
    try:
        connected = await groups.consumers(reader, name)
    except UnknownName:
        connected = ConsumerConnections()
        if not summary.progress.queues:
            await groups.settings(reader, name)  # This raises if the group does not exist.
    lags = visit.viewer.history.watch(name)
    lags.add(trio.current_time(), summary.progress)
    return visit.show(
        "group",
        group=summary,
        connected=connected,
        consumers=visit.slice(connected.connection_set, "consumers"),
        topics=visit.slice(summary.topics, "topics"),
        queues=visit.slice(largest_first(summary.progress)),
        largest=max((queue.lag for queue in summary.progress.queues), default=0),
        lags=lags,
    )
