"""The filter, the tabs and the paging that the lists of topics and of groups share."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from starlette.responses import Response

from dledger_py.admin import Admin
from dledger_py.client.errors import AccessDenied
from dledger_py.console.page_request import PageRequest

NAMES_REUSED_S = 15.0


async def show_list(
    visit: PageRequest,
    template: str,
    names_of: Callable[[Admin], Awaitable[dict[str, list[str]]]],
    rows_of: Callable[[Admin, Sequence[str]], Awaitable[Sequence[object]]],
) -> Response:
    """Figures are asked only for the rows of one page."""
    reader = visit.viewer.reader
    try:
        names = await visit.viewer.recent(template, NAMES_REUSED_S, partial(names_of, reader))
    except AccessDenied:
        return visit.show("by_name")
    wanted = visit.text("q", "").lower()
    kinds = {kind: [n for n in listed if wanted in n.lower()] for kind, listed in names.items()}
    kind = visit.choice("kind", list(kinds))
    page = visit.slice(kinds[kind])
    rows = await rows_of(reader, page.rows)
    return visit.show(template, kinds=kinds, kind=kind, page=page, rows=rows)
