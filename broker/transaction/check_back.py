"""Asks producers for the outcome of transactions that they have not ended.

While this member leads, it looks once a second for half messages that are due. A half message is
due when it is older than `timeout_ms` or than its producer asked for
(CHECK_IMMUNITY_TIME_IN_SECONDS), and again after pauses that grow. The request goes to one
connected client of the producer's group, each time to another; if none is connected, the check
waits and does not count.

A half message that was checked too often, or is too old, expires: a copy goes to the topic of
expired half messages, and the original is no longer pending. A half message whose topic was deleted
since is rolled back.

Invariants:
- Each check is counted by a log entry before it is sent. So however often leaders change, a
  producer is asked at most `checks_max` times.
- A check does not store the half message again, as RocketMQ does: all checks name the same log
  position.
- While the disk is nearly full no producer is asked, as its answer would be refused.

This task remembers only what it can derive again: when to look at which half message, and whose it
is.

See also: the answer, which is an ordinary END_TRANSACTION (`end_handler`).

Source: docs/development/protocol/transactions-delays-pop.md; TransactionalMessageServiceImpl.java.
"""

from typing import Final

import structlog
import trio
from attrs import define, evolve, field, frozen

from dledger_py.actors import SupervisedTask
from dledger_py.broker.clients.client_table import ConnectedClient
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.leadership.scheduler import DueList
from dledger_py.broker.produce.half_records import (
    EXPIRED_TOPIC,
    check_body,
    expired_message,
    immunity_ms,
    read_half,
    real_queue,
)
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.topics_and_groups import EnsureTopics
from dledger_py.broker.state.commands.transactions import CheckedTransactions, Verdict
from dledger_py.broker.state.transactions import Half
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.transactions import CheckTransactionState
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, offset_message_id

log = structlog.get_logger()

LOOK_S: Final = 1.0
LOOKED_AT_MAX: Final = 5_000  # half messages per look: some 10 ms of the event loop
FOUND_MAX: Final = 500  # half messages to ask about, or to end, per look
READ_BYTES_MAX: Final = 4 * 1024 * 1024  # records held in memory per look, plus one

EVEN_PAUSES: Final = 5
"""So many checks have the same pause behind them; then each pause is twice the one before."""
PAUSE_GROWTH_MAX: Final = 10


@frozen(kw_only=True)
class CheckTimes:
    """When producers are asked, counted from when the half message was stored."""

    timeout_ms: int = 6_000
    interval_ms: int = 30_000
    checks_max: int = 15
    age_max_ms: int = 72 * 3_600_000

    @classmethod
    def of(cls, config: BrokerConfig) -> "CheckTimes":
        """As the settings say."""
        return cls(
            timeout_ms=config.transaction_timeout_ms,
            interval_ms=config.transaction_check_interval_ms,
            checks_max=config.transaction_check_max,
            age_max_ms=config.transaction_hours_max * 3_600_000,
        )

    def pause_ms(self, checks: int) -> int:
        """How long to wait for an answer after this many checks."""
        growth: int = 2 ** max(0, checks - EVEN_PAUSES)
        return self.interval_ms * min(growth, PAUSE_GROWTH_MAX)

    def due_ms(self, half: Half, immunity_ms: int) -> int:
        """When to look at the half message again, on the clock that stamped it."""
        due_ms = half.stamped_ms + immunity_ms
        if half.checks:
            due_ms = half.checked_ms + self.pause_ms(half.checks)
        return min(due_ms, half.stamped_ms + self.age_max_ms)

    def is_over(self, half: Half, now_ms: int) -> bool:
        """Whether the half message expires instead of being checked again."""
        return half.checks >= self.checks_max or now_ms - half.stamped_ms >= self.age_max_ms


@frozen
class _Known:
    """What the record of a half message says, to read it only once."""

    group: str
    topic: str
    immunity_ms: int


