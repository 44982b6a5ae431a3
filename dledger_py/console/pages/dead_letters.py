"""The pages that resend dead letters."""

from collections.abc import Sequence
from typing import Final

from starlette.responses import Response

from dledger_py.admin import queue_browser
from dledger_py.admin.dead_letters import (
    BLOCK_OFFSETS,
    DEAD_LETTER_PREFIX,
    Resend,
    find_copies,
    resend_dead_letters,
)
from dledger_py.client import Client, Queue
from dledger_py.client.errors import AccessDenied, ClientError, Refused, SendRefused
from dledger_py.console import summaries
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import counted, link, queue_link
from dledger_py.console.page_request import PageRequest

# Dead letters are resent one at a time, and the whole batch must finish before the request times
# out.
RESEND_BATCH_MAX: Final = 500


async def preview_resending(ctx: PageRequest) -> Response:
    if "offset" not in ctx.fields and "count" not in ctx.fields:
        shown = ctx.text("shown", "")
        return ctx.redirect(queue_link("/topic/queue", ctx.queue(), offset=shown, unselected=1))
    queue, group, offsets = await _selected_dead_letters(ctx)
    resent = await find_copies(ctx.viewer.reader, queue, offsets)
    again = len(resent.by_offset) == len(offsets)
    warning = "The console could not check whether all of them have been resent before."
    if count := len(resent.by_offset):
        warning = f"{counted(count, 'dead letter has', 'dead letters have')} been resent before."
    names = ("topic", "broker", "queue", "offset", "first", "count")
    parent, _denial = await _parent_of(ctx, group)
    return ctx.show(
        "confirm",
        title=f"Resend {counted(len(offsets), 'dead letter')} to {group}",
        effects=[
            f"A copy of each message is sent to the retry topic of {group}. No other consumer "
            "group receives it."
            if parent is None
            else f"A copy of each message is added to the end of its lite topic in {parent}. Every "
            "consumer group that subscribes to that lite topic receives it.",
            "The copy has a new message id, and its retry count starts at zero.",
            "Each message is delivered once more."
            if again
            else "The dead letters are marked as resent. Those that already are will be skipped.",
        ],
        obstacle="",
        warning=warning if count or resent.is_incomplete else "",
        button="Resend again" if again else "Resend",
        fields=[field for field in ctx.fields.multi_items() if field[0] in names]
        + [("again", "1")] * again,
        back=queue_link("/topic/queue", queue),
    )


async def resend(ctx: PageRequest) -> Response:
    queue, group, offsets = await _selected_dead_letters(ctx)
    sent_offsets: list[int] = []
    parent, denial = await _parent_of(ctx, group)
    reader, again = ctx.viewer.reader, "again" in ctx.fields

    results: list[Resend] = []

    def record(result: Resend) -> None:
        results.append(result)
        if result.receipt is not None:
            sent_offsets.append(result.dead_letter.queue_offset)

    async def resend_block(client: Client, block: Sequence[int]) -> None:
        letters = []
        try:
            for offset in block:
                letters.append(await queue_browser.message_at(reader, queue, offset))  # noqa: PERF401
        finally:  # Those before an unreadable one are still resent.
            await resend_dead_letters(
                reader, client, group, letters, to=parent, again=again, on_result=record
            )

    with ctx.audit_change(
        "resend_dead_letters", group=group, broker_name=queue.broker, sent=sent_offsets
    ):
        async with ctx.viewer.open_client() as client:
            for start in range(0, len(offsets), BLOCK_OFFSETS):
                try:
                    await resend_block(client, offsets[start : start + BLOCK_OFFSETS])
                except (ClientError, ValueError) as error:
                    failure = error if isinstance(error, ClientError) else Refused(str(error))
                    if denial and isinstance(error, SendRefused) and not error.retryable:
                        # Without the group's settings, the retry topic was only a guess.
                        denial.add_note(f"Sending to the retry topic also failed: {error}.")
                        failure = denial
                    stopped_at = offsets[min(len(results), len(offsets) - 1)]
                    failure.add_note(
                        f"Stopped at offset {stopped_at}, after resending "
                        f"{counted(len(sent_offsets), 'dead letter')}."
                    )
                    raise failure from error.__cause__
    notice = f"Resent {counted(len(sent_offsets), 'dead letter')}."
    if skipped := len(offsets) - len(sent_offsets):
        notice += f" Skipped {skipped:,} that had been resent or discarded before."
    return ctx.redirect(link("/group", name=group), notice)


async def _parent_of(ctx: PageRequest, group: str) -> tuple[str | None, AccessDenied | None]:
    """Return a lite group's parent, or else the error if the user may not see the group.

    In releases up to 0.8.0, Sub on an ordinary group allows a resend, but not this request.
    """
    try:
        return await summaries.lite_parent(ctx.viewer.reader, group), None
    except AccessDenied as denial:
        return None, denial


async def _selected_dead_letters(ctx: PageRequest) -> tuple[Queue, str, Sequence[int]]:
    """Return the queue, its consumer group and the selected offsets."""
    queue, first = ctx.queue(), ctx.number("first", 0)
    if not queue.topic.startswith(DEAD_LETTER_PREFIX):
        raise Rejected(f"The topic “{queue.topic}” is not a dead-letter topic.")
    offsets = sorted(set(ctx.numbers("offset"))) or range(first, first + ctx.number("count", 0))
    if not 0 < len(offsets) <= RESEND_BATCH_MAX:
        raise Rejected(f"Select between 1 and {RESEND_BATCH_MAX} dead letters.")
    if isinstance(offsets, range):
        offsets = await queue_browser.without_gaps(ctx.viewer.reader, queue, offsets)
        if not offsets:
            raise Rejected("These dead letters are no longer stored.", 404)
    return queue, queue.topic.removeprefix(DEAD_LETTER_PREFIX), offsets
