"""Resends many dead letters, each of them once.

Dead letters are resent in *windows* of consecutive offsets. Those of a window are sent in parallel,
and marked before the next window starts. The unmarked copies of an interrupted resend are therefore
in one window. The cost of a search grows with the log, so `_CopySearch` looks only where that
window can be.

See also: `dead_letters` describes the copies and the marks, and `parallel_sends` keeps their order.
"""

import logging
from collections import Counter
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    Callable,
    Hashable,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import aclosing
from functools import partial
from itertools import batched, groupby
from typing import Final

from attrs import define, field, frozen

from dledger_py.admin import names
from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.messages import queue_browser
from dledger_py.admin.messages.dead_letters import (
    BLOCK_OFFSETS,
    dead_letter_queues,
    dead_letters,
    find_copies,
    job_id_of,
    read_ranges,
    resend_dead_letter,
)
from dledger_py.admin.messages.parallel_sends import ParallelSends
from dledger_py.admin.messages.task_calls import is_of_task
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.missing_groups import partial_results, qualified
from dledger_py.admin.requests.requester import map_concurrently
from dledger_py.client import Client, Message, Queue, Receipt, job_requests
from dledger_py.client.errors import ClientError
from dledger_py.remoting.commands.gaps import Gaps, Range
from dledger_py.remoting.commands.job_actions import (
    RESENT_OFFSETS_MAX,
    QueueMarks,
)
from dledger_py.remoting.commands.job_ids import JobId, JobPlace
from dledger_py.remoting.commands.offset_ranges import Ranges, contains, outside
from dledger_py.runtime.progress import SILENT, ProgressReporter

logger = logging.getLogger(__name__)

WINDOW_OFFSETS: Final = 8 * BLOCK_OFFSETS
"""The size of a window. A larger one saves round trips, and makes a resend search more blocks."""

WINDOW_BYTES_MAX: Final = 16 * 1024 * 1024
"""A window with large bodies is sent in parts, to limit the memory that it uses."""


@frozen(kw_only=True)
class Resend:
    """What a `Resender` did with one dead letter."""

    dead_letter: Message
    skipped: str = ""
    """`"resent"` or `"discarded"` if no copy was sent for that reason."""
    receipt: Receipt | None = None
    """The copy's receipt, or None if the dead letter was skipped or this was a dry run."""


@frozen(kw_only=True)
class ResendCounts:
    """What happened to the dead letters that were selected for resending."""

    sent: int = 0
    """How many were resent, or would be after a dry run."""
    resent_before: int = 0
    """How many were skipped, because they had already been resent."""


