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

RESULTS_MAX: Final = 32


async def search(ctx: PageRequest) -> Response:
    reader, topic, query = ctx.viewer.reader, ctx.text("topic", ""), ctx.text("q", "")
    search_result, problem = None, ""
    if match := await queue_browser.by_offset_id(reader, query):
        return ctx.redirect(queue_link("/message", match.queue, offset=match.queue_offset))
    if query and not topic:
        problem = (
            "Enter a topic as well. Without a topic, you can search only by offset message id."
        )
    elif query:
        try:
            search_result = await _by_key_or_id(reader, topic, query)
        except NoRoute as error:
            problem = reason(error)
    rows = [
        {"queue": result.queue, "offset": result.queue_offset, "message": result}
        for result in (search_result.messages if search_result else ())
    ]
    return ctx.show("messages", result=search_result, rows=rows, problem=problem)


async def message(ctx: PageRequest) -> Response:
    view = ctx.choice("view", bodies.VIEWS)
    stored_message = await _requested_message(ctx)
    return ctx.show(
        "message",
        message=stored_message,
        body=bodies.format_body(stored_message, view),
        lifecycle=await lifecycle.follow(ctx.viewer.reader, stored_message),
    )


async def download(ctx: PageRequest) -> Response:
    stored_message = await _requested_message(ctx)
    return Response(
        await trio.to_thread.run_sync(_complete_body, stored_message),
        media_type="application/octet-stream",
        headers={
            "Content-Disposition": f'attachment; filename="{stored_message.offset_message_id}.bin"'
        },
    )


async def _by_key_or_id(admin: Admin, topic: str, query: str) -> messages.KeyedMessages:
    result = await messages.search(admin, topic, query, most=RESULTS_MAX)
    if result.messages:
        return result
    return await messages.search(admin, topic, query, unique=True, most=RESULTS_MAX)


async def _requested_message(ctx: PageRequest) -> Message:
    return await queue_browser.message_at(ctx.viewer.reader, ctx.queue(), ctx.number("offset"))


def _complete_body(stored_message: Message) -> bytes:
    try:
        return stored_message.body
    except UnsupportedCompression:
        return stored_message.stored_body
