"""The pages that resend and discard dead letters.

A request selects dead letters by their job ids or, from a queue's page, by their offsets.
"""

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from itertools import batched
from typing import Final

from attrs import frozen
from starlette.responses import Response

from dledger_py.admin import job_actions, jobs
from dledger_py.admin.messages import queue_browser
from dledger_py.admin.messages.dead_letters import BLOCK_OFFSETS, find_copies, find_marks
from dledger_py.admin.messages.resender import Resend, Resender
from dledger_py.admin.requests.requester import map_concurrently
from dledger_py.client import Client, Message, Queue
from dledger_py.client.errors import AccessDenied, ClientError, Refused, SendRefused
from dledger_py.console import summaries
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import counted, dead_letter_id, link, queue_link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.forms import Fields, confirm
from dledger_py.console.pages.jobs import list_link, list_position, offsets_by_queue, parse_id
from dledger_py.remoting.commands.job_ids import JobPlace
from dledger_py.remoting.commands.message_states import MessageState
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX

BATCH_MAX: Final = 500  # The whole batch must finish before the request times out.


@frozen(kw_only=True)
class _Selection:
    """Some dead letters of one consumer group."""

    group: str
    offsets: Mapping[Queue, Sequence[int]]
    fields: Fields
    """The fields that select the same dead letters in a confirmation."""
    back: str

    @property
    def ids(self) -> list[str]:
        return [dead_letter_id(queue, n) for queue, part in self.offsets.items() for n in part]


async def preview_resending(ctx: PageRequest) -> Response:
    if not ctx.fields.keys() & {"offset", "count", "id", "all"}:
        return _ask_for_selection(ctx)
    selection, remarks = await _previewed(ctx)
    group, count = selection.group, len(selection.ids)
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
        title=f"Resend {counted(count, 'dead letter')} to {group}",
        effects=effects + remarks,
        obstacle="A discarded dead letter cannot be resent." if discarded == count else "",
        warning=warning if resent or is_incomplete else "",
        button="Resend again" if again else "Resend",
        fields=[*selection.fields, *[("again", "1")] * again],
        back=selection.back,
    )


async def resend(ctx: PageRequest) -> Response:
    selection, results = await _selected(ctx), list[Resend]()
    async with ctx.viewer.open_client() as client:
        for queue, offsets in selection.offsets.items():
            await _resend_from(ctx, client, queue, offsets, results)
    sent = sum(result.receipt is not None for result in results)
    notice = f"Resent {counted(sent, 'dead letter')}."
    if skipped := len(results) - sent:
        notice += f" Skipped {skipped:,} that had been resent or discarded before."
    is_from_queue = "queue" in ctx.fields
    address = link("/group", name=selection.group) if is_from_queue else selection.back
    return ctx.redirect(address, notice)


async def preview_discarding(ctx: PageRequest) -> Response:
    if not ctx.fields.keys() & {"id", "all"}:
        return _ask_for_selection(ctx)
    selection, remarks = await _previewed(ctx)
    for queue in selection.offsets:  # This reports a broker group that is missing.
        await ctx.viewer.reader.topic_hosts(queue.topic, queue.broker)
    count = await _discard(ctx, selection, dry_run=True)
    return confirm(
        ctx,
        title=f"Discard {counted(count or len(selection.ids), 'dead letter')} of {selection.group}",
        effects=[
            "The dead letters leave the list, and no longer count as dead.",
            "Their contents stay in the dead-letter topic until retention removes them.",
            *remarks,
        ],
        warnings=["A discarded dead letter cannot be resent."],
        obstacle="" if count else "The selection has already been discarded or deleted.",
        button="Discard",
        fields=selection.fields,
        back=selection.back,
    )


async def discard(ctx: PageRequest) -> Response:
    selection = await _selected(ctx)
    with ctx.audit_change("discard_dead_letters", group=selection.group, job_ids=selection.ids):
        count = await _discard(ctx, selection, dry_run=False)
    return ctx.redirect(selection.back, f"Discarded {counted(count, 'dead letter')}.")


async def _discard(ctx: PageRequest, selection: _Selection, *, dry_run: bool) -> int:
    admin, count = ctx.viewer.admin, 0
    for queue, offsets in selection.offsets.items():
        ids = [parse_id(dead_letter_id(queue, offset)) for offset in offsets]
        try:
            part = await job_actions.discard_dead_letters(
                admin, selection.group, ids, dry_run=dry_run
            )
            count += part.dead + part.resent
        except ClientError as error:
            if count and not dry_run:
                error.add_note(f"Stopped after discarding {counted(count, 'dead letter')}.")
            raise
    return count


async def _count_handled(ctx: PageRequest, selection: _Selection) -> tuple[int, int, bool]:
    """Count the resent and the discarded dead letters, and say whether more may be resent."""
    states: list[str] = []
    is_incomplete = False
    for queue, offsets in selection.offsets.items():
        marks = await find_marks(ctx.viewer.reader, queue, offsets)
        unmarked = [offset for offset in offsets if offset not in (marks or {})]
        # Like the resend, search further only if the marks do not account for all copies.
        copies = await find_copies(ctx.viewer.reader, queue, unmarked[:BLOCK_OFFSETS])
        if len(unmarked) > BLOCK_OFFSETS and (marks is None or copies.by_offset):
            copies = await find_copies(ctx.viewer.reader, queue, unmarked)
        states += (dict.fromkeys(copies.by_offset, "resent") | (marks or {})).values()
        is_incomplete |= copies.is_incomplete
    return states.count("resent"), states.count("discarded"), is_incomplete


