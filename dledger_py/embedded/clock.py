"""Virtual time: advances the members' wall clock, stopping whenever scheduled work is due.

Invariants:

- The clock is the machine's clock plus an offset that only grows. The monotonic clock, which Raft
  and connections use, is not affected.
- Before each step, all due work has been applied, and clients have had time to react (see
  `reactions`).

See also: docs/decisions/injected-environment.md.
"""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from typing import Final

import anyio
import trio

from dledger_py.broker.app import Broker
from dledger_py.broker.state.group_tags import SUBSCRIBED
from dledger_py.broker.state.names import pop_retry_topic_name
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.client.telemetry.probes import Caller, Watch
from dledger_py.embedded.errors import ClusterError
from dledger_py.embedded.group import POLL_INTERVAL_S, TIMEOUT_S, Group
from dledger_py.embedded.journal import Journal
from dledger_py.embedded.logs import LogSource, logged_as, logger
from dledger_py.embedded.reactions import Reaction, Reactions
from dledger_py.embedded.virtual_time import ClockOffset, log_end, time_controls
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.lite import split_lite_queue_name
from dledger_py.storage.formats import End

CALLER: Final[ContextVar[Caller]] = ContextVar("caller")
"""The application task or thread that made the current call."""

REACTION_TIMEOUT_S: Final = 2.0
CERTAIN_TIMEOUT_S: Final = 10.0  # Long enough for a client to discover a new topic or leader.
ROUND_MAX_S: Final = 0.05  # A longer polling round means that the whole process stalled.
SHORTEST_PAUSE_MS: Final = 1_000  # The shortest delay level.
EXTRA_WAITS_MAX: Final = 3  # Per step. Keeps a stream of delayed messages from stalling the clock.
SPAN_MAX: Final = timedelta(days=3660)  # A delayed message needs two steps per day.
MILLISECOND: Final = timedelta(milliseconds=1)


