"""Deletes idle lite topics, and the state of clients that have stopped consuming them.

The leader scans the tables in small steps, and proposes `CleanUpLiteTopics` for what has expired.

Invariants: Ages are measured like those of retention (`GroupClock.age_limit_ms`), so one wrong
clock cannot make anything expire. A subscription lapses only after the current leader has been
available long enough for the client to renew it.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final

import structlog
import trio
from attrs import define

from dledger_py.actors import SupervisedTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.proposing.proposer import batched
from dledger_py.broker.state.commands.lite import CleanUpLiteTopics
from dledger_py.broker.state.lite_topics import split_row_key
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.ledger.errors import LedgerError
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


@define(eq=False)
class LiteCleanup(SupervisedTask):
    """Periodically deletes expired lite topics and subscriptions while this member is the
    leader.
    """

    broker: BrokerContext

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
        for numbers in batched(lite_topics.rows.bucket_numbers(), BUCKETS_PER_STEP):
            expired = tuple(self._expired_topics(numbers))
            await self._commit(topics=expired)
            deleted_count += len(expired)
        if deleted_count:
            log.info("lite.topics_deleted", count=deleted_count)
        for numbers in batched(lite_topics.marks.bucket_numbers(), BUCKETS_PER_STEP):
            first = self.broker.state.queues.min_offset(LITE_INDEX, 0)
            marks = (
                mark for number in numbers for mark in lite_topics.marks.bucket(number).items()
            )
            await self._commit(
                marks=tuple(row_key for row_key, index_offset in marks if index_offset < first)
            )
        await self._drop_abandoned_pops()

    def _expired_topics(self, bucket_numbers: Iterable[int]) -> Iterator[tuple[str, int]]:
        """Yield the lite topics that are idle, completely trimmed, or have lost their parent."""
        state = self.broker.state
        first_index_offset = state.queues.min_offset(LITE_INDEX, 0)
        cutoffs_ms = {
            totals.id: self._idle_cutoff_ms(parent)
            for parent, totals in state.lite_topics.parents.items()
        }
        for number in bucket_numbers:
            for row_key, row in state.lite_topics.rows.bucket(number).items():
                cutoff_ms = cutoffs_ms.get(split_row_key(row_key)[0])
                is_trimmed = row.last_index_offset < first_index_offset
                if cutoff_ms is None or is_trimmed or row.last_stored_ms < cutoff_ms:
                    yield row_key, row.last_index_offset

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
