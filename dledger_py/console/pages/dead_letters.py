"""The pages that resend and discard dead letters.

See also: `dead_letter_selection` finds the dead letters that a request selects.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from itertools import batched
from typing import Final

from starlette.responses import Response

from dledger_py.admin import job_actions
from dledger_py.admin.messages import queue_browser
from dledger_py.admin.messages.dead_letters import BLOCK_OFFSETS, find_copies, find_marks
from dledger_py.admin.messages.resender import Resend, Resender
from dledger_py.client import Client, Message, Queue
from dledger_py.client.errors import AccessDenied, ClientError, Refused, SendRefused
from dledger_py.console import summaries
from dledger_py.console.formats import counted, dead_letter_id, link, queue_link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.dead_letter_selection import (
    NAMED_MAX,
    Selection,
    confirmed,
    previewed,
)
from dledger_py.console.pages.forms import confirm
from dledger_py.console.pages.jobs import list_link, parse_id
from dledger_py.remoting.commands.message_states import MessageState
from dledger_py.remoting.commands.offset_ranges import joined
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX
from dledger_py.runtime.progress import SILENT, ProgressReporter

DISCARD_BATCH: Final = 1_000  # The progress advances after this many dead letters.


async def preview_resending(ctx: PageRequest) -> Response:
    if not ctx.fields.keys() & {"offset", "count", "id", "all"}:
        return _ask_for_selection(ctx)
    selection = await previewed(ctx)
    group, count = selection.group, selection.count
    resent, discarded, is_incomplete = await _count_handled(ctx, selection)
    again = resent + discarded == count and "all" not in ctx.fields
    warning = "The console could not check whether all of them have been resent before."
    if resent:
        warning = f"{counted(resent, 'dead letter has', 'dead letters have')} been resent before."
    parent, _denial = await _parent_of(ctx, group)
    effects = [
        f"A copy of each message is sent to the retry topic of {group}. No other consumer group "
        "receives it."
        if parent is None
        else f"A copy of each message is added to the end of its lite topic in {parent}. Every "
        "consumer group that subscribes to that lite topic receives it.",
        "The copy has a new message id, and its retry count starts at zero.",
        "Each message is delivered once more."
        if again
        else "The dead letters are marked as resent. Those that already are will be skipped.",
    ]
    if discarded:
        effects.append(f"{counted(discarded, 'discarded dead letter')} will be skipped.")
    return ctx.show(
        "confirm",
        title=f"Resend {selection.describe(count)} to {group}",
        effects=[*effects, *selection.remarks],
        obstacle="A discarded dead letter cannot be resent." if 0 < discarded == count else "",
        warning=warning if resent or is_incomplete else "",
        button="Resend again" if again else "Resend",
        fields=[*selection.fields, *[("again", "1")] * again],
        back=selection.back,
    )


async def resend(ctx: PageRequest) -> Response:
    group = ctx.text("group", "") or ctx.text("topic").removeprefix(DEAD_LETTER_PREFIX)
    progress = ctx.start_long_change(f"Resending dead letters to {group}")
    selection, outcomes = await confirmed(ctx), Counter[str]()
    progress.begin("sending", selection.count, "messages")
    async with ctx.viewer.open_client() as client:
        for queue, offsets in selection.offsets.items():
            await _resend_from(ctx, client, queue, offsets, progress, outcomes)
    notice = f"Resent {counted(outcomes['sent'], 'dead letter')}."
    if outcomes["skipped"]:
        notice += f" Skipped {outcomes['skipped']:,} that had been resent or discarded before."
    is_from_queue = "queue" in ctx.fields
    address = link("/group", name=group) if is_from_queue else selection.back
    return ctx.redirect(address, notice)


async def preview_discarding(ctx: PageRequest) -> Response:
    if not ctx.fields.keys() & {"id", "all"}:
        return _ask_for_selection(ctx)
    selection = await previewed(ctx)
    for queue in selection.offsets:  # This reports a broker group that is missing.
        await ctx.viewer.reader.topic_hosts(queue.topic, queue.broker)
    count = await _discard(ctx, selection, SILENT, dry_run=True)
    is_gone = not count and selection.is_complete
    return confirm(
        ctx,
        title=f"Discard {selection.describe(count or selection.count)} of {selection.group}",
        effects=[
            "The dead letters leave the list, and no longer count as dead.",
            "Their contents stay in the dead-letter topic until retention removes them.",
            *selection.remarks,
        ],
        warnings=["A discarded dead letter cannot be resent."],
        obstacle="The selection has already been discarded or deleted." if is_gone else "",
        button="Discard",
        fields=selection.fields,
        back=selection.back,
    )


async def discard(ctx: PageRequest) -> Response:
    progress = ctx.start_long_change(f"Discarding dead letters of {ctx.text('group')}")
    selection = await confirmed(ctx)
    progress.begin("discarding", selection.count, "messages")
    with ctx.audit_change(
        "discard_dead_letters", group=selection.group, selection=dict(selection.fields)
    ) as log_fields:
        count = log_fields["discarded"] = await _discard(ctx, selection, progress, dry_run=False)
    return ctx.redirect(selection.back, f"Discarded {counted(count, 'dead letter')}.")


async def _discard(
    ctx: PageRequest, selection: Selection, progress: ProgressReporter, *, dry_run: bool
) -> int:
    admin, count = ctx.viewer.admin, 0
    for queue, offsets in selection.offsets.items():
        for batch in batched(offsets, DISCARD_BATCH, strict=False):
            ids = [parse_id(dead_letter_id(queue, offset)) for offset in batch]
            try:
                part = await job_actions.discard_dead_letters(
                    admin, selection.group, ids, dry_run=dry_run
                )
            except ClientError as error:
                if count and not dry_run:
                    error.add_note(f"Stopped after discarding {counted(count, 'dead letter')}.")
                raise
            count += part.dead + part.resent
            progress.advance(len(batch))
    return count


async def _count_handled(ctx: PageRequest, selection: Selection) -> tuple[int, int, bool]:
    """Count the resent and the discarded dead letters, and say whether more may be resent."""
    states: list[str] = []
    is_incomplete = False
    for queue, offsets in selection.offsets.items():
        marks = await find_marks(ctx.viewer.reader, queue, offsets)
        unmarked = [offset for offset in offsets if offset not in (marks or {})]
        # Like the resend, search further only if the marks do not account for all copies.
        copies = await find_copies(ctx.viewer.reader, queue, unmarked[:BLOCK_OFFSETS])
        if len(unmarked) > BLOCK_OFFSETS and (marks is None or copies.by_offset):
            copies = await find_copies(ctx.viewer.reader, queue, unmarked[:NAMED_MAX])
        states += (dict.fromkeys(copies.by_offset, "resent") | (marks or {})).values()
        is_incomplete |= copies.is_incomplete
    return states.count("resent"), states.count("discarded"), is_incomplete


async def _resend_from(
    ctx: PageRequest,
    client: Client,
    queue: Queue,
    offsets: Sequence[int],
    progress: ProgressReporter,
    outcomes: Counter[str],
) -> None:
    """Resend dead letters of one queue, and count them in *outcomes* as sent or skipped."""
    admin, group = ctx.viewer.admin, queue.topic.removeprefix(DEAD_LETTER_PREFIX)
    parent, denial = await _parent_of(ctx, group)
    remaining, sent_offsets = set(offsets), list[int]()
    unreadable: list[ClientError] = []

    def record(result: Resend) -> None:
        remaining.discard(result.dead_letter.queue_offset)
        outcomes["skipped" if result.receipt is None else "sent"] += 1
        if result.receipt is not None:
            sent_offsets.append(result.dead_letter.queue_offset)

    async def readable() -> AsyncGenerator[Message]:
        for block in batched(offsets, BLOCK_OFFSETS, strict=False):
            for letter in await queue_browser.messages_at(admin, queue, block):
                if isinstance(letter, ClientError):  # Its key is unknown, so no later one is safe.
                    unreadable.append(letter)
                    return
                yield letter

    resender = Resender(
        admin, client, group, record, to=parent, again="again" in ctx.fields, progress=progress
    )
    with ctx.audit_change(
        "resend_dead_letters", group=group, broker_name=queue.broker
    ) as log_fields:
        try:
            async with aclosing(readable()) as letters:
                await resender.resend_each(letters)
            if unreadable:
                raise unreadable[0]
        except (ClientError, ValueError) as error:
            failure = error if isinstance(error, ClientError) else Refused(str(error))
            if denial and isinstance(error, SendRefused) and not error.retryable:
                # Without the group's settings, the retry topic was only a guess.
                denial.add_note(f"Sending to the retry topic also failed: {error}.")
                failure = denial
            stopped_at, sent = min(remaining, default=offsets[-1]), outcomes["sent"]
            failure.add_note(
                f"Stopped at offset {stopped_at}, after resending {counted(sent, 'dead letter')}."
            )
            raise failure from error.__cause__
        finally:
            log_fields["sent_ranges"] = joined((offset, offset + 1) for offset in sent_offsets)


async def _parent_of(ctx: PageRequest, group: str) -> tuple[str | None, AccessDenied | None]:
    """Return a lite group's parent, or else the error if the user may not see the group.

    On Apache's brokers, Sub on an ordinary group allows a resend, but not this request.
    """
    try:
        return await summaries.lite_parent(ctx.viewer.admin, group), None
    except AccessDenied as denial:
        return None, denial


def _ask_for_selection(ctx: PageRequest) -> Response:
    if "queue" not in ctx.fields:
        return ctx.redirect(list_link(ctx, MessageState.DEAD, unselected=1))
    shown = ctx.text("shown", "")
    return ctx.redirect(queue_link("/topic/queue", ctx.queue(), offset=shown, unselected=1))
