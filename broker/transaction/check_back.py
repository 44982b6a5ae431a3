"""The check-back task, which asks producers for the outcome of their unfinished transactions.

On the leader, the task scans once per second for half messages that are due. A half message is
first checked when it is older than both `timeout_ms` and any immunity time that its producer
requested (CHECK_IMMUNITY_TIME_IN_SECONDS). After that, it is checked at increasing intervals.
Each half message's checks rotate among the producer group's connected clients, except for those
that ignore checks. If there is no such client, the check is postponed and does not count towards
the limit.

A half message expires if it has been checked too many times or is too old. It is then copied to the
topic for expired half messages and is no longer pending. A half message is rolled back if its topic
has been deleted.

A gRPC producer does not say whether it answers checks, and all those of a topic are in one producer
group. Unless the topic accepts only transactions, their checks therefore have no limit.

Invariants:

- Each check is recorded in the log before it is sent, so a half message is checked at most
  as often as its limit allows, even across leader changes. While a member's files may have a
  higher limit, a half message that has had its checks waits instead of expiring.
- Unlike in RocketMQ, a check does not store the half message again, so all checks refer to the same
  log position.
- No checks are sent while the disk is nearly full, because the producer's response would be
  rejected.
- Topics take turns, so one topic's many due half messages do not delay the checks of another.
- This task keeps only state that it can rebuild: each half message's due time and producer group.

See also: `end_handler` handles the producer's response, which is an ordinary END_TRANSACTION
request.

Source: docs/internals/protocol/transactions-delays-pop.md; TransactionalMessageServiceImpl.java.
"""

from collections import Counter
from functools import partial
from itertools import takewhile
from typing import Final

import structlog
import trio
from attrs import define, evolve, field, frozen

from dledger_py.actors import ChoreTask
from dledger_py.broker.clients.client_table import ConnectedClient
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.leadership.scheduler import DueList
from dledger_py.broker.owners import Turns
from dledger_py.broker.produce.half_records import (
    EXPIRED_TOPIC,
    check_body,
    destination_queue,
    expired_message,
    immunity_ms,
    read_half,
)
from dledger_py.broker.produce.message_types import TRANSACTION, topic_type
from dledger_py.broker.state.archive import ChunkId
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.topics_and_groups import EnsureTopics
from dledger_py.broker.state.commands.transactions import CheckedTransactions, Verdict
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.transactions import PendingHalfMessage
from dledger_py.broker.store.cold_reads import wait_for_read
from dledger_py.broker.transaction.stored_halves import source_of
from dledger_py.ledger.errors import LedgerError
from dledger_py.limits import Usage
from dledger_py.remoting.commands.transactions import CheckTransactionState
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, offset_message_id
from dledger_py.runtime import reactor

log = structlog.get_logger()

SCAN_INTERVAL_S: Final = 1.0
EXAMINED_PER_SCAN_MAX: Final = 5_000  # half messages per scan
SCHEDULED_PER_SCAN_MAX: Final = 4_000
"""How many half messages a scan adds to the schedule, newest first. A scan can examine more than
this, so the backlog that a new leader finds does not delay the checks of newer transactions.
"""
STEP_MESSAGES: Final = 100  # A scan lets other tasks run after this many half messages.
HANDLED_PER_SCAN_MAX: Final = 500  # half messages to check or end per scan
READ_BYTES_MAX: Final = 4 * 1024 * 1024
"""How much a scan reads to find the due half messages, and again to check or end them."""

FAILED_READS_MAX: Final = 16
"""How many reads of one chunk may fail in a scan. Its other half messages then wait for a whole
interval, so that they do not use up the following scans.
"""

CHECKS_BEFORE_BACKOFF: Final = 5
"""The number of checks that use the base interval. Each further check doubles the interval.
"""
BACKOFF_FACTOR_MAX: Final = 10


@frozen(kw_only=True)
class CheckTimes:
    """The schedule of checks, measured from the time at which the half message was stored."""

    timeout_ms: int = 6_000
    interval_ms: int = 30_000
    checks_max: int = 15
    age_max_ms: int = 72 * 3_600_000

    def pause_ms(self, checks: int) -> int:
        """Return how long to wait for a response after this many checks."""
        factor: int = 2 ** max(0, checks - CHECKS_BEFORE_BACKOFF)
        return self.interval_ms * min(factor, BACKOFF_FACTOR_MAX)

    def due_ms(self, half: PendingHalfMessage, immunity_ms: int) -> int:
        """Return the half message's next due time, without correcting for clock changes."""
        due_ms = half.stamped_ms + immunity_ms
        if half.checks:
            due_ms = half.checked_ms + self.pause_ms(half.checks)
        return min(due_ms, half.stamped_ms + self.age_max_ms)


