"""Filtering, tabs and pagination for the topic and consumer group lists."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from starlette.responses import Response

from dledger_py.admin import Admin
from dledger_py.client.errors import AccessDenied
from dledger_py.console.page_request import PageRequest

NAMES_CACHE_S = 15.0


async def show_list(
    ctx: PageRequest,
    template: str,
    names_of: Callable[[Admin], Awaitable[dict[str, list[str]]]],
    rows_of: Callable[[Admin, Sequence[str]], Awaitable[Sequence[object]]],
) -> Response:
    """Render a list page. Statistics are fetched only for the rows on the current page."""
    reader = ctx.viewer.reader
    try:
        names = await ctx.viewer.get_cached(template, NAMES_CACHE_S, partial(names_of, reader))
    except AccessDenied:
        return ctx.show("by_name")
    query = ctx.text("q", "").lower()
    kinds = {
        kind: [n for n in kind_names if query in n.lower()] for kind, kind_names in names.items()
    }
    kind = ctx.choice("kind", list(kinds))
    page = ctx.slice(kinds[kind])
    rows = await rows_of(reader, page.rows)
    return ctx.show(template, kinds=kinds, kind=kind, page=page, rows=rows)
