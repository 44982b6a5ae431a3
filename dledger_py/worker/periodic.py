"""Enqueues the ticks of a periodic job.

A job's topic has two kinds of messages. A *tick* calls the job's function. A *timer* is a delayed
message that is due at the next tick. The worker that receives it enqueues that tick, and sends the
next timer. A *request* is a timer without a delay that starts or repairs the chain.

Invariants:

* Only the brokers' clock decides which ticks are due.
* A tick is sent with its time as the idempotency key. After `CATCH_UP_S`, it is sent only if the
  topic does not have it. Any number of timers may therefore exist for it.
* Keys are forgotten when the job moves to another broker group, so a repair sends no ticks, and a
  tick is sent with a current route.
* A timer from another schedule is ignored if this schedule was in use before that timer's tick.
* A timer is acknowledged only after its ticks and the next timer have been stored.

See also: docs/decisions/periodic-jobs.md.
"""

import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final

import anyio
from attrs import define, evolve, field, frozen

from dledger_py.client import Client, ClientError, Message, open_tasks
from dledger_py.client.worker_consumer import (
    JobOwner,
    broker_time_s,
    refresh_route,
    was_run_early,
    was_sent,
)
from dledger_py.worker.handlers import Handler
from dledger_py.worker.hooks import Hook
from dledger_py.worker.options import checked_name
from dledger_py.worker.periodic_schedules import Schedule
from dledger_py.worker.signatures import Function

logger = logging.getLogger(__name__)

TOPIC_PREFIX: Final = "periodic-"
NAME_CHARACTERS_MAX: Final = 120 - len(TOPIC_PREFIX)
"""A job's consumer group has the name of its topic, and brokers limit that to 120 characters."""

TICK: Final = "tick"
TIMER: Final = "timer"
"""The tags and message groups. Each kind is handled in order, and does not wait for the other."""

CATCH_UP_S: Final = 50 * 60
"""For how long a tick's idempotency key prevents a duplicate. Brokers remember it for an hour, and
the difference allows for a slow send and for the clocks of different broker groups.
"""

CATCH_UP_TICKS_MAX: Final = 60
"""Limits the burst after an outage, but covers a minute of the shortest interval."""

SCHEDULE_PROPERTY: Final = "schedule"
"""The property in which each message names the schedule of its sender."""

REPAIR_INTERVAL_S: Final = 20.0
"""How often workers ask to replace a timer that was purged, or ended by another schedule."""

REQUEST_TIMEOUT_S: Final = 3.0
"""This limits how long a broker group that is down delays a worker's start."""

RETRY_PAUSE_S: Final = 2.0
"""The pause after a failed send."""

TIMER_BACKOFF_S: Final = (RETRY_PAUSE_S, RETRY_PAUSE_S, 5.0, 15.0)
"""The delays of a timer whose sends keep failing. Each failure is logged."""


def topic_of(name: object) -> str:
    """Return the topic of the job *name*. **Raises** TypeError or ValueError."""
    if callable(name):
        raise TypeError('a periodic job needs a name, as in @app.periodic("report", every="1h")')
    if len(name := checked_name("job", name)) > NAME_CHARACTERS_MAX:
        raise ValueError(f"the job name {name!r} has more than {NAME_CHARACTERS_MAX} characters")
    return TOPIC_PREFIX + name


@frozen
class StartRequest:
    """Asks for the ticks since a worker started, in case the job is new. A repair has no body."""

    client_id: str
    uptime_s: float
    """This is a duration, because the worker's clock may be wrong."""