async def _resend_from(
    ctx: PageRequest, client: Client, queue: Queue, offsets: Sequence[int], results: list[Resend]
) -> None:
    """Resend dead letters of one queue, and append what happened to each of them to *results*."""
    reader, group = ctx.viewer.reader, queue.topic.removeprefix(DEAD_LETTER_PREFIX)
    parent, denial = await _parent_of(ctx, group)
    remaining, sent_offsets = set(offsets), list[int]()
    unreadable: list[ClientError] = []

    def record(result: Resend) -> None:
        results.append(result)
        remaining.discard(result.dead_letter.queue_offset)
        if result.receipt is not None:
            sent_offsets.append(result.dead_letter.queue_offset)

    async def read(offset: int) -> Message | ClientError:
        try:
            return await queue_browser.message_at(reader, queue, offset)
        except ClientError as error:
            return error

    async def readable() -> AsyncGenerator[Message]:
        for block in batched(sorted(offsets), BLOCK_OFFSETS, strict=False):
            for letter in await map_concurrently(block, read):
                if isinstance(letter, ClientError):  # Its key is unknown, so no later one is safe.
                    unreadable.append(letter)
                    return
                yield letter

    resender = Resender(reader, client, group, record, to=parent, again="again" in ctx.fields)
    with ctx.audit_change(
        "resend_dead_letters", group=group, broker_name=queue.broker, sent=sent_offsets
    ):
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
            stopped_at = min(remaining, default=max(offsets))
            sent = sum(result.receipt is not None for result in results)
            failure.add_note(
                f"Stopped at offset {stopped_at}, after resending {counted(sent, 'dead letter')}."
            )
            raise failure from error.__cause__


async def _parent_of(ctx: PageRequest, group: str) -> tuple[str | None, AccessDenied | None]:
    """Return a lite group's parent, or else the error if the user may not see the group.

    On Apache's brokers, Sub on an ordinary group allows a resend, but not this request.
    """
    try:
        return await summaries.lite_parent(ctx.viewer.reader, group), None
    except AccessDenied as denial:
        return None, denial


def _ask_for_selection(ctx: PageRequest) -> Response:
    if "queue" not in ctx.fields:
        return ctx.redirect(list_link(ctx, MessageState.DEAD, unselected=1))
    shown = ctx.text("shown", "")
    return ctx.redirect(queue_link("/topic/queue", ctx.queue(), offset=shown, unselected=1))


async def _previewed(ctx: PageRequest) -> tuple[_Selection, list[str]]:
    """Return the selection, in which `all` means the newest of the list, and remarks about it."""
    if "all" not in ctx.fields:
        return await _selected(ctx), []
    topic, task = (ctx.text(name, "") or None for name in ("topic", "task"))
    reader, group = ctx.viewer.reader, ctx.text("group")
    page = await jobs.list_jobs(reader, group, "dead", topic=topic, task=task, limit=BATCH_MAX)
    if not page.jobs:
        raise Rejected("No dead letters were found.", 404)
    remarks = [f"Only the dead letters of {task} are selected."] if task else []
    if page.cursor is not None:
        remarks.append("These are only the newest dead letters. Repeat this for the others.")
    return _by_ids(ctx, [job.id for job in page.jobs]), remarks


async def _selected(ctx: PageRequest) -> _Selection:
    if "queue" not in ctx.fields:
        return _by_ids(ctx, " ".join(ctx.fields.getlist("id")).split())
    queue, first = ctx.queue(), ctx.number("first", 0)
    if not queue.topic.startswith(DEAD_LETTER_PREFIX):
        raise Rejected(f"The topic “{queue.topic}” is not a dead-letter topic.")
    offsets = sorted(set(ctx.numbers("offset"))) or range(first, first + ctx.number("count", 0))
    _check_count(len(offsets))
    if isinstance(offsets, range):
        offsets = await queue_browser.without_gaps(ctx.viewer.reader, queue, offsets)
        if not offsets:
            raise Rejected("These dead letters are no longer stored.", 404)
    names = ("topic", "broker", "queue", "offset", "first", "count")
    return _Selection(
        group=queue.topic.removeprefix(DEAD_LETTER_PREFIX),
        offsets={queue: offsets},
        fields=[field for field in ctx.fields.multi_items() if field[0] in names],
        back=queue_link("/topic/queue", queue),
    )


def _by_ids(ctx: PageRequest, ids: Sequence[str]) -> _Selection:
    _check_count(len(ids))
    group, letters = ctx.text("group"), [parse_id(text) for text in ids]
    if any(letter.place is not JobPlace.DEAD for letter in letters):
        raise Rejected("This job is not a dead letter. Run it or cancel it instead.")
    return _Selection(
        group=group,
        offsets=offsets_by_queue(group, letters),
        # The ids share one field, because a form has a limited number of fields.
        fields=[*list_position(ctx).items(), ("id", " ".join(ids))],
        back=list_link(ctx, MessageState.DEAD),
    )


def _check_count(count: int) -> None:
    if not 0 < count <= BATCH_MAX:
        raise Rejected(f"Select between 1 and {BATCH_MAX} dead letters.")