@define(eq=False)
class CheckBack(SupervisedTask):
    """Supervised task: checks the half messages that are due while this member leads."""

    broker: BrokerContext
    _due: DueList[int] = field(factory=DueList, init=False)
    """The log position of each pending half message that was seen."""
    _newest_seen: int = field(default=-1, init=False)
    """The log position of the newest half message that was seen."""
    _known: dict[int, _Known] = field(factory=dict, init=False)
    _looking: trio.Lock = field(factory=trio.Lock, init=False)
    _checks_sent: int = field(default=0, init=False)

    @property
    def times(self) -> CheckTimes:
        """As the settings in force say. Only an age that the group confirms ends a transaction."""
        times = CheckTimes.of(self.broker.config)
        return evolve(times, age_max_ms=self.broker.clock.age_limit_ms(times.age_max_ms))

    def clock_stepped(self) -> None:
        """Compute all due times again in the next look."""
        self._newest_seen = -1

    def _due_ms(self, half: Half, immunity_ms: int) -> int:
        not_in_future = self.broker.clock.not_in_future
        stamped_ms, checked_ms = not_in_future(half.stamped_ms), not_in_future(half.checked_ms)
        corrected = evolve(half, stamped_ms=stamped_ms, checked_ms=checked_ms)
        return self.times.due_ms(corrected, immunity_ms)

    async def work(self) -> None:
        """**Raises** FailStop if the log cannot be read."""
        self._forget()  # after a crash, half messages may be missing from the list
        while True:
            await trio.sleep(LOOK_S)
            await self.look_if_leading()

    async def look_if_leading(self) -> None:
        """One look, after the one that is under way."""
        async with self._looking:
            if not self.broker.leadership.leads:
                self._forget()
            elif not self.broker.disk.refusing:
                await self.look()

    def _forget(self) -> None:
        self._due.clear()
        self._known.clear()
        self._newest_seen = -1

    async def look(self) -> None:
        """Check the half messages that are due, within the limits of one look."""
        self._see_new()
        now_ms = self.broker.now_ms()
        asked: list[tuple[int, Record]] = []
        found = read_bytes = 0
        for _ in range(LOOKED_AT_MAX):
            if found >= FOUND_MAX or read_bytes >= READ_BYTES_MAX:
                break
            position = self._due.pop_due(now_ms)
            if position is None:
                break
            half = self.broker.state.transactions.get(position)
            if half is None:
                self._known.pop(position, None)
                continue
            record = None
            known = self._known.get(position)
            if known is None:
                record = await self._read(position, half)
                known = self._learn(position, record)
            due_ms = self._due_ms(half, known.immunity_ms)
            over = self.times.is_over(half, now_ms)
            if due_ms > now_ms:
                self._due.add(position, due_ms)
            elif not over and not self._producers(known):
                self._due.add(position, now_ms + self.times.interval_ms)
            else:
                record = record or await self._read(position, half)
                found += 1
                read_bytes += half.size
                if self._is_void(position, record):
                    self._roll_back(position)
                elif over:
                    self._expire(position, record)
                else:
                    asked.append((position, record))
        if asked:
            await self._ask(asked)

    def _see_new(self) -> None:
        newest = self._newest_seen
        for position, half in self.broker.state.transactions.newest_first():
            if position <= self._newest_seen:
                break
            newest = max(newest, position)
            self._due.add(position, self._due_ms(half, self.times.timeout_ms))
        self._newest_seen = newest

    async def _read(self, position: int, half: Half) -> Record:
        try:
            return read_half(self.broker.indexed_reader, position, half, nowait=True)
        except BlockingIOError:
            record: Record = await self.broker.environment.host.run_in_thread(
                read_half, self.broker.indexed_reader, position, half, abandon_on_cancel=True
            )
            return record

    def _learn(self, position: int, record: Record) -> _Known:
        properties = props.decode(record.properties)
        known = self._known[position] = _Known(
            group=properties.get(props.PRODUCER_GROUP, ""),
            topic=real_queue(properties)[0],
            immunity_ms=immunity_ms(properties, self.times.timeout_ms),
        )
        return known

    # --- asking ----------------------------------------------------------------------------------

    async def _ask(self, asked: list[tuple[int, Record]]) -> None:
        """Count the checks in the log, then send them."""
        broker = self.broker
        stamped_ms = broker.now_ms()
        positions = tuple(position for position, _record in asked)
        try:
            await broker.proposer.commit(
                CheckedTransactions(stamped_ms=stamped_ms, halves=positions)
            )
        except LedgerError as error:
            log.info("transactions.check_put_off", reason=str(error))
            for position in positions:
                self._due.add(position, stamped_ms + self.times.interval_ms)
            return
        for position, record in asked:
            half = broker.state.transactions.get(position)
            known = self._known.get(position)
            if half is None or known is None:  # it has just ended, or this member stepped down
                self._known.pop(position, None)
                continue
            self._due.add(position, self._due_ms(half, known.immunity_ms))
            client = self._one_of(self._producers(known))
            if client is not None:
                broker.rates.transaction_checks.total += 1
                client.connection.request(
                    self._check(position, half, record), check_body(record, position, half)
                )
        broker.flush()

    def _producers(self, known: _Known) -> tuple[ConnectedClient, ...]:
        """Any client can claim a producer group, and a check shows it the message."""
        clients = self.broker.client_table.producers(known.group)
        return tuple(
            client
            for client in clients
            if not client.connection.closed
            and self.broker.guard.may_publish(client.connection, known.topic)
        )

    def _one_of(self, clients: tuple[ConnectedClient, ...]) -> ConnectedClient | None:
        """Another client each time, as the last one may be the one that does not answer."""
        self._checks_sent += 1
        return clients[self._checks_sent % len(clients)] if clients else None

    def _check(self, position: int, half: Half, record: Record) -> CheckTransactionState:
        properties = props.decode(record.properties)
        unique_id = properties.get(props.UNIQ_KEY)
        return CheckTransactionState(
            tran_state_table_offset=half.queue_offset,
            commit_log_offset=position,
            msg_id=unique_id,
            transaction_id=unique_id,
            offset_msg_id=offset_message_id(record.store_host, position),
            topic=real_queue(properties)[0],
            broker_name=self.broker.config.broker_name,
        )

    # --- halves of deleted topics ----------------------------------------------------------------

    def _is_void(self, position: int, record: Record) -> bool:
        """Whether the topic that the message is meant for was deleted."""
        topic, _queue_id = real_queue(props.decode(record.properties))
        return self.broker.state.deletions.is_void(topic, position)

    def _roll_back(self, position: int) -> None:
        """Roll the half message back, as its topic is gone."""
        broker = self.broker
        if broker.state.transactions.get(position) is None:
            self._known.pop(position, None)
        elif broker.half_messages.ending(position) is not None:
            self._due.add(position, broker.now_ms() + self.times.interval_ms)
        else:
            broker.half_messages.end(position, Verdict.ROLLED_BACK, None, lambda _error: None)
            self._due.add(position, broker.now_ms() + self.times.interval_ms)

    # --- expiry ----------------------------------------------------------------------------------

    def _expire(self, position: int, record: Record) -> None:
        """Store a copy where operators find it, and end the half message."""
        broker = self.broker
        now_ms = broker.now_ms()
        half = broker.state.transactions.get(position)
        if half is None:  # the transaction ended while its record was read
            self._known.pop(position, None)
            return
        if broker.half_messages.ending(position) is not None:
            self._due.add(position, now_ms + self.times.interval_ms)
            return
        if EXPIRED_TOPIC.name not in broker.state.topics:
            topics = EnsureTopics(stamped_ms=now_ms, topics=(EXPIRED_TOPIC,))
            # If this fails, ending the half message fails too, and both are retried.
            broker.proposer.submit(encode_command(topics))

        def done(error: Exception | None) -> None:
            if error is not None:
                self._due.add(position, now_ms + self.times.interval_ms)
                return
            self._known.pop(position, None)
            properties = props.decode(record.properties)
            log.warning(
                "transactions.expired",
                topic=real_queue(properties)[0],
                producer_group=properties.get(props.PRODUCER_GROUP),
                unique_id=properties.get(props.UNIQ_KEY),
                position=position,
            )

        message = expired_message(record, half, now_ms, broker.store_host)
        broker.half_messages.end(position, Verdict.EXPIRED, message, done)
