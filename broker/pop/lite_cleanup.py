"""Deletes idle lite topics, and the state of clients that have stopped consuming them.

The leader scans the tables in small steps, and proposes `CleanUpLiteTopics` for what has expired.

Invariants: A lite topic that has unfinished messages in the archive is deleted only by its parent's
expiration, and the loss is reported. Ages are measured like those of retention
(`GroupClock.age_limit_ms`), so one wrong clock cannot make anything expire. A subscription lapses
only after the current leader has been available long enough for the client to renew it.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import batched
from typing import Any, Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import ChoreTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.pop.lite_readers import LiteReaders, count_unread
from dledger_py.broker.state.archive import ChunkId
from dledger_py.broker.state.commands.lite import CleanUpLiteTopics
from dledger_py.broker.state.lite_topics import LiteTopic, linking_unit, split_row_key
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.readers import lite_groups
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.ledger.errors import LedgerError
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.attribute_names import LITE_EXPIRATION
from dledger_py.remoting.commands.lite import QUEUE_NAME_PREFIX

log = structlog.get_logger()

INTERVAL_S: Final = 60.0
"""The interval between scans. It is longer than the 30 s between a client's renewals."""

EXPIRATION_MINUTES_MIN: Final = 15
"""A shorter `lite.topic.expiration` is treated as this value, as in RocketMQ."""

SUBSCRIPTION_TIMEOUT_MS: Final = 180_000
"""How long a subscription lasts without a renewal, as in RocketMQ."""

ABANDONED_MS: Final = 600_000
"""How long an expired pop is kept if no client pops its lite topic again.

Abandoned pops would otherwise fill the table of pops. The messages remain available, but their
count of failed attempts is lost.
"""

BUCKETS_PER_STEP: Final = 32
"""With a million lite topics, a step takes about 1 ms, or 10 ms if they have all expired."""

ROWS_PER_STEP: Final = 200

ReportLosses = Callable[[Counter[tuple[str, str]]], None]
"""Reports how many unconsumed messages were deleted, by parent and consumer group."""


