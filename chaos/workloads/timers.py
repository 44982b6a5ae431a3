"""Sends delayed messages with delay levels or delivery times, and recalls some of them."""

from itertools import count
from random import Random

import trio
from attrs import define, field

from chaos.checkers.history import Outcome, Recalled, Timed
from chaos.checkers.timers import TOPIC
from chaos.workloads.attempts import SingleAttemptClient, now_ms
from dledger_py.remoting.commands.send import RecallMessage
from dledger_py.remoting.wire import properties as props

QUEUES = 2
SEND_INTERVAL_S = 0.02
LEVELS_MS = {1: 1_000, 2: 5_000}
SHORT_DELAY_RANGE_MS = (200, 4_000)
LONG_DELAY_RANGE_MS = (21_000, 26_000)
"""A message that is due in more than 20 s waits in an outer ring of the timer wheel, and is later
moved to the inner ring.
"""
ATTEMPTS_MAX = 100  # Enough to outlast any election.
RECALL_FRACTION = 0.25  # The fraction of recallable messages to recall.
LATE_RECALL_WINDOW_MS = 40


@define(eq=False, kw_only=True)
class TimerWorkload:
    """The producer of delayed messages, which sends one message at a time."""

    attempts: SingleAttemptClient
    far: bool
    """Whether some delays are long enough to use an outer ring of the timer wheel."""
    random: Random = field(factory=lambda: Random(7))

    async def run(self, stopped: trio.Event) -> None:
        """Send messages until `stopped` is set, and return after the last recall has completed."""
        async with trio.open_nursery() as recall_nursery:
            for number in count():
                if stopped.is_set():
                    return
                await self._send(number, recall_nursery)
                await trio.sleep(SEND_INTERVAL_S)

    async def _send(self, number: int, recall_nursery: trio.Nursery) -> None:
        brokers = self.attempts.brokers
        broker = brokers[number % len(brokers)]
        timed, properties = self._timed(f"timed-{number:06d}", broker, number)
        self.attempts.recorder.add(timed)
        unique_id = self.attempts.ids.make()
        for _ in range(ATTEMPTS_MAX):
            attempt = await self.attempts.send(
                TOPIC,
                broker,
                timed.queue_id,
                timed.value,
                unique_id=unique_id,
                properties=properties,
            )
            if attempt.outcome is not Outcome.UNKNOWN:
                break
            await trio.sleep(SEND_INTERVAL_S)
        if attempt.reply is None:
            return
        handle = attempt.reply.header.recall_handle
        if handle is not None and self.random.random() < RECALL_FRACTION:
            recall_nursery.start_soon(self._recall, timed, broker, handle)

    def _timed(self, value: str, broker: str, number: int) -> tuple[Timed, dict[str, str]]:
        """Choose a delay, and return the corresponding event and message properties."""
        now = now_ms()
        level, exact = 0, False
        match number % 6:
            case 0 | 1 as kind:
                level = kind + 1
                delay_ms, properties = LEVELS_MS[level], {props.DELAY: str(level)}
            case 2:
                delay_ms = 1_000 * self.random.randint(1, 4)
                properties = {props.TIMER_DELAY_SEC: str(delay_ms // 1_000)}
            case 3:
                delay_ms = self.random.randint(*SHORT_DELAY_RANGE_MS)
                properties = {props.TIMER_DELAY_MS: str(delay_ms)}
            case kind:
                delay_ms = self.random.randint(
                    *(LONG_DELAY_RANGE_MS if self.far and kind == 4 else SHORT_DELAY_RANGE_MS)
                )
                properties, exact = {props.TIMER_DELIVER_MS: str(now + delay_ms)}, True
        timed = Timed(
            value=value,
            broker=broker,
            queue_id=self.random.randrange(QUEUES),
            earliest_ms=now + delay_ms,
            level=level,
            exact=exact,
        )
        return timed, properties

    async def _recall(self, timed: Timed, broker: str, handle: str) -> None:
        """Recall the message, often just before it is due and sometimes too late."""
        remaining_ms = timed.earliest_ms - now_ms()
        before_ms = self.random.choice((LATE_RECALL_WINDOW_MS, remaining_ms)) * self.random.random()
        await trio.sleep(max(0, remaining_ms - before_ms) / 1000)
        request = RecallMessage(topic=TOPIC, recall_handle=handle, broker_name=broker)
        attempt = await self.attempts.call(TOPIC, broker, request)
        self.attempts.recorder.add(Recalled(value=timed.value, outcome=attempt.outcome))
