"""Finds the dead letters that a request selects.

A request names them by their job ids or, from a queue's page, by their offsets. With the field
`all`, it selects a whole list. Its preview then records where each queue ended, so that the change
leaves out the dead letters that arrive later.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from math import inf
from typing import Final

import trio
from attrs import evolve, frozen

from dledger_py.admin import Admin, jobs
from dledger_py.admin.messages import queue_browser
from dledger_py.admin.requests.missing_groups import partial_results, report_missing
from dledger_py.client import Queue
from dledger_py.client.errors import Indefinite, NoRoute
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import counted, dead_letter_id, queue_link, reason
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.forms import Fields
from dledger_py.console.pages.jobs import (
    list_link,
    list_position,
    offsets_by_queue,
    parse_id,
    queue_of,
)
from dledger_py.remoting.commands.job_ids import JobPlace
from dledger_py.remoting.commands.job_lists import PAGE_JOBS_MAX
from dledger_py.remoting.commands.message_states import MessageState
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX

NAMED_MAX: Final = 500  # A preview looks up each dead letter that a request names.
PREVIEW_S_MAX: Final = 5.0  # After this time, the preview of a list stops counting.


@frozen(kw_only=True)
class Selection:
    """Some dead letters of one consumer group."""

    group: str
    offsets: Mapping[Queue, Sequence[int]]
    """The offsets in each queue, in ascending order."""
    fields: Fields
    """The fields that select the same dead letters in a confirmation."""
    back: str
    remarks: Sequence[str] = ()
    is_complete: bool = True
    """False if a preview has found only the newest dead letters of a list."""

    @property
    def count(self) -> int:
        return sum(map(len, self.offsets.values()))

    def describe(self, count: int) -> str:
        return "at least " * (not self.is_complete) + counted(count, "dead letter")


async def previewed(ctx: PageRequest) -> Selection:
    """Return the selection for a preview."""
    if "all" not in ctx.fields:
        return await _named(ctx)
    reader, topic = ctx.viewer.reader, DEAD_LETTER_PREFIX + ctx.text("group")
    try:
        states = await reader.topic_status(topic)
    except NoRoute:
        states = ()
    ends = {Queue(topic, state.broker_name, state.queue_id): state.max_offset for state in states}
    selection = await _listed(ctx, reader, ends, trio.current_time() + PREVIEW_S_MAX)
    if not selection.count and selection.is_complete:
        raise Rejected(" ".join(["No dead letters were found.", *selection.remarks]), 404)
    remark = "Dead letters that arrive after this preview are left out."
    return evolve(selection, remarks=[*selection.remarks, remark])


async def confirmed(ctx: PageRequest) -> Selection:
    """Return the selection that the user has confirmed."""
    if "all" not in ctx.fields:
        return await _named(ctx)
    end_ids = map(parse_id, ctx.fields.get("ends", "").split())
    ends = {queue_of(ctx.text("group"), end): end.offset for end in end_ids}
    brokers = {queue.broker for queue in ends}  # The preview has named the other missing groups.
    try:
        with partial_results() as missing:
            selection = await _listed(ctx, ctx.viewer.admin, ends, inf)
        report_missing({broker: why for broker, why in missing.items() if broker in brokers})
    except Indefinite as error:  # Only a read has failed, so the outcome of the change is known.
        raise Rejected(f"{reason(error)} Nothing was changed, so start again.", 503) from error
    return selection


async def _listed(
    ctx: PageRequest, admin: Admin, ends: Mapping[Queue, int], deadline_s: float
) -> Selection:
    """Return the dead letters that the request's list shows before these offsets."""
    group, topic, task = ctx.text("group"), ctx.text("topic", ""), ctx.text("task", "")
    offsets, cursor, is_restricted = defaultdict[Queue, list[int]](list), None, False
    while True:
        page = await jobs.list_jobs(
            admin,
            group,
            MessageState.DEAD,
            topic=topic or None,
            task=task or None,
            limit=PAGE_JOBS_MAX,
            cursor=cursor,
        )
        for letter in (parse_id(job.id) for job in page.jobs):
            if letter.offset < ends.get(queue := queue_of(group, letter), 0):
                offsets[queue].append(letter.offset)
        is_restricted |= page.is_restricted
        if (cursor := page.cursor) is None or trio.current_time() > deadline_s:
            break
    remarks = [f"Only the dead letters of {name} are selected." for name in (topic, task) if name]
    if is_restricted:
        remarks.append("Dead letters that you are not permitted to read are left out.")
    end_ids = " ".join(dead_letter_id(queue, end) for queue, end in ends.items())
    return Selection(
        group=group,
        offsets={queue: sorted(found) for queue, found in offsets.items()},
        fields=[*list_position(ctx).items(), ("all", "1"), ("ends", end_ids)],
        back=list_link(ctx, MessageState.DEAD),
        remarks=remarks,
        is_complete=cursor is None,
    )


async def _named(ctx: PageRequest) -> Selection:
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
    return Selection(
        group=queue.topic.removeprefix(DEAD_LETTER_PREFIX),
        offsets={queue: offsets},
        fields=[field for field in ctx.fields.multi_items() if field[0] in names],
        back=queue_link("/topic/queue", queue),
    )


def _by_ids(ctx: PageRequest, ids: Sequence[str]) -> Selection:
    _check_count(len(ids))
    group, letters = ctx.text("group"), [parse_id(text) for text in ids]
    if any(letter.place is not JobPlace.DEAD for letter in letters):
        raise Rejected("This job is not a dead letter. Run it or cancel it instead.")
    return Selection(
        group=group,
        offsets=offsets_by_queue(group, letters),
        # The ids share one field, because a form has a limited number of fields.
        fields=[*list_position(ctx).items(), ("id", " ".join(ids))],
        back=list_link(ctx, MessageState.DEAD),
    )


def _check_count(count: int) -> None:
    if not 0 < count <= NAMED_MAX:
        raise Rejected(f"Select between 1 and {NAMED_MAX} dead letters.")