@define(eq=False)
class Resender:
    """Resends dead letters that have not been resent or discarded, and marks them as resent.

    An instance serves one command. After an error, repeating the command sends only the remaining
    dead letters. A dead letter that is refused for good stays dead, together with the later ones
    of its key. The others are resent before its error is raised.

    See `resend_dead_letter` for `to` and the errors. In addition, the methods raise UnknownName if
    the topic `to` does not exist. All but `resend` and `resend_each` also do if the group does not.
    """

    admin: BaseAdmin
    client: Client
    group: str
    on_result: Callable[[Resend], object] = lambda _result: None
    """Receives the result of each dead letter that is resent or skipped, in their order."""
    to: str | None = field(default=None, kw_only=True)
    again: bool = field(default=False, kw_only=True)
    """Whether those that have been resent are sent once more."""
    dry_run: bool = field(default=False, kw_only=True)
    progress: ProgressReporter = field(default=SILENT, kw_only=True)
    counts: ResendCounts = field(factory=ResendCounts, init=False)
    """The totals of all calls so far."""
    _searches: dict[Queue, _CopySearch] = field(factory=dict, init=False)

    async def resend_all(self) -> None:
        """Resend the current dead letters. Those that are marked as resent need not be read."""
        excluded: list[tuple[_Stored, Ranges]] = []
        for stored in await self._survey():
            discarded = stored.marks.discarded
            skipped = discarded if self.again else stored.marks.handled
            excluded.append((stored, skipped))
            self._add(resent_before=stored.count_without(discarded) - stored.count_without(skipped))
        await self._resend_stored(excluded, task=None)

    async def resend_task(self, task: str) -> None:
        """Resend the current dead letters of one task. All are read, to compare their tags."""
        excluded = [(stored, stored.marks.discarded) for stored in await self._survey()]
        await self._resend_stored(excluded, task=task)

    async def resend_job(self, job_id: str) -> None:
        """Resend the dead letter with this id.

        **Raises** ValueError if it is not a dead letter's id, and UnknownName if there is none.
        """
        job = JobId.parse(job_id)
        if job.place is not JobPlace.DEAD:
            raise ValueError(f"job {job} is not a dead letter; run it instead")
        at_offset = dead_letters(self.client, self.group, [job.offset])
        letters = [letter async for letter in at_offset if job_id_of(letter) == job]
        if not letters:
            await names.require(self.admin, names.Kind.CONSUMER_GROUP, self.group)
            raise UnknownName(qualified(f"consumer group {self.group} has no dead letter {job}"))
        await self.resend(letters)

    async def resend(self, letters: Iterable[Message]) -> None:
        """Resend these dead letters, which are in the order of their offsets in each queue."""

        async def selected() -> AsyncGenerator[Message]:
            for letter in letters:
                yield letter

        async with aclosing(selected()) as stream:
            await self.resend_each(stream)

    async def resend_each(self, letters: AsyncIterable[Message]) -> None:
        """Like `resend`, with only one window in memory at a time."""
        await self._check_target()
        sends, window, size_bytes = ParallelSends(self._key_of), list[Message](), 0
        async for letter in letters:
            is_full = size_bytes > WINDOW_BYTES_MAX
            if window and (is_full or _window_of(letter) != _window_of(window[0])):
                await self._resend_window(window, sends)
                window, size_bytes = [], 0
            window.append(letter)
            size_bytes += len(letter.stored_body)
        if window:
            await self._resend_window(window, sends)
        if sends.refusal is not None:
            raise _with_count(sends.refusal, sends.left_out)

    async def _survey(self) -> list[_Stored]:
        queues = await dead_letter_queues(self.client, self.group)
        if not queues:
            await names.require(self.admin, names.Kind.CONSUMER_GROUP, self.group)
        return [
            _Stored(queue, offsets, marks, await queue_browser.gaps_of(self.admin, queue))
            for queue, offsets, marks in queues
        ]

    async def _resend_stored(
        self, excluded: Sequence[tuple[_Stored, Ranges]], *, task: str | None
    ) -> None:
        """Resend the dead letters of each queue, except for these ranges."""

        async def selected() -> AsyncGenerator[Message]:
            for stored, ranges in excluded:
                wanted = outside(ranges, stored.offsets)
                async with aclosing(read_ranges(self.client, stored.queue, wanted)) as letters:
                    async for letter in letters:
                        if is_of_task(letter.tag, task):
                            yield letter
                        else:
                            self.progress.advance(1)

        total = sum(stored.count_without(ranges) for stored, ranges in excluded)
        self.progress.begin("sending", total, "messages")
        async with aclosing(selected()) as stream:
            await self.resend_each(stream)

    def _add(self, *, sent: int = 0, resent_before: int = 0) -> None:
        self.counts = ResendCounts(
            sent=self.counts.sent + sent, resent_before=self.counts.resent_before + resent_before
        )

    async def _check_target(self) -> None:
        """Keep a send from creating a misspelt topic, in which no group would read the copies."""
        if self.to is not None:
            await names.require(self.admin, names.Kind.TOPIC, self.to)

    def _key_of(self, letter: Message) -> Hashable | None:
        """Return what orders a copy. In a compacted topic `to`, that is its search keys."""
        return letter.group or letter.lite_topic or (self.to and letter.keys) or None

    async def _resend_window(self, window: Sequence[Message], sends: ParallelSends) -> None:
        """Resend dead letters of one window, and mark them even if some sends fail."""
        queue, number = _window_of(window[0])
        marks = await job_requests.dead_letter_marks(self.client, queue)
        skipped, copied = await self._skipped(window, marks)
        receipts: dict[int, Receipt] = {}
        once, left_out = marks is not None and not self.again, sends.left_out

        async def send(letter: Message) -> None:
            receipt = await resend_dead_letter(self.client, letter, self.group, self.to, once=once)
            if receipt.duplicate:  # Another command has sent the copy.
                skipped[letter.queue_offset] = "resent"
                copied.add(letter.queue_offset)
            else:
                receipts[letter.queue_offset] = receipt
                self.progress.advance(1)

        unsent = [letter for letter in window if letter.queue_offset not in skipped]
        try:
            if not self.dry_run:
                try:
                    await sends.send_all(unsent, send)
                finally:
                    if marks is not None:
                        await self._mark(queue, sorted({*copied, *receipts}))
        finally:
            self._report(window, skipped, receipts)
        self.progress.advance(len(window) - len(receipts))
        if sends.left_out - left_out == len(window) and number > _last_marked_window(marks):
            # No mark would lead a later search past this window, and the others may fail too.
            assert sends.refusal is not None
            raise sends.refusal

    async def _skipped(
        self, window: Sequence[Message], marks: QueueMarks | None
    ) -> tuple[dict[int, str], set[int]]:
        """Return the reasons for skipping offsets, and which of these have a copy but no mark."""
        queue, known = window[0].queue, marks or QueueMarks()
        offsets = [letter.queue_offset for letter in window]
        skipped = {offset: "discarded" for offset in offsets if contains(known.discarded, offset)}
        if self.again:
            return skipped, set()
        unmarked = [offset for offset in offsets if not contains(known.handled, offset)]
        search = self._searches.setdefault(queue, _CopySearch(self.admin, queue, self.to, marks))
        copied = await search.copied(unmarked) if unmarked else set()
        resent = copied.union(set(offsets).difference(unmarked))
        return dict.fromkeys(resent, "resent") | skipped, copied

    async def _mark(self, queue: Queue, offsets: Sequence[int]) -> None:
        mark = partial(job_requests.mark_resent, self.client, self.group, queue)
        parts = batched(offsets, RESENT_OFFSETS_MAX, strict=False)
        if not all(await map_concurrently(parts, mark)):
            logger.warning("resent dead letters still count as dead without Sub on %r", self.group)

    def _report(
        self, window: Sequence[Message], skipped: Mapping[int, str], receipts: Mapping[int, Receipt]
    ) -> None:
        results = [
            Resend(
                dead_letter=letter, skipped=skipped.get(offset, ""), receipt=receipts.get(offset)
            )
            for letter in window
            if (offset := letter.queue_offset) in skipped or offset in receipts or self.dry_run
        ]
        reasons = Counter(result.skipped for result in results)
        self._add(sent=reasons[""], resent_before=reasons["resent"])
        for result in results:
            self.on_result(result)


