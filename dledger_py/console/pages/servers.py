"""The page that shows the supervision tree of each member and name server."""

from functools import partial
from typing import Final

from starlette.responses import Response

from dledger_py.admin.task_trees import trees_of
from dledger_py.console.page_request import PageRequest

TREES_CACHE_S: Final = 2.0


async def trees(ctx: PageRequest) -> Response:
    """Show the selected server. The default is the first one that has a failing chore."""
    viewer = ctx.viewer
    status = await viewer.cluster_status()
    members = [member for group in status.groups for member in group.members]
    fetch = partial(trees_of, viewer.short_timeout_reader, members, status.health.name_servers)
    servers = await viewer.get_cached("trees", TREES_CACHE_S, fetch)
    selected = ctx.text("server", "")
    shown = max(servers, key=lambda server: (server.server == selected, server.is_failing))
    return ctx.show("servers", servers=servers, shown=shown)