@frozen
class _HalfMetadata:
    """Fields cached from a half message's record, to avoid reading the record again."""

    group: str
    topic: str
    immunity_ms: int


@define(eq=False)
class CheckBack(ChoreTask):
    """A supervised task that checks due half messages while this member is the leader."""

    broker: BrokerContext
    _due: DueList[int] = field(factory=DueList, init=False)
    """The log positions of the pending half messages seen so far, by due time."""
    _newest_position: int = field(default=-1, init=False)
    """The log position of the newest half message seen so far."""
    _unscheduled: list[int] = field(factory=list, init=False)
    """The positions that have been seen but are not in `_due` yet, newest last."""
    _metadata: dict[int, _HalfMetadata] = field(factory=dict, init=False)
    _turns: Turns[int] = field(factory=Turns, init=False)
    """The positions of the half messages to check or end, by topic."""
    _failed_reads: Counter[ChunkId] = field(factory=Counter, init=False)
    """The number of failed reads of each chunk in the current scan."""
    _scan_lock: trio.Lock = field(factory=trio.Lock, init=False)

    @property
    def times(self) -> CheckTimes:
        """The current schedule, with expiry postponed for unknown limits and for clock error."""
        config, settings = self.broker.config, self.broker.settings
        age_max_ms = settings.limit("transaction_hours_max") * 3_600_000
        return CheckTimes(
            timeout_ms=config.transaction_timeout_ms,
            interval_ms=config.transaction_check_interval_ms,
            checks_max=settings.limit("transaction_check_max"),
            age_max_ms=self.broker.clock.age_limit_ms(age_max_ms),
        )

    def subscribe(self) -> None:
        self.listen(self.broker.changes.clock_stepped, lambda _step_ms: self.clock_stepped())

    def clock_stepped(self) -> None:
        """Recompute all due times in the next scan."""
        self._newest_position = -1
        self._turns = Turns()

    def _due_ms(self, half: PendingHalfMessage, immunity_ms: int) -> int:
        clamp_timestamp = self.broker.clock.clamp_timestamp
        stamped_ms, checked_ms = clamp_timestamp(half.stamped_ms), clamp_timestamp(half.checked_ms)
        corrected_half = evolve(half, stamped_ms=stamped_ms, checked_ms=checked_ms)
        return self.times.due_ms(corrected_half, immunity_ms)

    async def work(self) -> None:
        """Scan for due half messages once per second, until cancelled.

        **Raises** `FailStop` if the log cannot be read.
        """
        self.broker.half_messages.overdue = Usage()  # A predecessor may have counted some.
        while True:
            await reactor.wait_period(SCAN_INTERVAL_S)
            await self.scan_if_leader()

    async def scan_if_leader(self) -> None:
        """Wait for any scan in progress, and then scan if this member is the leader."""
        async with self._scan_lock:
            if not self.broker.leadership.leads:
                self._forget()
            elif not self.broker.disk.refuses_sends:
                await self.check()

    def _forget(self) -> None:
        self._due.clear()
        self._metadata.clear()
        self._turns = Turns()
        self.broker.half_messages.overdue = Usage()
        self._newest_position = -1

    async def check(self) -> None:
        """Check the half messages that are due, up to the limits for one scan."""
        await self._schedule_new()
        self._failed_reads.clear()
        now_ms = self.broker.now_ms()
        records = await self._find_due(now_ms)
        to_check: list[tuple[int, Record]] = []
        read_bytes = 0
        for count in range(HANDLED_PER_SCAN_MAX):
            await _yield_between_steps(count)
            if not self._turns or read_bytes >= READ_BYTES_MAX:
                break
            position = self._turns.popleft()
            if (half := self.broker.state.transactions.get(position)) is None:
                self._drop_metadata(position)
            elif not (self._is_expired(position, half, now_ms) or self._can_check(position, half)):
                self._due.add(position, now_ms + self.times.interval_ms)
            elif record := records.get(position) or await self._read(position, half):
                read_bytes += half.size
                if self._topic_was_deleted(position, record):  # It was waiting for its turn.
                    self._roll_back(position)
                elif self._is_expired(position, half, now_ms):
                    self._expire(position, record)
                else:
                    to_check.append((position, record))
        self.broker.half_messages.propose()  # The scan may have ended transactions.
        if to_check:
            await self._send_checks(to_check)

    async def _find_due(self, now_ms: int) -> dict[int, Record]:
        """Let the due half messages wait for their topic's turn. Return the records read."""
        records: dict[int, Record] = {}
        read_bytes = 0
        for count in range(EXAMINED_PER_SCAN_MAX):
            await _yield_between_steps(count)
            if read_bytes >= READ_BYTES_MAX or (position := self._due.pop_due(now_ms)) is None:
                break
            if (half := self.broker.state.transactions.get(position)) is None:
                self._drop_metadata(position)
                continue
            if (metadata := self._metadata.get(position)) is None:
                if (record := await self._read(position, half)) is None:
                    continue
                records[position], read_bytes = record, read_bytes + half.size
                metadata = self._cache_metadata(position, record)
            if self.broker.state.deletions.deleted_after(metadata.topic, position):
                self._roll_back(position)
            elif (due_ms := self._due_ms(half, metadata.immunity_ms)) > now_ms:
                self._due.add(position, due_ms)
            elif self._is_expired(position, half, now_ms) or self._can_check(position, half):
                self._turns.append(metadata.topic, position)
            else:
                self._due.add(position, now_ms + self.times.interval_ms)
        return records

    async def _schedule_new(self) -> None:
        pending, unscheduled = self.broker.state.transactions, self._unscheduled
        if (seen := self._newest_position) < 0:
            unscheduled.clear()
        positions = (position for position, _half in pending.newest_first())
        if new := list(takewhile(lambda position: position > seen, positions)):
            self._newest_position = new[0]
            unscheduled += reversed(new)
        timeout_ms = self.times.timeout_ms
        for count in range(min(len(unscheduled), SCHEDULED_PER_SCAN_MAX)):
            await _yield_between_steps(count)
            if (half := pending.get(position := unscheduled.pop())) is not None:
                self._due.add(position, self._due_ms(half, timeout_ms))

    async def _read(self, position: int, half: PendingHalfMessage) -> Record | None:
        """Read a half message. If that is not possible now, leave it for a later scan."""
        broker = self.broker
        placed = broker.state.archive.find(HALF_TOPIC, 0, half.queue_offset)
        if placed and self._failed_reads[placed[1].id] >= FAILED_READS_MAX:
            self._due.add(position, broker.now_ms() + self.times.interval_ms)
            return None
        try:
            read = partial(read_half, source_of(broker, half), position, half)
            record: Record = await wait_for_read(read, broker.cold_reads)
        except Refused:  # The log has just been trimmed, or the archive is unavailable.
            if placed:
                self._failed_reads[placed[1].id] += 1
            self._due.add(position, broker.now_ms() + int(SCAN_INTERVAL_S * 1000))
            return None
        return record

    def _cache_metadata(self, position: int, record: Record) -> _HalfMetadata:
        properties = props.decode(record.properties)
        metadata = self._metadata[position] = _HalfMetadata(
            group=properties.get(props.PRODUCER_GROUP, ""),
            topic=destination_queue(properties)[0],
            immunity_ms=immunity_ms(properties, self.times.timeout_ms),
        )
        self.broker.half_messages.overdue.add(metadata.topic)
        return metadata

    def _drop_metadata(self, position: int) -> None:
        if (metadata := self._metadata.pop(position, None)) is not None:
            self.broker.half_messages.overdue.add(metadata.topic, -1)

    # --- checking --------------------------------------------------------------------------------

    async def _send_checks(self, to_check: list[tuple[int, Record]]) -> None:
        """Record the checks in the log, and then send them."""
        broker = self.broker
        stamped_ms = broker.now_ms()
        positions = tuple(position for position, _record in to_check)
        try:
            await broker.proposer.commit(
                CheckedTransactions(stamped_ms=stamped_ms, halves=positions)
            )
        except LedgerError as error:
            log.info("transactions.check_put_off", reason=str(error))
            for position in positions:
                self._due.add(position, stamped_ms + self.times.interval_ms)
            return
        for position, record in to_check:
            half = broker.state.transactions.get(position)
            metadata = self._metadata.get(position)
            if half is None or metadata is None:  # The transaction or the term has just ended.
                self._drop_metadata(position)
                continue
            self._due.add(position, self._due_ms(half, metadata.immunity_ms))
            client = _next_client(half, self._producers(metadata))
            # Another leader may have made the last check while this scan was reading.
            if client is not None and (
                half.checks <= broker.config.transaction_check_max or self._is_unlimited(position)
            ):
                broker.rates.transaction_checks.total += 1
                client.connection.request(
                    self._check(position, half, record), check_body(record, position, half)
                )
        broker.flush()

    def _can_check(self, position: int, half: PendingHalfMessage) -> bool:
        """Return whether the half message has a check left, and a producer to receive it."""
        metadata = self._metadata.get(position)
        has_check_left = half.checks < self.broker.config.transaction_check_max
        may_check = has_check_left or self._is_unlimited(position)
        return may_check and metadata is not None and bool(self._producers(metadata))

    def _is_expired(self, position: int, half: PendingHalfMessage, now_ms: int) -> bool:
        """Check whether the half message should expire instead of being checked again."""
        times = self.times
        has_had_its_checks = half.checks >= times.checks_max and not self._is_unlimited(position)
        return has_had_its_checks or now_ms - half.stamped_ms >= times.age_max_ms

    def _is_unlimited(self, position: int) -> bool:
        """Check whether ordinary gRPC producers may receive a half message's checks.

        The proxy names their producer group after the topic.
        """
        metadata = self._metadata.get(position)
        return (
            metadata is not None
            and metadata.group == metadata.topic
            and topic_type(self.broker.state.topics.get(metadata.topic)) != TRANSACTION
        )

    def _producers(self, metadata: _HalfMetadata) -> tuple[ConnectedClient, ...]:
        """Return the producer group's connected clients that accept checks and may publish.

        Permissions matter because any client can claim to be in a producer group, and a check
        request contains the message.
        """
        clients = self.broker.client_table.producers(metadata.group)
        return tuple(
            client
            for client in clients
            if not client.connection.closed
            and not client.ignores_checks
            and self.broker.guard.may_publish(client.connection, metadata.topic)
        )

    def _check(
        self, position: int, half: PendingHalfMessage, record: Record
    ) -> CheckTransactionState:
        properties = props.decode(record.properties)
        unique_id = properties.get(props.UNIQ_KEY)
        return CheckTransactionState(
            tran_state_table_offset=half.queue_offset,
            commit_log_offset=position,
            msg_id=unique_id,
            transaction_id=unique_id,
            offset_msg_id=offset_message_id(record.store_host, position),
            topic=destination_queue(properties)[0],
            broker_name=self.broker.config.broker_name,
        )

    # --- half messages of deleted topics ---------------------------------------------------------

    def _topic_was_deleted(self, position: int, record: Record) -> bool:
        """Check whether the message's destination topic was deleted."""
        topic, _queue_id = destination_queue(props.decode(record.properties))
        return self.broker.state.deletions.deleted_after(topic, position)

    def _roll_back(self, position: int) -> None:
        """Roll back a half message whose topic was deleted."""
        broker = self.broker
        if broker.state.transactions.get(position) is None:
            self._drop_metadata(position)
            return
        if broker.half_messages.verdict_in_flight(position) is None:
            broker.half_messages.end(position, Verdict.ROLLED_BACK, None, lambda _error: None)
        self._due.add(position, broker.now_ms() + self.times.interval_ms)

    # --- expiry ----------------------------------------------------------------------------------

    def _expire(self, position: int, record: Record) -> None:
        """Expire the half message, and store a copy where operators can find it."""
        broker = self.broker
        now_ms = broker.now_ms()
        half = broker.state.transactions.get(position)
        if half is None:  # The transaction ended while its record was being read.
            self._drop_metadata(position)
            return
        if broker.half_messages.verdict_in_flight(position) is not None:
            self._due.add(position, now_ms + self.times.interval_ms)
            return
        if EXPIRED_TOPIC.name not in broker.state.topics:
            command = EnsureTopics(stamped_ms=now_ms, topics=(EXPIRED_TOPIC,))
            # If the topic cannot be created, the expiry fails too, and both are retried.
            broker.proposer.submit(encode_command(command))

        properties = props.decode(record.properties)
        topic, _queue_id = destination_queue(properties)

        def done(error: Exception | None) -> None:
            if error is not None:
                self._due.add(position, now_ms + self.times.interval_ms)
                return
            self._drop_metadata(position)
            log.warning(
                "transactions.expired",
                topic=topic,
                producer_group=properties.get(props.PRODUCER_GROUP),
                unique_id=properties.get(props.UNIQ_KEY),
                position=position,
            )

        message = expired_message(record, half, now_ms, broker.store_host)
        broker.half_messages.end(position, Verdict.EXPIRED, message, done, topic, len(record.body))


def _next_client(
    half: PendingHalfMessage, clients: tuple[ConnectedClient, ...]
) -> ConnectedClient | None:
    """Pick the half message's next client, in case the previous one did not know the outcome.

    The order of the ids is the same on every member, so a new leader continues the rotation.
    """
    if not clients:
        return None
    by_id = sorted(clients, key=lambda client: client.client_id)
    return by_id[(half.queue_offset + half.checks) % len(by_id)]


async def _yield_between_steps(count: int) -> None:
    if count and not count % STEP_MESSAGES:
        await trio.lowlevel.checkpoint()