class Clock:
    """The wall clock of all members. It runs at normal speed unless it is advanced."""

    def __init__(self, group: Group, offset: ClockOffset) -> None:
        self.watch = Watch()
        self.journal = Journal()
        self.missed: set[Reaction] = set()
        """The client reactions that timed out. The clock does not wait for them again."""
        self.holds: list[Callable[[], Awaitable[None]]] = []
        """Waits that must complete before and after every step, regardless of `patience_s`."""
        self._group = group
        self._offset = offset
        self._marks: dict[End, int] = {}
        """The time at which the log reached each position, so that retention can trim a segment."""
        self._awaited_work = 0  # The value of `_finished_work` at the last wait for reactions.
        self._lock = trio.Lock()

    def now(self) -> datetime:
        """Return the members' current time in UTC. This method is thread-safe."""
        return datetime.fromtimestamp(time.time(), UTC) + self._offset.ms * MILLISECOND

    @property
    def ahead_ms(self) -> int:
        """How far this clock is ahead of the machine's clock."""
        return self._offset.ms

    async def advance(
        self,
        span: timedelta = timedelta(0),
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        patience_s: float = REACTION_TIMEOUT_S,
    ) -> None:
        """Advance the clock, and wait until all work that became due has been applied.

        The clock advances by the sum of *span*, *days*, *hours*, *minutes* and *seconds*, and stops
        whenever scheduled work is due. At each stop, it waits up to *patience_s* of real time for
        handlers and for clients in other processes to respond.

        **Raises** TypeError if *span* is not a `timedelta`, ValueError if the total is negative or
        exceeds 10 years, and ClusterError if a majority of the members is not available.
        """
        extra_span = timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds)
        remaining_ms = span_ms(span + extra_span if isinstance(span, timedelta) else span)
        if not patience_s >= 0:
            raise ValueError(f"patience_s must not be negative, got {patience_s}")
        async with self._advancing():
            await self._wait_reactions(patience_s)
            while remaining_ms:
                broker = await self._run_due()
                # Real time also passes, so more work can become due between two steps.
                for _ in range(EXTRA_WAITS_MAX):
                    if (
                        _finished_work(broker) != self._awaited_work
                        and remaining_ms >= SHORTEST_PAUSE_MS
                    ):
                        await self._wait_reactions(patience_s)
                        broker = await self._run_due()
                await self._wait_holds()
                step_ms = _next_due_in_ms(broker, remaining_ms)
                remaining_ms -= step_ms
                if await self._step(broker, step_ms) and remaining_ms >= SHORTEST_PAUSE_MS:
                    await self._wait_reactions(patience_s)
            await self._wait_holds()

    async def wait_for_step(self, limit_ms: int) -> bool:
        """Check whether any work is due within *limit_ms*. If so, wait for clients to react."""
        with logged_as(LogSource("clock")):
            if _next_due_in_ms(await self._run_due(), limit_ms + 1) > limit_ms:
                return False
            await self._wait_reactions(REACTION_TIMEOUT_S)
            return True

    async def advance_to_next(self, limit_ms: int) -> int:
        """Advance the clock to the next deadline within *limit_ms*.

        Return the size of the step in milliseconds, or 0 if no work is due.
        """
        async with self._advancing():
            broker = await self._run_due()
            await self._wait_holds()
            if (step_ms := _next_due_in_ms(broker, limit_ms + 1)) > limit_ms:
                return 0
            await self._step(broker, step_ms)
            return step_ms

    async def wait_arrived(self) -> Broker:
        """Wait until requests from in-process clients are applied, and return the leader."""
        with trio.move_on_after(CERTAIN_TIMEOUT_S):
            while any(self._reactions(await self._leader()).pending_requests()):  # noqa: ASYNC110
                await trio.sleep(POLL_INTERVAL_S)
        await trio.sleep(POLL_INTERVAL_S)  # Let the servers read their sockets.
        with trio.move_on_after(CERTAIN_TIMEOUT_S):
            while await self._is_forwarding():  # noqa: ASYNC110
                await trio.sleep(POLL_INTERVAL_S)
        broker = await self._group.wait_applied()
        self.journal.catch_up(broker.context)
        return broker

    @asynccontextmanager
    async def forgetting_messages(self) -> AsyncIterator[None]:
        """Keep the clock from advancing during a block that deletes all messages."""
        async with self._lock:
            try:
                yield
            finally:
                self.journal, self.missed, self._marks = Journal(), set(), {}

    @asynccontextmanager
    async def _advancing(self) -> AsyncIterator[None]:
        async with self._lock:
            with logged_as(LogSource("clock")):
                try:
                    yield
                finally:
                    for member in self._group.members.values():
                        time_controls(member.broker).selection.pause(set())
                await self._trim()

    async def _step(self, broker: Broker, step_ms: int) -> bool:
        """Advance by *step_ms*, run the due work, and return whether anything happened."""
        context = broker.context
        end = log_end(context)
        self._marks.setdefault(end, context.now_ms())
        # Withhold messages from idle consumers. Otherwise, their prefetched messages would expire
        # at every step.
        time_controls(broker).selection.pause(self._reactions(broker).idle_groups())
        step_end_ms = context.now_ms() + step_ms
        expiring = [queue for queue, until_ms in _tag_expiries(broker) if until_ms <= step_end_ms]
        self._offset.advance(step_ms)
        broker.parts.pop_owners.skip_time(step_ms)
        self.watch.advanced_to_ms = context.now_ms()
        await self._expire_lite_topics(broker)
        blocked_queues = [key for key, queue in context.state.pops.queues() if queue.order.held]
        blocked_queues += expiring
        for member in self._group.members.values():
            if member.is_serving:  # A pop also waits on a follower.
                _wake_blocked_pops(member.broker, blocked_queues)
        return (await self._run_due()).context.ledger.applied_index > end.index or bool(
            blocked_queues
        )

    async def _expire_lite_topics(self, broker: Broker) -> None:
        if broker.context.state.lite_topics.count:
            self.journal.catch_up(broker.context)  # Their offsets are about to be deleted.
            with suppress(LedgerError):  # After a leader change, the next step deletes them.
                await broker.parts.lite_cleanup.current.expire_topics()

    async def _run_due(self) -> Broker:
        """Make the leader run all due work immediately, and return the leader."""
        with trio.move_on_after(TIMEOUT_S):
            while True:
                broker = await self._leader()
                now_ms = broker.context.now_ms()
                await broker.parts.check_back.current.scan_if_leader()
                schedulers = time_controls(broker).schedulers
                for scheduler in schedulers:
                    scheduler.clock_moved()
                if await self._group.wait_applied() is broker and not any(
                    scheduler.has_work(now_ms) for scheduler in schedulers
                ):
                    return broker
        raise ClusterError(f"the scheduled work was not applied within {TIMEOUT_S:g} s")

    async def _wait_holds(self) -> None:
        for hold in tuple(self.holds):
            await hold()

    async def _wait_reactions(self, patience_s: float) -> None:
        await self._wait_holds()
        certain_s = uncertain_s = 0.0
        while True:
            started_s = trio.current_time()
            await trio.sleep(min((certain_s + uncertain_s) / 10, ROUND_MAX_S / 2))  # Back off.
            broker = await self.wait_arrived()
            self._awaited_work = _finished_work(broker)
            if not (expected := set(self._reactions(broker).expected()) - self.missed):
                return
            if any(reaction.certain for reaction in expected) and certain_s < CERTAIN_TIMEOUT_S:
                certain_s += trio.current_time() - started_s
            elif uncertain_s < patience_s:
                uncertain_s += min(trio.current_time() - started_s, ROUND_MAX_S)
            else:
                self.missed |= expected
                logger.info("the clock stopped waiting for %s", expected.pop().text)
                return

    async def _trim(self) -> None:
        # Retention keeps the entries that a member has not acknowledged.
        broker = await self._group.wait_acknowledged()
        self.journal.catch_up(broker.context)
        if (
            trimmed := await time_controls(broker).retention.trim_with_marks(self._marks)
        ) is not None:
            self._marks = {end: ms for end, ms in self._marks.items() if end.index > trimmed.index}
        await self._group.wait_applied()

    async def _is_forwarding(self) -> bool:
        members = self._group.reachable_from(await self._group.wait_leader())
        return any(member.broker.context.leadership.is_relaying for member in members)

    async def _leader(self) -> Broker:
        return (await self._group.wait_leader()).broker

    def _reactions(self, broker: Broker) -> Reactions:
        caller = CALLER.get(None) or anyio.get_current_task()
        return Reactions(broker.context, self.watch, self.journal, caller)


