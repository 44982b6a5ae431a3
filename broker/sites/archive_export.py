"""Reads the messages that a superseded site stored after the fork, and then moved to its archive.

The fork's entry is no longer in the log, so the promoted site's gaps show where the logs diverge.

Invariants: Every offset that has left a queue's log since the fork is either read or counted as
missing, except in a compacted topic. A timer or a half message is exported only while it is
pending, because otherwise a later copy stands for it.

See also: `export` reads the rest from the log.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.produce.message_identity import STAGING_TOPICS
from dledger_py.broker.produce.message_types import is_compacted
from dledger_py.broker.sites.sent_messages import as_sent, is_application_topic, is_recalled
from dledger_py.broker.state import names
from dledger_py.broker.state.archive import Span
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS, longest_wait_ms
from dledger_py.broker.store.queue_scans import read_records
from dledger_py.remoting.commands.site_exports import ArchivePage, ArchiveQuery, ForkReport
from dledger_py.remoting.wire.message import Record

READS_PER_PAGE: Final = 4
PAGE_BYTES: Final = 1 << 20
"""A read returns 256 KiB or one larger message. A page ends after a large one, to fit a frame."""

GAP_DISTANCE_MAX: Final = 64 * 1024
"""How far a gap in the positions can be after the fork. Only the ledger's entries are between."""


async def report_fork(broker: BrokerContext, index: int) -> ForkReport:
    """Describe the gaps of the promoted site. `index` is the first entry that may differ."""
    losses, position = broker.state.log_losses, None
    if index >= broker.ledger.log.first_index:
        in_log = await broker.run_in_thread(broker.log_reader.position_of, index)
        if index >= broker.ledger.log.first_index:  # It may have been trimmed meanwhile.
            position = losses.position_of(in_log)
    queues = {
        topic: {
            queue_id: queue.gaps.ranges + ((queue.next_offset, 2**63 - 1),) * losses.is_gap_due
            for queue_id, queue in of_topic.items()
        }
        for topic, of_topic in broker.state.queues.by_topic.items()
        if topic not in STAGING_TOPICS
    }
    return ForkReport(position=position, position_gaps=losses.positions.ranges, offset_gaps=queues)


@define(eq=False)
class ArchiveExporter:
    """Reads one page of the archive."""

    broker: BrokerContext
    query: ArchiveQuery
    _page: ArchivePage = field(init=False)
    _first_position: int = field(init=False)

    def __attrs_post_init__(self) -> None:
        fork, own_gaps = self.query.fork, self.broker.state.log_losses.positions.ranges
        position = self._first_position = fork.position or 0
        if fork.position is None:
            position = next((gap[0] for gap in fork.position_gaps if gap not in own_gaps), 0)
            self._first_position = position - GAP_DISTANCE_MAX
        self._page = ArchivePage(fork_position=position)

    async def read_page(self) -> ArchivePage:
        """Return the page."""
        page, reads, size_bytes = self._page, 0, 0
        if self.query.cursor is None:
            self._count_trimmed()
        for topic, span, offset in self._spans():
            while offset < span.next_offset:
                if reads == READS_PER_PAGE or size_bytes >= PAGE_BYTES:
                    page.cursor = topic, span.queue_id, offset
                    return page
                reads += 1
                try:
                    records, offset = await read_records(
                        self.broker, topic, span.queue_id, offset, span.next_offset
                    )
                except ArchiveUnavailable as error:
                    page.problems.append(str(error))
                    break
                if not records:
                    break
                size_bytes += sum(record.size for record in records)
                for record in records:
                    self._add(record)
        return page

    def _spans(self) -> Iterator[tuple[str, Span, int]]:
        """Yield each remaining span with its first offset. A superseded member's state is fixed."""
        state, cursor = self.broker.state, self.query.cursor or ("", 0, 0)
        for topic in sorted(state.archive.topics()):
            if topic < cursor[0] or not (topic in STAGING_TOPICS or self._is_exported(topic)):
                continue
            for queue_id in state.queues.queue_ids(topic):
                if (topic, queue_id) < cursor[:2]:
                    continue
                first = cursor[2] if (topic, queue_id) == cursor[:2] else 0
                first = max(first, state.archive.expired_offset(topic, queue_id))
                if self.query.fork.position is None and topic not in STAGING_TOPICS:
                    first = max(first, self._fork_offset(topic, queue_id))
                for span, chunk in [*state.archive.spans(topic, queue_id, first)]:
                    if chunk.end_position > self._first_position:
                        yield topic, span, max(first, span.first_offset)

    def _add(self, record: Record) -> None:
        broker, state, page = self.broker, self.broker.state, self._page
        topic, position, offset = record.topic, record.physical_offset, record.queue_offset
        if self._is_counted(topic) and offset >= self._fork_offset(topic, record.queue_id):
            page.missing[topic] = page.missing.get(topic, 0) - 1
        if position < self._first_position:
            return
        if state.log_losses.in_log(position) >= broker.ledger.first_position:
            return
        due_ms = record.store_timestamp_ms
        if topic in DELAY_TOPICS:
            if not state.moves.waiting(topic, record.queue_id, (offset, offset + 1)):
                return
            due_ms += longest_wait_ms(topic, record.queue_id)  # A timer has its own due time.
        elif topic == names.HALF_TOPIC and state.transactions.get(position) is None:
            return
        name = broker.config.broker_name
        key, message = as_sent(name, record, due_ms, position, may_be_copy=True)
        if self._is_exported(message.topic):
            page.messages.append((position, key, message))
            if is_recalled(state, message):
                page.withdrawn.append(key)

    def _count_trimmed(self) -> None:
        state, counts = self.broker.state, Counter[str]()
        for topic, queues in state.queues.by_topic.items():
            for queue_id, queue in queues.items() if self._is_counted(topic) else ():
                first = self._fork_offset(topic, queue_id)
                counts[topic] += queue.gaps.count(first, queue.min_offset)
        self._page.missing.update(+counts)

    def _fork_offset(self, topic: str, queue_id: int) -> int:
        """Return the first offset of a queue that the promoted site is not known to have."""
        state = self.broker.state
        if gaps := self.query.fork.offset_gaps.get(topic, {}).get(queue_id):
            unshared = (gap for gap in gaps if gap[1] > state.queues.lowest_new_offset)
            return next(unshared, gaps[-1])[0]
        return state.deletions.first_offset(topic, queue_id)

    def _is_exported(self, topic: str) -> bool:
        return topic != names.LITE_INDEX and is_application_topic(
            topic, self.broker.config.cluster_name
        )

    def _is_counted(self, topic: str) -> bool:
        config = self.broker.state.topics.get(topic)
        is_wanted = self._is_exported(topic) or topic == names.CHECKS_EXHAUSTED_TOPIC
        return is_wanted and config is not None and not is_compacted(config)
