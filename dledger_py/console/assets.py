"""Loads the templates, and serves the style sheet, the script and the icon."""

import zlib
from functools import cache
from importlib.resources import files
from typing import Final

from jinja2 import Environment, PackageLoader, StrictUndefined
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from dledger_py import __version__
from dledger_py.admin.jobs import LISTED_STATES
from dledger_py.admin.message_states import destination_of
from dledger_py.admin.messages.task_calls import task_call
from dledger_py.client.failures import own_frames
from dledger_py.console import bodies, charts, formats
from dledger_py.console.checks import HEADERS
from dledger_py.remoting.commands.message_states import COUNTED_STATES

_TYPES: Final = {
    "console.css": "text/css",
    "refresh.js": "text/javascript",
    "select.js": "text/javascript",
    "icon.svg": "image/svg+xml",
}
_CONTENTS: Final = {name: (files(__package__) / "static" / name).read_bytes() for name in _TYPES}


@cache
def load_templates() -> Environment:
    """Load and compile the templates. This function blocks, so call it in a worker thread."""
    templates = Environment(
        loader=PackageLoader("dledger_py.console"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    templates.filters.update(formats.FILTERS, excerpt=bodies.excerpt, preview=bodies.preview)
    templates.globals.update(
        link=formats.link,
        queue_link=formats.queue_link,
        dead_letter_id=formats.dead_letter_id,
        task_call=task_call,
        own_frames=own_frames,
        plot=charts.plot,
        counted_states=COUNTED_STATES,
        listed_states=LISTED_STATES,
        destination_of=destination_of,
        staging_labels=formats.STAGING_LABELS,
        version=__version__,
        static={
            name: f"/static/{name}?{zlib.crc32(content):x}" for name, content in _CONTENTS.items()
        },
    )
    for name in templates.list_templates():
        templates.get_template(name)
    return templates


async def static_file(request: Request) -> Response:
    name = request.path_params["name"]
    if name not in _CONTENTS:
        return PlainTextResponse("File not found.", 404, HEADERS)
    # The URL changes whenever the content does.
    headers = HEADERS | {"Cache-Control": "max-age=86400"}
    return Response(_CONTENTS[name], headers=headers, media_type=_TYPES[name])