@define(eq=False)
class LiteCleanup(ChoreTask):
    """Periodically deletes expired lite topics and subscriptions while this member is the
    leader.
    """

    broker: BrokerContext
    report_losses: ReportLosses
    _checked_chunks: frozenset[ChunkId] = field(factory=frozenset, init=False)
    """The chunks whose gaps contain no marks, because a complete scan has removed those."""

    async def work(self) -> None:
        while True:
            view = self.broker.view()
            await trio.sleep(INTERVAL_S)
            if not self.broker.leadership.leads:
                continue
            try:
                if self.broker.view() == view:
                    await self.expire_subscriptions()
                await self.expire_topics()
            except LedgerError as error:
                log.info("lite.cleanup_postponed", reason=str(error))

    async def expire_subscriptions(self) -> None:
        """Remove lapsed subscriptions. **Raises** `LedgerError` if a proposal fails."""
        by_client = self.broker.state.lite_subscriptions.by_client
        for clients in batched(list(by_client), ROWS_PER_STEP):
            cutoff_ms = self._cutoff_ms(SUBSCRIPTION_TIMEOUT_MS)
            lapsed = [
                (*client, row.renewed_ms)
                for client in clients
                if (row := by_client.get(client)) and row.renewed_ms < cutoff_ms
            ]
            await self._commit(subscriptions=tuple(lapsed))

    async def expire_topics(self) -> None:
        """Delete expired lite topics, abandoned pops and obsolete marks.

        **Raises** `LedgerError` if a proposal fails.
        """
        lite_topics, deleted_count = self.broker.state.lite_topics, 0
        losses = Counter[tuple[str, str]]()
        try:
            for numbers in batched(lite_topics.rows.bucket_numbers(), BUCKETS_PER_STEP):
                expired = list(self._expired_topics(numbers))
                losses.update(await self._delete(expired))
                deleted_count += len(expired)
        finally:
            self.report_losses(losses)
        if deleted_count:
            log.info("lite.topics_deleted", count=deleted_count)
        await self._drop_obsolete_marks()
        await self._drop_abandoned_pops()

    async def _delete(self, expired: Sequence[tuple[str, LiteTopic]]) -> Counter[tuple[str, str]]:
        """Delete lite topics, and count the unconsumed messages that were deleted with them."""
        state, unread, losses = self.broker.state, {}, Counter[tuple[str, str]]()
        names = {totals.id: name for name, totals in state.lite_topics.parents.items()}
        groups = lite_groups(state) if expired else {}
        yielder = Yielder()
        for row_key, row in expired:
            parent = names.get(split_row_key(row_key)[0], "")
            if parent in groups and state.lite_topics.rows.get(row_key) == row:
                end = row.last_index_offset + 1
                unread[row_key] = count_unread(self.broker, parent, groups[parent], row, end)
            await yielder.step()
        await self._commit(topics=tuple((key, row.last_index_offset) for key, row in expired))
        for row_key, row in expired:
            current = state.lite_topics.rows.get(row_key)
            if row_key in unread and (current is None or current.queue_id != row.queue_id):
                losses.update(unread[row_key])
        return losses

    async def _drop_obsolete_marks(self) -> None:
        state, marks = self.broker.state, self.broker.state.lite_topics.marks
        chunk_ids = frozenset(chunk.id for chunk in state.archive.of_topic(LITE_INDEX))
        for numbers in batched(marks.bucket_numbers(), BUCKETS_PER_STEP):
            first, obsolete = state.queues.min_offset(LITE_INDEX, 0), []
            for key, target in (
                mark for number in numbers for mark in marks.bucket(number).items()
            ):
                try:
                    if target < first and self._is_obsolete(key, target, first):
                        obsolete.append(key)
                except ArchiveUnavailable:
                    chunk_ids &= self._checked_chunks
            await self._commit(marks=tuple(obsolete))
        self._checked_chunks = chunk_ids

    def _is_obsolete(self, key: str, target: int, first_in_log: int) -> bool:
        """Check a mark or a link whose target has left the log. **Raises** `ArchiveUnavailable`."""
        placed = self.broker.state.archive.find(LITE_INDEX, 0, target)
        if placed is None or target < placed[0].first_offset:
            return True
        if (index_offset := linking_unit(key)) is not None:
            return index_offset < first_in_log
        return placed[1].id not in self._checked_chunks and not self.broker.lite_index.unit(target)

    def _expired_topics(self, bucket_numbers: Iterable[int]) -> Iterator[tuple[str, LiteTopic]]:
        """Yield the lite topics that are idle, have nothing left to deliver, or have no parent."""
        state = self.broker.state
        readers = LiteReaders.of(self.broker) if LITE_INDEX in state.archive.topics() else None
        first_index_offset = state.queues.min_offset(LITE_INDEX, 0)
        cutoffs_ms = {
            totals.id: self._idle_cutoff_ms(parent)
            for parent, totals in state.lite_topics.parents.items()
        }
        for number in bucket_numbers:
            for row_key, row in state.lite_topics.rows.bucket(number).items():
                cutoff_ms = cutoffs_ms.get(split_row_key(row_key)[0])
                is_trimmed = row.last_index_offset < first_index_offset and not (
                    readers is not None
                    and self._may_be_archived(row)
                    and readers.first_unfinished(row_key, row) < row.next_offset
                )
                if cutoff_ms is None or is_trimmed or row.last_stored_ms < cutoff_ms:
                    yield row_key, row

    def _may_be_archived(self, row: LiteTopic) -> bool:
        first = self.broker.state.archive.first_offset(LITE_INDEX, 0)
        return first is not None and first <= row.last_index_offset

    async def _drop_abandoned_pops(self) -> None:
        pops = self.broker.state.pops
        group_queues = [group_queue for group_queue, _queue in pops.queues()]
        for batch in batched(group_queues, ROWS_PER_STEP):
            cutoff_ms = self._cutoff_ms(ABANDONED_MS)
            abandoned = [
                (*group_queue, until_ms)
                for group_queue in batch
                if group_queue[1].startswith(QUEUE_NAME_PREFIX)
                and (queue := pops.get(group_queue)) is not None
                and (until_ms := queue.order.blocked_until_ms()) < cutoff_ms
            ]
            await self._commit(pops=tuple(abandoned))

    def _idle_cutoff_ms(self, parent: str) -> int:
        """Return the time before which a lite topic's last message makes it expire, or 0."""
        config = self.broker.state.topics.get(parent)
        age_ms = expiration_ms(config) if config else 0
        return self._cutoff_ms(age_ms) if age_ms else 0

    def _cutoff_ms(self, age_ms: int) -> int:
        return self.broker.now_ms() - self.broker.clock.age_limit_ms(age_ms)

    async def _commit(self, **expired: tuple[Any, ...]) -> None:
        """Commit the deletions, if there are any, and yield to the event loop."""
        if any(expired.values()):
            command = CleanUpLiteTopics(stamped_ms=self.broker.now_ms(), **expired)
            await self.broker.proposer.commit(command)
        await trio.lowlevel.checkpoint()


def expiration_ms(parent: TopicConfig) -> int:
    """Return the idle time after which a parent's lite topics expire, or 0 if they never do."""
    minutes = int(dict(parent.attributes).get(LITE_EXPIRATION, 0))
    return max(minutes, EXPIRATION_MINUTES_MIN) * 60_000 if minutes > 0 else 0
