"""The pages that say where the messages with an id or key are, and show a single message."""

from typing import Final

import trio
from attrs import evolve
from starlette.responses import Response

from dledger_py.admin import Admin, jobs
from dledger_py.admin.messages import lookups, queue_browser
from dledger_py.admin.messages.dead_letters import find_copies, find_marks
from dledger_py.admin.requests.missing_groups import missing_so_far
from dledger_py.client import Message
from dledger_py.client.errors import NoRoute
from dledger_py.console import bodies, lifecycle, states
from dledger_py.console.formats import queue_link, reason
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.jobs import parse_id
from dledger_py.console.summaries import is_system_topic
from dledger_py.remoting.commands.message_states import MessageState

RESULTS_MAX: Final = 64  # A message that used up 16 retries has 34 records with the same id.


async def search(ctx: PageRequest) -> Response:
    reader, topic, query = ctx.viewer.reader, ctx.text("topic", ""), ctx.text("q", "")
    search_result, locations, problem = None, None, ""
    if match := await queue_browser.by_offset_id(reader, query):
        return ctx.redirect(queue_link("/message", match.queue, offset=match.queue_offset))
    if query:
        try:
            search_result = await _by_key_or_id(reader, topic, query)
            locations = await states.locate(reader, query, topic)
        except NoRoute as error:
            problem = (
                "No broker group that responded has this topic."
                if missing_so_far()
                else reason(error)
            )
    rows = [
        {"queue": result.queue, "offset": result.queue_offset, "message": result}
        for result in (search_result.messages if search_result else ())
    ]
    return ctx.show(
        "messages", result=search_result, locations=locations, rows=rows, problem=problem
    )


async def message(ctx: PageRequest) -> Response:
    view = ctx.choice("view", bodies.VIEWS)
    stored_message = await _requested_message(ctx)
    locations = await states.locate(
        ctx.viewer.reader, stored_message.message_id, stored_message.topic
    )
    groups = locations.messages[0].groups if locations and locations.messages else ()
    queue, offsets = stored_message.queue, [stored_message.queue_offset]
    return ctx.show(
        "message",
        groups=groups if any(row.state is not MessageState.UNKNOWN for row in groups) else (),
        message=stored_message,
        resent=await find_copies(ctx.viewer.reader, queue, offsets, to=stored_message.topic),
        marks=await find_marks(ctx.viewer.reader, queue, offsets),
        body=bodies.format_body(stored_message, view),
        lifecycle=await lifecycle.follow(ctx.viewer.reader, stored_message),
    )


async def download(ctx: PageRequest) -> Response:
    if "id" in ctx.fields:
        job_id = str(parse_id(ctx.text("id")))
        stored_message = (await jobs.get_job(ctx.viewer.reader, ctx.text("group"), job_id)).message
    else:
        stored_message = await _requested_message(ctx)
    return Response(
        await trio.to_thread.run_sync(lookups.body_bytes, stored_message),
        media_type="application/octet-stream",
        headers={
            "Content-Disposition": f'attachment; filename="{stored_message.offset_message_id}.bin"'
        },
    )


async def _by_key_or_id(admin: Admin, topic: str, query: str) -> lookups.KeyedMessages:
    """Search one topic, or all topics if *topic* is empty."""
    # Ids come first, because traces use the id of the traced message as their key.
    result = await lookups.search(admin, topic, query, unique=True, most=RESULTS_MAX)
    if not result.messages:
        result = await lookups.search(admin, topic, query, most=RESULTS_MAX)
    # A system topic stores a message only until it is due or committed.
    delivered = tuple(match for match in result.messages if not is_system_topic(match.queue.topic))
    return evolve(result, messages=delivered or result.messages)


async def _requested_message(ctx: PageRequest) -> Message:
    return await queue_browser.message_at(ctx.viewer.reader, ctx.queue(), ctx.number("offset"))
