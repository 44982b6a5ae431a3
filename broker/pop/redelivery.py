"""Redelivers popped messages that were not acknowledged within their invisible time.

The leader reads these messages and proposes moving them to the retry topic,
`%RETRY%<group>+<topic>`. Messages that have been retried too many times go to the consumer group's
dead-letter topic instead. Messages from one queue share a log entry if they are due at the same
time. Each queue has at most one entry in flight. Messages in a chunk that cannot be read stay in
flight, and the other messages of the queue overtake them.

If many failed messages wait for their retry, they move early and wait in the timer wheel, so that
they leave room for other messages in flight. They also move early if they block an ordered pop.
A reported failure can also `replace` its message immediately.

Invariants:
- This task keeps no essential state, so a new leader derives everything from the replicated state.
- If a message is acknowledged while its redelivery is in flight, the state machine declines the
  entry, and the task proposes the remaining messages again.

See also: `state.pops` explains why a message is never both acknowledged and redelivered.

Source: PopReviveService.java.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from operator import itemgetter
from typing import Final

import structlog
from attrs import define, evolve, field, frozen

from dledger_py.broker.consume.retry_messages import RetryEncoder
from dledger_py.broker.errors import ArchiveUnavailable, HandleOutdated
from dledger_py.broker.leadership.scheduler import DueTurns, Scheduler
from dledger_py.broker.pop.redelivered_copies import Delivery, RedeliveredCopies
from dledger_py.broker.pop.retry_queues import retry_queue_count
from dledger_py.broker.pop.selected import Span, index_of, read_spans, spans_of
from dledger_py.broker.produce.message_types import is_fifo
from dledger_py.broker.state import names
from dledger_py.broker.state.archive import ChunkId
from dledger_py.broker.state.commands.pops import (
    Ack,
    DueCheckpoint,
    DueMessages,
    encode_redelivery,
    encode_replacement,
)
from dledger_py.broker.state.commands.topics_and_groups import EnsureTopics, PutTopic
from dledger_py.broker.state.handles import PopHandle, PopId, StoredError
from dledger_py.broker.state.lease_requests import offsets_to_runs
from dledger_py.broker.state.pop_checkpoints import Checkpoint
from dledger_py.broker.state.pops import GroupQueue, PopQueue
from dledger_py.broker.state.replies import Declined, Reason
from dledger_py.broker.state.topics import (
    PERM_READ,
    PERM_WRITE,
    TopicConfig,
    dead_letter_topic,
)
from dledger_py.broker.store.cold_reads import BucketReadNeeded
from dledger_py.broker.store.disk_monitor import COPIES_SHARE
from dledger_py.broker.store.message_reader import ReadableLog
from dledger_py.broker.store.passed_over import PassedOver
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.message import (
    Record,
    decode_records,
)
from dledger_py.remoting.wire.properties import clean_reason

log = structlog.get_logger()

MESSAGES_MAX: Final = 256
"""The maximum number of messages per log entry. A single larger pop is not split."""

BYTES_MAX: Final = 256 * 1024
"""The maximum size of the messages in one log entry. A single pop never exceeds this size unless it
consists of one oversized message.
"""

PAUSE_MS: Final = 100
"""How long to wait before rechecking a queue whose redelivery was declined."""

LONG_PAUSE_MS: Final = 5_000
"""How long to wait before retrying after a problem that an operator must fix.

