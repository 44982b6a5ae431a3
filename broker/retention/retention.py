"""Trims the oldest messages: the leader decides what goes, and all members carry it out alike.

From time to time the leader checks how far back its log reaches. Entries may go, in whole segment
files, if they are older than `retention_hours` or make the log longer than `retention_bytes`. The
decision is an entry of the log like any other (`TrimLog`): it says where each queue begins from
then on, and each member drops the entries as soon as it has a snapshot that does not need them
(`Ledger.trim`).

Invariants:
- A voter or learner that is behind holds the log back, by at most `HELD_BYTES_MAX`. Beyond that the
  leader trims what the member still needs and logs a warning; the member gets a copy of the log and
  the state once it is back.
- A delayed message holds the log back until it is moved, which happens at least twice a day; a half
  message until its transaction ends, at the latest at `transaction_hours_max`; a popped message
  until it is acknowledged or moved.
- Ages are measured in group time, and only as far as a majority confirms them
  (`GroupClock.age_limit_ms`). One member's wall clock therefore cannot make messages expire.
- A file expires only after all earlier files have, whatever its own stamps say.

See also: reading from the beginning of the log (`consume.pulling`), dropping files
(`ledger.snapshotter`).
"""

from collections.abc import Mapping
from typing import Final, Protocol

import structlog
import trio
from attrs import define, field, frozen

from dledger_py.actors import SupervisedTask
from dledger_py.broker.clock.group_clock import SKEW_MAX_MS
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.deliveries import Deliveries
from dledger_py.broker.pop.redelivery import Redelivery
from dledger_py.broker.retention.unread_losses import Losses, UnreadLosses
from dledger_py.broker.state.commands.log import QueueStart, TrimLog
from dledger_py.broker.store.entry_times import EntrySource, stamp_behind
from dledger_py.ledger.errors import LedgerError
from dledger_py.storage.formats import End

log = structlog.get_logger()

LOOK_S: Final = 10.0
"""Between two checks (RocketMQ: 10 s)."""

HELD_BYTES_MAX: Final = 1 << 30
"""How much longer than wanted the log may get for a member that is behind."""

QUEUES_MAX: Final = 100
"""Looked up for one command: each takes a binary search in a file, on the event loop."""


class Boundaries(EntrySource, Protocol):
    """What retention reads of the log: where it could begin instead, and its entries there."""

    @property
    def boundaries(self) -> tuple[End, ...]: ...
    @property
    def start(self) -> End: ...
    @property
    def end_position(self) -> int: ...


@frozen(kw_only=True)
class RetentionLimits:
    """What the log keeps. 0 of either: no limit."""

    age_ms: int
    bytes: int


def choose(
    boundaries: tuple[End, ...],
    end_position: int,
    stamps: Mapping[int, int],
    limits: RetentionLimits,
    now_ms: int,
) -> End | None:
    """The furthest boundary up to which entries may go; None if none may.

    `stamps` has, by index, the time of the first entry behind a boundary, as far as it was looked
    up: all entries before it are older. A stamp in the future came from a wrong clock. It says
    nothing about the age, so the next boundary decides.
    """
    chosen = None
    expired_so_far = limits.age_ms > 0
    for boundary in boundaries:
        too_long = limits.bytes > 0 and end_position - boundary.position >= limits.bytes
        stamp_ms = stamps.get(boundary.index)
        too_old = False
        if stamp_ms is not None and stamp_ms <= now_ms + SKEW_MAX_MS:
            too_old = expired_so_far = expired_so_far and now_ms - stamp_ms >= limits.age_ms
        if too_long or too_old:
            chosen = boundary
    return chosen


def held_back(boundaries: tuple[End, ...], chosen: End, needed_index: int) -> End | None:
    """The furthest boundary up to `chosen` that leaves every member what it needs; None if there is
    none. `needed_index` is the last entry that the member furthest behind has."""
    fitting = [b for b in boundaries if b.index <= min(chosen.index, needed_index)]
    return fitting[-1] if fitting else None


