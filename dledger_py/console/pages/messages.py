"""The pages that find messages by id or key and show a single message."""

from typing import Final

import trio
from starlette.responses import Response

from dledger_py.admin import Admin, messages, queue_browser
from dledger_py.client import Message
from dledger_py.client.errors import NoRoute, UnsupportedCompression
from dledger_py.console import bodies, lifecycle
from dledger_py.console.formats import queue_link, reason
from dledger_py.console.page_request import PageRequest

FOUND_MAX: Final = 32


async def search(ctx: PageRequest) -> Response:
    reader, topic, query = ctx.viewer.reader, ctx.text("topic", ""), ctx.text("q", "")
    found, problem = None, ""
    if match := await queue_browser.by_offset_id(reader, query):
        return ctx.go_to(queue_link("/message", match.queue, offset=match.queue_offset))
    if query and not topic:
        problem = "Enter a topic as well. Only an offset message id can be found without a topic."
    elif query:
        try:
            found = await _by_key_or_id(reader, topic, query)
        except NoRoute as error:
            problem = reason(error)
    listed = [
        {"queue": result.queue, "offset": result.queue_offset, "message": result}
        for result in (found.messages if found else ())
    ]
    return ctx.show("messages", found=found, listed=listed, problem=problem)


async def message(ctx: PageRequest) -> Response:
    view = ctx.choice("view", bodies.VIEWS)
    found = await _requested_message(ctx)
    return ctx.show(
        "message",
        message=found,
        body=bodies.format_body(found, view),
        lifecycle=await lifecycle.follow(ctx.viewer.reader, found),
    )


async def download(ctx: PageRequest) -> Response:
    found = await _requested_message(ctx)
    return Response(
        await trio.to_thread.run_sync(_complete_body, found),
        media_type="application/octet-stream",
        headers={"Content-Disposition": f'attachment; filename="{found.offset_message_id}.bin"'},
    )


async def _by_key_or_id(admin: Admin, topic: str, query: str) -> messages.KeyedMessages:
    found = await messages.search(admin, topic, query, most=FOUND_MAX)
    if found.messages:
        return found
    return await messages.search(admin, topic, query, unique=True, most=FOUND_MAX)


async def _requested_message(ctx: PageRequest) -> Message:
    return await queue_browser.message_at(ctx.viewer.reader, ctx.queue(), ctx.number("offset"))


def _complete_body(found: Message) -> bytes:
    try:
        return found.body
    except UnsupportedCompression:
        return found.stored_body