The pause is long because declined entries use up space in the log.
"""


@frozen(kw_only=True)
class _DueBatch:
    """The messages of one queue that are due for redelivery."""

    group_queue: GroupQueue
    chunk_ids: frozenset[ChunkId]
    """The chunks that each of the checkpoints needs, so that a failed read identifies them."""
    checkpoints: tuple[DueCheckpoint, ...]
    spans: Sequence[Span]
    deliveries: Sequence[Delivery]
    """The last delivery of each message in `spans`."""
    errors: Sequence[StoredError | None]
    """Where the error of each of these deliveries is."""


@define(eq=False)
class Redelivery(Scheduler[GroupQueue]):
    """Schedules redelivery for each queue in which a consumer group has messages in flight."""

    due: DueTurns[GroupQueue] = field(factory=lambda: DueTurns(itemgetter(0)), init=False)
    retried: int = field(default=0, init=False)
    dead_lettered: int = field(default=0, init=False)
    """This and `retried` count messages since this task started, for the metrics."""
    _unreadable: PassedOver = field(factory=PassedOver, init=False)
    _moving_early: set[GroupQueue] = field(factory=set, init=False)

    def move_early(self, group_queue: GroupQueue) -> None:
        """Move the returned messages of a queue to the timer wheel, however few they are."""
        if group_queue not in self._moving_early:
            self._moving_early.add(group_queue)
            self.schedule(group_queue)

    def all_keys(self) -> Iterable[GroupQueue]:
        return [group_queue for group_queue, _queue in self.broker.state.pops.queues()]

    def due_ms(self, group_queue: GroupQueue) -> int | None:
        queue = self.broker.state.pops.get(group_queue)
        if group_queue in self._moving_early and not (
            queue and any(queue.returned(self.broker.state.feature_level))
        ):
            self._moving_early.remove(group_queue)
        if queue is None:
            return None
        if group_queue in self._moving_early or self.broker.state.pops.has_too_many_failed(queue):
            return min(self.broker.now_ms(), queue.due_ms or 0)
        return queue.due_ms

    def may_start(self) -> bool:
        return super().may_start() and not self.broker.disk.is_below(COPIES_SHARE)

    def subscribe(self) -> None:
        super().subscribe()
        self.listen(self.broker.changes.pop_due, self.schedule)

    def role_changed(self) -> None:
        self._unreadable.clear()
        self._moving_early.clear()
        super().role_changed()

    def begin(self, group_queue: GroupQueue, now_ms: int) -> None:
        """Read the due messages of a queue, and then propose moving them."""
        self._unreadable.expire(group_queue, self.broker.now_ms())
        if (batch := self._due_batch(group_queue, now_ms)) is not None:
            self.read(
                partial(self._read, batch),
                partial(self._propose, batch),
                partial(self._on_read_failed, batch),
                f"group {group_queue[0]}",
            )
        else:  # The messages are unreadable or were acknowledged, or the clock went back.
            self.finish(group_queue, not_before_ms=self._unreadable.retry_ms(group_queue) or 0)

    def _on_read_failed(self, batch: _DueBatch, error: Exception) -> None:
        if isinstance(error, ArchiveUnavailable):
            self._unreadable.add(batch.group_queue, batch.chunk_ids, self.broker.now_ms())
            self._finish(batch.group_queue)
        else:
            self._finish(batch.group_queue, pause_ms=PAUSE_MS)

    def _due_batch(self, group_queue: GroupQueue, now_ms: int) -> _DueBatch | None:
        """Return the oldest expired pops and their unacknowledged messages."""
        queue = self.broker.state.pops.get(group_queue)
        if queue is None:
            return None
        group, topic, _queue_id = group_queue
        stops_at_failure = is_fifo(self.broker.state.topics.get(names.popped_topic(group, topic)))
        checkpoints: list[DueCheckpoint] = []
        spans: list[Span] = []
        deliveries: list[Delivery] = []
        errors: list[StoredError | None] = []
        size = 0
        batch_chunk_ids = frozenset[ChunkId]()
        parts = (
            (pop_id, checkpoint, *part)
            for pop_id, checkpoint in self._movable(group_queue, queue, now_ms)
            for part in self._split_by_chunk(group_queue, checkpoint.in_flight())
        )
        for pop_id, checkpoint, chunk_ids, offsets in parts:
            if self._unreadable.has(group_queue, chunk_ids):
                continue
            if checkpoints and chunk_ids != batch_chunk_ids:
                break
            batch_chunk_ids = chunk_ids
            try:
                # Messages that have been deleted, for example by compaction, are not redelivered.
                pop_spans = spans_of(self.broker.queues, group_queue, offsets_to_runs(offsets))
            except ArchiveUnavailable:
                self._unreadable.add(group_queue, chunk_ids, self.broker.now_ms())
                continue
            count = sum(len(span.chosen) for span in pop_spans)
            size += sum(span.size for span in pop_spans)
            if checkpoints and (size > BYTES_MAX or len(deliveries) + count > MESSAGES_MAX):
                break
            checkpoints.append(DueCheckpoint(*pop_id, sum(map(checkpoint.bit, offsets))))
            spans += pop_spans
            delivery = Delivery(
                pop_ms=pop_id.pop_ms,
                until_ms=checkpoint.until_ms
                if checkpoint.released or pop_id in queue.failed
                else 0,
                was_attempted=not checkpoint.released,
                has_failed=pop_id in queue.failed,
                was_interrupted=checkpoint.deaths > 0,
            )
            later_delivery = evolve(delivery, was_attempted=False) if stops_at_failure else delivery
            deliveries += [delivery, *[later_delivery] * count][:count]
            errors += [checkpoint.error] * count
        if not checkpoints:
            return None
        return _DueBatch(
            group_queue=group_queue,
            chunk_ids=batch_chunk_ids,
            checkpoints=tuple(checkpoints),
            spans=spans,
            deliveries=deliveries,
            errors=errors,
        )

    def _movable(
        self, group_queue: GroupQueue, queue: PopQueue, now_ms: int
    ) -> Iterator[tuple[PopId, Checkpoint]]:
        """Yield the checkpoints that are due, and then those that should move early."""
        yield from queue.due(now_ms)
        state = self.broker.state
        early: Iterable[PopId] = ()
        if group_queue in self._moving_early:
            early = queue.returned(state.feature_level)
        elif state.pops.has_too_many_failed(queue):
            early = queue.failed
        for pop_id in sorted(early):
            if queue.checkpoints[pop_id].until_ms > now_ms:
                yield pop_id, queue.checkpoints[pop_id]

    def _split_by_chunk(
        self, group_queue: GroupQueue, offsets: Sequence[int]
    ) -> list[tuple[frozenset[ChunkId], Sequence[int]]]:
        """Divide a pop's offsets into the parts that can move separately, with their chunks."""
        state, (_group, topic, queue_id) = self.broker.state, group_queue
        first_in_log = state.queues.min_offset(topic, queue_id)
        if offsets[0] >= first_in_log:
            return [(frozenset(), offsets)]
        parts = defaultdict[frozenset[ChunkId], list[int]](list)
        for offset in offsets:
            found = state.archive.find(topic, queue_id, offset) if offset < first_in_log else None
            parts[frozenset([found[1].id] if found else ())].append(offset)
        return list(parts.items())

    def _read(self, batch: _DueBatch, *, nowait: bool) -> list[tuple[Record, Delivery]]:
        """Read the records and the errors of the due messages.

        This method blocks unless `nowait` is set, and it can run in any thread.

        **Raises** `FailStop` if the log is corrupt or cannot be read, `MessagesTrimmed` if the
        messages have been trimmed, or `ArchiveUnavailable`.
        """
        try:
            records = decode_records(read_spans(self.broker.reader, batch.spans, nowait=nowait))
        except BucketReadNeeded:
            self.free_slot(batch.group_queue)
            raise
        read = partial(read_error, self.broker.log_reader, nowait=nowait)
        return [
            (record, evolve(delivery, error=read(error)) if error else delivery)
            for record, delivery, error in zip(records, batch.deliveries, batch.errors, strict=True)
        ]

    def _propose(self, batch: _DueBatch, due: Sequence[tuple[Record, Delivery]]) -> None:
        broker = self.broker
        if not broker.leadership.leads:
            self._finish(batch.group_queue)
            return
        group, topic, queue_id = batch.group_queue
        now_ms = broker.now_ms()
        copies = self._copies(batch.group_queue)
        messages = copies.copy_all(due)
        if not self._ensure_topics(copies.queue_counts, group, now_ms):
            self._finish(batch.group_queue, pause_ms=LONG_PAUSE_MS)
            return
        due_messages = DueMessages(
            stamped_ms=now_ms,
            group=group,
            topic=topic,
            queue_id=queue_id,
            checkpoints=batch.checkpoints,
        )

        def complete(outcome: object) -> None:
            if isinstance(outcome, Declined):
                log.debug("redelivery.declined", queue=batch.group_queue, reason=outcome.detail)
                self._finish(batch.group_queue, pause_ms=PAUSE_MS)
            else:
                self._count(copies, len(messages))
                self._finish(batch.group_queue)

        def on_error(_error: Exception) -> None:
            self._finish(batch.group_queue, pause_ms=PAUSE_MS)

        payload = encode_redelivery(due_messages, messages)
        broker.proposer.submit(payload, self.guarded(complete), self.guarded(on_error))

    def replace(
        self,
        handle: PopHandle,
        offset: int,
        delivery: Delivery,
        on_replaced: Callable[[], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        """Replace a message that its consumer still has with its dead letter or retry.

        **Raises** `Refused` if the message is not in flight, or if the disk is nearly full.
        """
        broker, (group, topic, queue_id) = self.broker, handle.group_queue
        outdated = HandleOutdated(topic, queue_id, offset)
        queue = broker.state.pops.get(handle.group_queue)
        if queue is None or not queue.is_in_flight(handle.pop_id, offset):
            raise outdated
        broker.disk.admit(is_retry=True)
        if held := queue.order.held.get(offset):
            delivery = evolve(delivery, earlier_attempts=held.count)
        ack = Ack(*handle, offsets_to_runs([offset]))
        count = self.guarded(self._count)

        def propose(encoded: bytes) -> None:
            records = decode_records(encoded)  # There is none if compaction has deleted it.
            # The record of a lite message names the parent topic.
            copies = self._copies((group, records[0].topic if records else topic, queue_id))
            messages = copies.copy_all([(record, delivery) for record in records])
            if not self._ensure_topics(copies.queue_counts, group, broker.now_ms()):
                raise Refused(f"cannot create a queue in {', '.join(copies.queue_counts)}")

            def complete(reply: object) -> None:
                if not isinstance(reply, Declined):
                    count(copies, len(messages))
                    # The copy may have created its topic, which the consumer may read next.
                    broker.registrar.when_registered(on_replaced)
                else:
                    on_error(
                        outdated if reply.reason is Reason.NOT_PENDING else Refused(reply.detail)
                    )

            payload = encode_replacement(ack, broker.now_ms(), messages)
            broker.proposer.submit_with_round(payload, complete, on_error)

        index = index_of(broker, topic)
        read = partial(read_spans, broker.reader, spans_of(index, handle.group_queue, ack.runs))
        broker.cold_reads.read(read, propose, on_error, f"group {group}")

    def _copies(self, group_queue: GroupQueue) -> RedeliveredCopies:
        encoder = RetryEncoder(self.broker.state, self.broker.now_ms(), self.broker.store_host)
        return RedeliveredCopies(encoder, group_queue)

    def _count(self, copies: RedeliveredCopies, stored: int) -> None:
        self.retried += stored - copies.dead_letters
        self.dead_lettered += copies.dead_letters
        if copies.dead_letters:
            key = copies.original_topic, copies.group_queue[0]
            self.broker.rates.dead_letters_by_group.of(key).total += copies.dead_letters

    def _ensure_topics(self, topics: Mapping[str, int], group: str, now_ms: int) -> bool:
        """Propose the creation of any missing topics and queues before the messages are stored.

        Return False if a topic cannot be created or has no queues.
        """
        broker = self.broker
        for name in topics:
            config = broker.state.topics.get(name)
            reached = broker.state.team_without_room(topics=[name]) if config is None else None
            if reached is not None:
                broker.limits.record(reached.limit, reached.owner)
            if reached is not None or (config is not None and not config.queues):
                log.warning("redelivery.no_queue", topic=name, group=group)
                return False
        missing_topics = tuple(
            dead_letter_topic(group)
            if names.is_dead_letter_topic(name)
            else TopicConfig(name=name, read_queues=1, write_queues=1, perm=PERM_READ | PERM_WRITE)
            for name in sorted(topics)
            if name not in broker.state.topics
        )
        if missing_topics:
            broker.proposer.propose(EnsureTopics(stamped_ms=now_ms, topics=missing_topics))
        for name, count in topics.items():
            config = broker.state.topics.get(name)
            if count > (1 if config is None else config.read_queues):
                broker.proposer.propose(self._add_queues(name, config, now_ms))
        return True

    def _finish(self, group_queue: GroupQueue, *, pause_ms: int = 0) -> None:
        """Finish this queue's turn, and reschedule it behind the queues that are already due."""
        self.finish(group_queue, not_before_ms=self.broker.now_ms() + pause_ms)

    def _add_queues(self, name: str, config: TopicConfig | None, now_ms: int) -> PutTopic:
        """Return the command that gives a retry topic all its queues.

        Redeliveries that are in flight together therefore propose the same number.
        """
        owner = names.split_pop_retry_topic(name)
        count = retry_queue_count(self.broker.state.topics.get(owner[1]) if owner else None)
        perm = PERM_READ | PERM_WRITE if config is None else config.perm
        return PutTopic(
            stamped_ms=now_ms, name=name, read_queues=count, write_queues=count, perm=perm
        )


def read_error(reader: ReadableLog, error: StoredError | None, *, nowait: bool) -> str:
    """Read the error of a popped message, which `ReturnWithErrors` leaves in the log.

    The text is empty if there is no error or its log entry has been trimmed.

    **Blocks** on the disk. With `nowait`, it raises `BlockingIOError` instead.
    """
    if error is None:
        return ""
    try:
        return clean_reason(reader.read_bytes(*error, nowait=nowait).decode(errors="replace"))
    except LookupError:
        return ""
