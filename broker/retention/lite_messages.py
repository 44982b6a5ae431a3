"""Keeps unfinished lite messages when the log is trimmed, and counts those that a limit deletes.

The lite index is archived like a topic with one queue, so its chunks have both the links and the
records. The parent's own queues are archived only for ordinary consumer groups.

Invariant: Before entries are dropped, the state has every link that leads from the log to an
unfinished message in the archive. A member that rebuilds its index cannot derive these links.

See also: `archive.lite_backlog` finds the unfinished messages, and
docs/decisions/lite-topic-storage.md gives the reasons.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import Final

import trio

from dledger_py.broker.archive.lite_backlog import (
    BUCKET_STEPS,
    UNITS_PER_SLICE,
    LiteBacklog,
    UnfinishedTopic,
    unfinished_topics,
)
from dledger_py.broker.clients.current_readers import current_readers
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable, MessagesTrimmed
from dledger_py.broker.message_states import lite_progress
from dledger_py.broker.pop.lite_readers import LiteReaders, count_unread
from dledger_py.broker.state.commands.lite import KeepLiteLinks
from dledger_py.broker.state.lite_topics import LiteTopic
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.needs import Range
from dledger_py.broker.state.readers import lite_groups
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.offset_ranges import Ranges, joined

EXACT_RANGES_MAX: Final = 10_000
"""Beyond this many ranges, each slice adds only one. A step copies the small gaps anyway."""

LINKS_PER_COMMAND: Final = 500
"""Applying this many links takes about 5 ms if there are a million of them."""


def queue_readers(broker: BrokerContext, parent: str) -> list[str]:
    """Return the ordinary consumer groups that read a parent's queues."""
    options = broker.state.groups.options
    readers = current_readers(broker, parent)
    return [group for group in readers if options(group).lite_parent != parent]


async def unfinished_ranges(broker: BrokerContext, within: Range, step_bytes: int) -> Ranges:
    """Return the offsets of the unfinished messages in a range of the index that is in the log.

    If the range is too long for one step, it is returned whole, so that the step is shortened.
    """
    start, end = within
    if not LiteReaders.of(broker).have_backlog:
        return ()
    if _position(broker, end - 1) - _position(broker, start) > step_bytes:
        return (within,)
    ranges: list[Range] = []
    with suppress(ArchiveUnavailable):  # Only another leader's trim can lead into the archive.
        backlog = await LiteBacklog.within(broker, within)
        for first in reversed(range(start, end, UNITS_PER_SLICE)):
            if backlog.is_exhausted:
                break
            units = broker.queues.range(LITE_INDEX, 0, first, min(UNITS_PER_SLICE, end - first))
            unfinished = backlog.take(units.offsets, units.data)
            if len(ranges) < EXACT_RANGES_MAX:
                ranges += joined((offset, offset + 1) for offset in unfinished)
            elif unfinished:
                ranges.append((unfinished[-1], unfinished[0] + 1))
            await trio.lowlevel.checkpoint()
    # After such a trim, the command is declined whatever it archives.
    return joined(ranges) if broker.state.queues.min_offset(LITE_INDEX, 0) == start else ()


def _position(broker: BrokerContext, index_offset: int) -> int:
    unit = broker.queues.range(LITE_INDEX, 0, index_offset, 1)
    return broker.state.log_losses.in_log(unit.location()[0])


async def keep_links(broker: BrokerContext) -> None:
    """Record the links that lead into the archive. Call this after the lite index is trimmed.

    Messages that arrive after the trim record their own links.

    **Raises** `LedgerError`, and `MessagesTrimmed` if another leader trims the index meanwhile.
    """
    state, yielder = broker.state, Yielder()
    if LITE_INDEX not in state.archive.topics():
        return
    first_in_log, links = state.queues.min_offset(LITE_INDEX, 0), list[tuple[int, int]]()
    for topics in unfinished_topics(broker, (first_in_log, first_in_log)):
        if state.queues.min_offset(LITE_INDEX, 0) != first_in_log:
            raise MessagesTrimmed
        links += filter(None, (_missing_link(broker, topic, first_in_log) for topic in topics))
        await yielder.step(BUCKET_STEPS + 2 * lite_progress.LOOKUP_STEPS * len(topics))
    for batch in batched(links, LINKS_PER_COMMAND):
        await broker.proposer.commit(KeepLiteLinks(stamped_ms=broker.now_ms(), links=tuple(batch)))


def _missing_link(
    broker: BrokerContext, topic: UnfinishedTopic, first_in_log: int
) -> tuple[int, int] | None:
    """Return a lite topic's link to an unfinished archived message, unless the state has it."""
    index = broker.lite_index
    if (offset := index.offset_at(topic.row, first_in_log)) <= topic.offset:
        return None
    unit = index.index_offset(topic.row, offset)
    if unit is None or (previous := index.previous(unit)) is None:
        return None
    return (unit, previous) if index.lite_topics.kept_link(unit) is None else None


async def count_losses(broker: BrokerContext, first_kept: int) -> Counter[tuple[str, str]]:
    """Count the stored messages below an index offset that each lite group has not consumed."""
    state, losses = broker.state, Counter[tuple[str, str]]()
    first_stored = broker.queues.min_offset(LITE_INDEX, 0)

    def visit(parent: str, groups: Sequence[str], _name: str, row: LiteTopic) -> int:
        if row.queue_id >= first_kept or row.last_index_offset < first_stored:
            return 0
        losses.update(count_unread(broker, parent, groups, row, first_kept))
        is_whole = row.queue_id >= first_stored and row.last_index_offset < first_kept
        return len(groups) if is_whole else lite_progress.LOOKUP_STEPS

    for parent, groups in lite_groups(state).items() if first_kept > first_stored else ():
        if lagging := [group for group in groups if state.lite_topics.lag(group, parent)]:
            await lite_progress.scan_lite_topics(state, parent, partial(visit, parent, lagging))
    return losses