@frozen
class _Stored:
    """The dead letters in one queue."""

    queue: Queue
    offsets: Range
    marks: QueueMarks
    gaps: Gaps

    def count_without(self, excluded: Ranges) -> int:
        return sum(self.gaps.count(*offsets) for offsets in outside(excluded, self.offsets))


@define(eq=False)
class _CopySearch:
    """Finds the unmarked copies of one queue's dead letters, while a resend goes through it.

    An interrupted resend has left them in the first window with unmarked dead letters or, if it
    has left out earlier ones, next to the last mark. A search starts at both places, and ends after
    a window without copies. If the broker group records no marks, every window is searched.
    """

    admin: BaseAdmin
    queue: Queue
    to: str | None
    marks: QueueMarks | None
    """The marks before this resend."""
    _last_windows: dict[bool, int] = field(factory=dict, init=False)
    """The last window to search, by whether it is after that of the last mark."""

    async def copied(self, offsets: Sequence[int]) -> set[int]:
        """Return those of one window's unmarked offsets that have a copy."""
        window, found = offsets[0] // WINDOW_OFFSETS, set[int]()
        last_marked = _last_marked_window(self.marks)
        is_after = window > last_marked
        if window > self._last_windows.get(is_after, window) and window != last_marked:
            return found
        is_complete = True
        for _number, block in groupby(offsets, lambda offset: offset // BLOCK_OFFSETS):
            with partial_results():  # A missing broker group matters only if the copy goes there.
                copies = await find_copies(self.admin, self.queue, block, to=self.to)
            found.update(copies.by_offset)
            is_complete &= not copies.is_incomplete
        if self.marks is not None and is_complete and not found:
            self._last_windows[is_after] = window
        else:
            self._last_windows.pop(is_after, None)
        return found


def _window_of(letter: Message) -> tuple[Queue, int]:
    return letter.queue, letter.queue_offset // WINDOW_OFFSETS


def _last_marked_window(marks: QueueMarks | None) -> int:
    """Return the number of the last window that has a mark, or -1."""
    return (marks.handled[-1][1] - 1) // WINDOW_OFFSETS if marks and marks.handled else -1


def _with_count[ErrorT: Exception](refusal: ErrorT, left_out: int) -> ErrorT:
    if isinstance(refusal, ClientError) and left_out > 1:
        count = f"{left_out:,} dead letters were refused or follow a refused one of their key"
        refusal.hint = "; ".join(filter(None, (refusal.hint, count)))
    return refusal
