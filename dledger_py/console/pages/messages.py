"""The pages that say where the messages with an id or key are, and show a single message."""

from collections.abc import Sequence
from functools import partial
from typing import Final

import trio
from attrs import evolve
from starlette.responses import Response

from dledger_py.admin import jobs
from dledger_py.admin.message_states import STAGING_TOPICS, destination_of, original_topic
from dledger_py.admin.messages import lookups, queue_browser
from dledger_py.admin.messages.dead_letters import find_copies, find_marks
from dledger_py.admin.requests.missing_groups import missing_so_far
from dledger_py.client import Message
from dledger_py.client.errors import NoRoute
from dledger_py.console import bodies, lifecycle, states
from dledger_py.console.formats import queue_link, reason
from dledger_py.console.page_request import NUMBER_MAX, PageRequest
from dledger_py.console.pages.jobs import parse_id
from dledger_py.remoting.commands.message_states import MessageState

PAGE_RESULTS: Final = 50  # A message that used up 16 retries has 34 records with the same id.
SKIPPED_MAX: Final = 10_000  # This many messages with one key may be stored in one millisecond.


async def search(ctx: PageRequest) -> Response:
    """Show a page of the records with a key or an id, and the states of the newest messages."""
    reader, topic, query = ctx.viewer.reader, ctx.text("topic", ""), ctx.text("q", "")
    result, locations, problem = None, None, ""
    if match := await queue_browser.by_offset_id(reader, query):
        return ctx.redirect(queue_link("/message", match.queue, offset=match.queue_offset))
    if query:
        try:
            result = await _page_of_results(ctx, topic, query)
            if "until" not in ctx.fields:
                locations = await states.locate(reader, query, topic)
        except NoRoute as error:
            problem = (
                "No broker group that responded has this topic."
                if missing_so_far()
                else reason(error)
            )
    records = result.messages if result else ()
    if topic and locations:  # A search in a topic does not find the messages that wait for it.
        located = (item.message for item in locations.messages)
        records = (*(m for m in located if m.queue.topic in STAGING_TOPICS), *records)
    return ctx.show(
        "messages",
        result=result,
        locations=locations,
        rows=[
            {"queue": record.queue, "offset": record.queue_offset, "message": record}
            for record in _without_outdated(records)
        ],
        older=_older_link(ctx, result.messages) if result and result.more else None,
        problem=problem,
    )


async def message(ctx: PageRequest) -> Response:
    view = ctx.choice("view", bodies.VIEWS)
    stored_message = await _requested_message(ctx)
    topic = original_topic(stored_message)
    locations = await states.locate(ctx.viewer.reader, stored_message.message_id, topic)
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


async def _page_of_results(ctx: PageRequest, topic: str, query: str) -> lookups.KeyedMessages:
    """Search one topic, or all topics if *topic* is empty.

    The page starts at the store time `until`, without the first `skip` records of that time.
    """
    until_ms, skipped = ctx.number("until", NUMBER_MAX), min(ctx.number("skip", 0), SKIPPED_MAX)
    find = partial(
        lookups.search,
        ctx.viewer.reader,
        topic,
        query,
        end_ms=until_ms,
        most=skipped + PAGE_RESULTS,
    )
    # Ids come first, because traces use the id of the traced message as their key.
    result = await find(unique=True)
    if not result.messages:
        result = await find()
    return evolve(result, messages=result.messages[skipped:])


def _older_link(ctx: PageRequest, page: Sequence[Message]) -> str:
    until_ms = round(page[-1].stored_at.timestamp() * 1000)
    skipped = sum(record.stored_at == page[-1].stored_at for record in page)
    if until_ms == ctx.number("until", NUMBER_MAX):
        skipped += ctx.number("skip", 0)
    return ctx.current_url(until=until_ms, skip=skipped)


def _without_outdated(records: Sequence[Message]) -> list[Message]:
    """Leave out the records in which a message waited before it was stored again."""
    seen = {(r.message_id, r.queue.topic) for r in records if r.queue.topic not in STAGING_TOPICS}
    current = []
    for record in records:
        place = record.message_id, destination_of(record)
        if record.queue.topic not in STAGING_TOPICS or place not in seen:
            seen.add(place)
            current.append(record)
    return current


async def _requested_message(ctx: PageRequest) -> Message:
    return await queue_browser.message_at(ctx.viewer.reader, ctx.queue(), ctx.number("offset"))