def span_ms(span: object) -> int:
    """Convert *span* to milliseconds.

    **Raises** TypeError if it is not a `timedelta`, and ValueError if it is negative or too long.
    """
    if not isinstance(span, timedelta):
        raise TypeError(
            f"the duration must be a timedelta, not {span!r}; for example, use "
            "timedelta(seconds=30)"
        )
    if not timedelta(0) <= span <= SPAN_MAX:
        raise ValueError(
            f"cannot advance the clock by {span.total_seconds():g} s; the duration must be "
            "between 0 and 10 years"
        )
    return -(-span // MILLISECOND)


def _tag_expiries(broker: Broker) -> Iterator[tuple[GroupQueue, int]]:
    """Yield the retry queues in which messages may wait for an absent tag, and when it expires."""
    context = broker.context
    for group, topic, _tag, until_ms in context.state.group_tags.rows():
        if context.now_ms() < until_ms < SUBSCRIBED and context.client_table.consumer_group(group):
            retries = pop_retry_topic_name(group, topic)
            for queue_id, queue in context.queues.of_topic(retries).items():
                if context.state.offsets.get(group, retries, queue_id) != queue.next_offset:
                    yield (group, retries, queue_id), until_ms


def _wake_blocked_pops(broker: Broker, queues: list[GroupQueue]) -> None:
    for group, topic, queue_id in queues:
        if lite_name := split_lite_queue_name(topic):
            broker.parts.lite_clients.add_candidate(*lite_name, group)
        else:
            broker.context.held_pops.wake_unblocked(group, topic, queue_id)
    broker.parts.lite_clients.wake()


def _finished_work(broker: Broker) -> int:
    return sum(scheduler.finished for scheduler in time_controls(broker).schedulers)


def _next_due_in_ms(broker: Broker, limit_ms: int) -> int:
    """Return the milliseconds until more work is due, clamped to the range 1 to *limit_ms*."""
    now_ms = broker.context.now_ms()
    times_ms = [
        scheduler.due.first()[0] for scheduler in time_controls(broker).schedulers if scheduler.due
    ]
    if (check_ms := time_controls(broker).check_back.next_check_ms()) is not None:
        times_ms.append(check_ms)
    times_ms += [until_ms for _queue, until_ms in _tag_expiries(broker)]
    unblock_times_ms = (
        until_ms
        for _key, queue in broker.context.state.pops.queues()
        for until_ms in queue.order.unblock_times_ms()
    )
    times_ms += [until_ms for until_ms in unblock_times_ms if until_ms > now_ms]
    return max(1, min([limit_ms, *(due_ms - now_ms for due_ms in times_ms)]))