@define(eq=False)
class Scheduler:
    """Sends the ticks and timers of one job."""

    topic: str
    schedule: Schedule
    owner: str | None = None
    _started_at: float = field(init=False, default=0.0)
    """When the worker started, by `time.monotonic`."""
    _log_level: int = field(init=False, default=logging.WARNING)

    def __attrs_post_init__(self) -> None:
        if self.owner is not None and not (isinstance(self.owner, str) and self.owner):
            raise TypeError(f"owner must be a name, as in owner='shop', not {self.owner!r}")

    def handlers(
        self, function: Function, local_names: Mapping[str, Any], **options: Any
    ) -> tuple[Handler, Handler]:
        """Return the handler that calls *function* for the ticks, and the one for the timers."""
        ticks = Handler(
            kind=TICK,
            function=function,
            local_names=local_names,
            name=self.topic,
            topic=self.topic,
            group=self.topic,
            tags=frozenset([TICK]),
            sql=None,
            concurrency=1,
            ordered=True,
            batch=None,
            batch_wait_s=0,
            from_="first",
            job_owner=None if self.owner is None else JobOwner(name=self.owner),
            **options,
        )
        return ticks, evolve(
            ticks,
            kind=TIMER,
            function=self._handle_timer,
            local_names={},
            name=f"{self.topic}.{TIMER}",
            tags=frozenset([TIMER]),
            attempts=None,
            backoff_s=TIMER_BACKOFF_S,
            timeout_s=None,
        )

    async def _handle_timer(
        self, timer: int | StartRequest | None, message: Message, mq: Client
    ) -> None:
        """Enqueue the ticks that are due, and send the timer for the next one."""
        broker_s, started_at = broker_time_s(message), anyio.current_time()
        if not isinstance(timer, int):
            since_s = broker_s if timer is None else self._start_time_s(timer, message, mq)
            now_s, due_s = broker_s, self.schedule.tick_after(since_s)
        elif was_run_early(message):
            await self._run_by_hand(mq, message.message_id, int(broker_s), timer)
            return
        else:
            now_s, due_s = max(broker_s, timer), timer  # The estimated time lags a little.
        if due_s <= now_s and await self._is_owed(mq, message, due_s):
            await refresh_route(mq, self.topic)
            for tick_s in self._ticks_to_enqueue(due_s, now_s):
                key, since = f"{TICK}-{tick_s}", self._as_datetime(tick_s - CATCH_UP_S)
                is_recent = now_s - tick_s < CATCH_UP_S
                if is_recent or not await was_sent(mq, self.topic, TICK, key=key, since=since):
                    await self._send_tick(mq, tick_s, key=key)
        next_s = self.schedule.tick_after(now_s)
        delay_s = max(0.0, next_s - broker_s - (anyio.current_time() - started_at))
        await self._send_timer(mq, next_s, delay=delay_s, key=f"{TIMER}-{next_s}")

    async def _is_owed(self, mq: Client, timer: Message, due_s: int) -> bool:
        """Check whether a tick is in this schedule, or was missed before the schedule changed."""
        if self.schedule.tick_after(due_s - 1) == due_s:
            return True
        if self._own_start_s(timer) < due_s:
            return False
        # This worker may have replaced another one that already had the new schedule.
        topic, queue_id, broker = self.topic, timer.queue.queue_id, timer.queue.broker
        end = await mq.search_offset(topic, queue_id, self._as_datetime(due_s), broker=broker)
        pulled = await mq.pull(topic, queue_id, max(0, end - 1), 1, broker=broker)
        return not any(
            last.queue_offset < end and last.properties.get(SCHEDULE_PROPERTY) == str(self.schedule)
            for last in pulled.messages
        )

    def _own_start_s(self, message: Message) -> float:
        """Return the brokers' time at which this worker started."""
        return broker_time_s(message) - (time.monotonic() - self._started_at)

    def _start_time_s(self, request: StartRequest, message: Message, mq: Client) -> float:
        """Return the brokers' time at which the sender of *request* started."""
        start_s = message.stored_at.timestamp() - request.uptime_s
        if request.client_id != mq.client_id:
            return start_s  # This is late by the duration of the send.
        return min(start_s, self._own_start_s(message))

    async def _run_by_hand(self, mq: Client, timer_id: str, now_s: int, due_s: int) -> None:
        """Enqueue one additional run, and replace the timer that an operator has delivered."""
        await self._send_tick(mq, now_s, key=f"{TICK}-{timer_id}")
        await self._send_timer(mq, due_s, delay=max(0, due_s - now_s), key=f"{TIMER}-{timer_id}")

    async def keep_timer(self, mq: Client, has_tried: anyio.Event) -> None:
        """Ask for a timer when the worker starts, and again for as long as it runs."""
        self._started_at = started_at = time.monotonic()
        while not await self._ask_for_timer(
            mq, StartRequest(mq.client_id, time.monotonic() - started_at), key=None
        ):
            has_tried.set()
            await anyio.sleep(RETRY_PAUSE_S)
        has_tried.set()
        while True:
            await anyio.sleep(REPAIR_INTERVAL_S)
            now_s = time.time()
            # The key of an earlier timer would expire, so a distant tick would collect many.
            if self.schedule.tick_after(now_s) - now_s < CATCH_UP_S:
                await self._ask_for_timer(mq, None, key=f"repair-{now_s // REPAIR_INTERVAL_S:.0f}")

    async def _ask_for_timer(
        self, mq: Client, request: StartRequest | None, *, key: str | None
    ) -> bool:
        try:
            await self._send_timer(mq, request, key=key, timeout_s=REQUEST_TIMEOUT_S)
        except ClientError as error:
            level, self._log_level = self._log_level, logging.DEBUG  # Consumers report outages too.
            logger.log(level, "cannot schedule %s, and will keep trying: %s", self.topic, error)
            return False
        return True

    async def _send_tick(self, mq: Client, tick_s: int, *, key: str) -> None:
        await self._send(mq, TICK, self._as_datetime(tick_s), idempotency_key=key)

    async def _send_timer(
        self, mq: Client, timer: int | StartRequest | None, *, key: str | None, **options: Any
    ) -> None:
        await self._send(mq, TIMER, timer, idempotency_key=key, **options)

    async def _send(self, mq: Client, kind: str, body: object, **options: Any) -> None:
        properties = {SCHEDULE_PROPERTY: str(self.schedule)}
        await mq.send(self.topic, json=body, tag=kind, group=kind, properties=properties, **options)

    def _ticks_to_enqueue(self, due_s: int, now_s: float) -> deque[int]:
        tick_s, ticks = max(due_s - 1, now_s - CATCH_UP_S), deque[int](maxlen=CATCH_UP_TICKS_MAX)
        if self.schedule.tick_after(tick_s) > now_s:  # No tick is recent, so only the newest runs.
            tick_s, ticks = due_s - 1, deque(maxlen=1)
        while (tick_s := self.schedule.tick_after(tick_s)) <= now_s:
            ticks.append(tick_s)
        if not ticks:  # The schedule has changed, and has had no tick that replaces the missed one.
            ticks.append(due_s)
        if self.schedule.tick_after(due_s - 1) < ticks[0]:
            logger.warning(
                "%s skips the ticks that were missed from %s until %s",
                self.topic,
                self._as_datetime(due_s),
                self._as_datetime(ticks[0]),
            )
        return ticks

    def _as_datetime(self, tick_s: int) -> datetime:
        return datetime.fromtimestamp(tick_s, self.schedule.zone)


def timers_hook(schedulers: Sequence[Scheduler]) -> Hook:
    """Return the lifespan that keeps the timers of all of a worker's jobs."""

    async def keep_timers(mq: Client) -> AsyncIterator[None]:
        attempts = {scheduler: anyio.Event() for scheduler in schedulers}
        async with open_tasks() as tasks:
            for scheduler, has_tried in attempts.items():
                tasks.start_soon(scheduler.keep_timer, mq, has_tried)
            for has_tried in attempts.values():
                await has_tried.wait()  # A test may advance the clock as soon as the worker runs.
            yield

    return Hook("lifespan", keep_timers, {})
