"""The pages that show topics, their queues and the messages in a queue."""

from collections.abc import Sequence
from typing import Final

from starlette.responses import Response

from dledger_py.admin import Admin, QueueState, UnknownName
from dledger_py.admin.definitions import stored_settings
from dledger_py.admin.messages import queue_browser
from dledger_py.admin.messages.dead_letters import find_copies, find_marks
from dledger_py.admin.messages.queue_browser import ListedMessage
from dledger_py.console import states, storage, summaries
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.dead_letter_selection import NAMED_MAX
from dledger_py.console.pages.names import show_list
from dledger_py.console.settings import READ_QUEUES, summarise, topic_settings
from dledger_py.remoting.commands.gaps import Gaps

NEWEST_MESSAGES: Final = 8
QUEUE_MESSAGES: Final = 20


async def listing(ctx: PageRequest) -> Response:
    async def rows_of(reader: Admin, names: Sequence[str]) -> Sequence[object]:
        stored = await storage.of_topics(ctx, names)
        return [(row, stored[row.name]) for row in await summaries.topic_rows(reader, names)]

    return await show_list(ctx, "topics", summaries.topic_names, rows_of)


async def topic(ctx: PageRequest) -> Response:
    reader, name = ctx.viewer.reader, ctx.text("name")
    summary = await summaries.topic_summary(reader, name)
    groups = ctx.slice(await reader.topic_readers(name), "groups")
    stored = await stored_settings.of_topic(reader, name)
    # Removed queues keep their messages, but brokers do not let anyone read them.
    read_counts = {
        broker: settings[READ_QUEUES.key] for broker, settings in stored.by_broker.items()
    }
    readable = [q for q in summary.queues if q.queue_id < read_counts.get(q.broker_name, 0)]
    stored_topic = await storage.of_topic(ctx, name)
    table = topic_settings(stored_topic.default.within(stored.by_broker))
    return ctx.show(
        "topic",
        read_counts=read_counts,
        settings=summarise(table, stored.by_broker),
        stored=stored_topic,
        quotas=await summaries.quotas_of(reader, "topic", name),
        is_system=summaries.is_reserved(name, await reader.cluster_routes()),
        topic=summary,
        queues=ctx.slice([queue for queue in summary.queues if not queue.is_empty_level]),
        largest_queue_size=max((state.messages for state in summary.queues), default=0),
        groups=groups,
        parents=await summaries.parent_summary(reader, name),
        group_rows=await summaries.group_rows(reader, groups.rows, name),
        newest=await queue_browser.newest(reader, name, readable, NEWEST_MESSAGES),
    )


async def queue(ctx: PageRequest) -> Response:
    reader, requested_queue = ctx.viewer.reader, ctx.queue()
    by_id = {
        (q.broker_name, q.queue_id): q for q in await reader.topic_status(requested_queue.topic)
    }
    state = by_id.get((requested_queue.broker, requested_queue.queue_id))
    if state is None:
        raise UnknownName(
            f"the topic has no queue {requested_queue.queue_id} on {requested_queue.broker!r}"
        )
    rows = await _queue_rows(ctx, state)
    first = rows[0].offset if rows else state.min_offset
    end = rows[-1].offset + 1 if rows else state.max_offset
    # A short page that was read backwards has reached the first message.
    has_older = first > state.min_offset and ("offset" in ctx.fields or len(rows) == QUEUE_MESSAGES)
    # The count includes messages that compaction has removed, which only the rows reveal.
    gaps = Gaps(state.gaps)
    is_count_too_high = gaps.count(first if has_older else state.min_offset, end) > len(rows)
    older = ctx.current_url(before=first, offset=None, unselected=None)
    newer = ctx.current_url(offset=end, before=None, unselected=None)
    return ctx.show(
        "queue",
        queue=requested_queue,
        state=state,
        rows=rows,
        is_count_too_high=is_count_too_high,
        last_offset=gaps.previous(state.max_offset),
        scheduled=None if rows else await states.scheduled(reader, requested_queue.topic),
        resent=await find_copies(reader, requested_queue, [row.offset for row in rows]),
        marks=await find_marks(reader, requested_queue, [row.offset for row in rows]) or {},
        older=older if has_older else None,
        newer=newer if state.count_from(end) else None,
        resend_max=NAMED_MAX,
    )


async def _queue_rows(ctx: PageRequest, state: QueueState) -> Sequence[ListedMessage]:
    """Return the messages from the field `offset`, or else the last ones before `before`."""
    reader, requested_queue, count = ctx.viewer.reader, ctx.queue(), QUEUE_MESSAGES
    first, end, gaps = state.min_offset, state.max_offset, Gaps(state.gaps)
    if ctx.text("offset", ""):
        offset = max(first, min(ctx.number("offset"), gaps.previous(end)))
        if rows := await queue_browser.read(reader, requested_queue, offset, count):
            return rows
    end = min(end, ctx.number("before", end))
    rows = await queue_browser.read_before(reader, requested_queue, first, end, count, gaps)
    return rows or await queue_browser.read(reader, requested_queue, first, count)