@define(eq=False)
class Retention(SupervisedTask):
    """Checks while this member leads, and proposes."""

    broker: BrokerContext
    deliveries: Deliveries
    redelivery: Redelivery
    losses: UnreadLosses
    _stamps: dict[int, int] = field(factory=dict, init=False)
    _asked: trio.Event = field(factory=trio.Event, init=False)

    async def work(self) -> None:
        while True:
            with trio.move_on_after(LOOK_S):
                await self._asked.wait()
            self._asked = trio.Event()
            if self.broker.leadership.leads:
                await self.look()

    def look_soon(self) -> None:
        """Have `look` run at once instead of at the next regular check."""
        self._asked.set()

    async def look(self) -> End | None:
        """Apply the retention limits, and return the position up to which the log was trimmed."""
        of = self.broker.ledger.log
        boundaries = of.boundaries
        await self._read_stamps(of, boundaries)
        return await self._trim_at_best(boundaries, self._stamps)

    async def _trim_at_best(
        self, boundaries: tuple[End, ...], stamps: Mapping[int, int]
    ) -> End | None:
        """Trim the log at the latest boundary that the limits allow, if there is one."""
        of = self.broker.ledger.log
        now_ms = self.broker.now_ms()
        chosen = choose(boundaries, of.end_position, stamps, self.limits, now_ms)
        if chosen is not None:
            chosen = self._keep_needed_messages(boundaries, chosen)
        if chosen is not None:
            chosen = self._keep_for_peers(of, boundaries, chosen)
        if chosen is None:
            return None
        try:
            await self._trim(chosen)
        except LedgerError as error:
            log.info("retention.put_off", reason=str(error))  # the next check tries again
            return None
        log.info("retention.trimmed", index=chosen.index, position=chosen.position)
        return chosen

    async def _read_stamps(self, of: Boundaries, boundaries: tuple[End, ...]) -> None:
        if not self.limits.age_ms:
            return
        known = self._stamps
        self._stamps = {b.index: known[b.index] for b in boundaries if b.index in known}
        for boundary in boundaries:
            if boundary.index in known:
                continue
            stamp_ms = await self.broker.run_in_thread(stamp_behind, of, boundary.index)
            if stamp_ms is None:
                return  # the log ends there; the rest is younger still
            self._stamps[boundary.index] = stamp_ms
            if -SKEW_MAX_MS <= self.broker.now_ms() - stamp_ms < self.limits.age_ms:
                return

    def _keep_needed_messages(self, boundaries: tuple[End, ...], chosen: End) -> End | None:
        needed = self._first_needed_position()
        if needed is None or needed >= chosen.position:
            return chosen
        log.info("retention.waits_for_messages", needs_from=needed)
        fitting = [boundary for boundary in boundaries if boundary.position <= needed]
        return fitting[-1] if fitting else None

    def _first_needed_position(self) -> int | None:
        """The log position of the first message that is still to be delivered or acknowledged, or
        whose transaction has not ended; None if there is none."""
        positions = (
            self.deliveries.first_needed_position(),
            self.redelivery.first_needed_position(),
            self.broker.state.transactions.lowest_position(),
        )
        return min((position for position in positions if position is not None), default=None)

    @property
    def limits(self) -> RetentionLimits:
        """What the settings in force say."""
        config = self.broker.config
        age_ms = config.retention_hours * 3_600_000
        return RetentionLimits(
            age_ms=age_ms and self.broker.clock.age_limit_ms(age_ms), bytes=config.retention_bytes
        )

    def _keep_for_peers(
        self, of: Boundaries, boundaries: tuple[End, ...], chosen: End
    ) -> End | None:
        name, needed_index = self.broker.ledger.furthest_behind()
        if needed_index >= chosen.index:
            return chosen
        if chosen.position - of.start.position > HELD_BYTES_MAX:
            log.warning("retention.passed_a_member", member=name, needs_from=needed_index + 1)
            return chosen
        log.info("retention.waits_for_a_member", member=name, needs_from=needed_index + 1)
        return held_back(boundaries, chosen, needed_index)

    async def _trim(self, chosen: End) -> None:
        """Commit where the queues begin; the last command drops the entries."""
        readers, lost = await self.losses.find_readers(), Losses()
        starts: list[QueueStart] = []

        async def commit(index: int) -> None:
            unread = self.losses.count(readers, starts)
            await self._commit(index, chosen, starts)
            lost.update(unread)
            starts.clear()

        try:
            for number, (topic, queue_id) in enumerate(self.broker.state.queues.all(), 1):
                first = self.broker.queues.first_at(topic, queue_id, chosen.position)
                if first > self.broker.state.queues.min_offset(topic, queue_id):
                    starts.append((topic, queue_id, first))
                if number % QUEUES_MAX == 0:
                    if starts:  # before other tasks run, which may replace a topic
                        await commit(0)
                    await trio.lowlevel.checkpoint()
            await commit(chosen.index)
        finally:
            self.losses.report(lost)

    async def _commit(self, index: int, chosen: End, starts: list[QueueStart]) -> None:
        command = TrimLog(
            stamped_ms=self.broker.now_ms(),
            index=index,
            position=chosen.position,
            queues=tuple(starts),
        )
        await self.broker.proposer.commit(command)
