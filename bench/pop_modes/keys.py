"""Measures order per message group: many slow handlers share a single queue.

The queue contains a backlog whose messages rotate through the keys. Three consumer groups consume
it in turn, using the Python client: one in order per queue, one in order per message group, and one
whose handler always fails for one key.
"""

import math
from typing import Final

import trio
from attrs import define, field

from bench.cluster import Bench
from bench.errors import LoadFailed
from bench.load import FIRST_OPAQUE, numbered_send
from bench.runner import Run
from dledger_py.client import PopConsumer, connect
from dledger_py.client.pop.options import OrderBy
from dledger_py.remoting.wire import properties as props

TOPIC: Final = "Keys"
KEYS: Final = 1_000
HANDLERS: Final = 64
HANDLER_S: Final = 0.05
IDEAL_PER_S: Final = HANDLERS / HANDLER_S

WARM_UP_S: Final = 1.0
MEASURED_S: Final = 10.0
MEASURED_S_MIN: Final = 1.0
"""The handlers finish in waves, so the rate of a shorter period would be off by more than 5%."""

SHARE_MIN: Final = 0.8
LOSS_MAX: Final = 0.05


@define
class OrderCheck:
    """Checks that each key's messages are handled one at a time, in order and without gaps.

    Messages are numbered from 0, and a message's key is its number modulo `KEYS`.
    """

    violations: int = 0
    _next_numbers: list[int] = field(factory=lambda: list(range(KEYS)))
    _busy_keys: set[int] = field(factory=set)

    def start(self, number: int) -> None:
        key = number % KEYS
        self.violations += key in self._busy_keys or number != self._next_numbers[key]
        self._busy_keys.add(key)

    def finish(self, number: int, *, succeeded: bool) -> None:
        self._busy_keys.discard(number % KEYS)
        if succeeded:
            self._next_numbers[number % KEYS] = number + KEYS


@define(kw_only=True)
class _Handlers:
    """The handlers of one consumer group."""

    failing_key: int | None = None
    order: OrderCheck = field(factory=OrderCheck)
    successes: int = 0
    failures: int = 0

    async def measure(self, bench: Bench, group: str, order_by: OrderBy, seconds: float) -> float:
        """Consume the backlog, and return the successes per second after the warm-up."""
        async with (
            connect(bench.cluster.namesrv_address) as mq,
            mq.pop_consumer(
                group, TOPIC, concurrency=HANDLERS, ordered=True, order_by=order_by
            ) as messages,
            trio.open_nursery() as nursery,
        ):
            for _ in range(HANDLERS):
                nursery.start_soon(self._handle, messages)
            await trio.sleep(WARM_UP_S)
            start_s, before = trio.current_time(), self.successes
            await trio.sleep(seconds)
            per_s = (self.successes - before) / (trio.current_time() - start_s)
            messages.stop()
        if not per_s:
            raise LoadFailed(f"consumer group {group!r} handled no messages in {seconds:g} s")
        return per_s

    async def _handle(self, messages: PopConsumer) -> None:
        async for message in messages:
            number = int(message.body) - FIRST_OPAQUE
            succeeded = number % KEYS != self.failing_key
            self.order.start(number)
            await trio.sleep(HANDLER_S)
            self.order.finish(number, succeeded=succeeded)
            if succeeded:
                self.successes += 1
                message.ack()
            else:
                self.failures += 1
                message.nack()


async def measure(run: Run, bench: Bench) -> None:
    report, seconds = run.report, max(MEASURED_S_MIN, MEASURED_S * run.scale)
    table = report.table(
        f"One queue, {KEYS:,} keys, {HANDLERS} handlers of {HANDLER_S * 1000:g} ms",
        "Order | Rate (messages/s) | Share of the ideal rate (%) | Failures",
    )
    await bench.create_topic(TOPIC, queues=1, attributes="+message.type=FIFO")
    templates = [numbered_send(TOPIC, {props.SHARDING_KEY: f"key-{key}"}) for key in range(KEYS)]
    await bench.fill(templates, math.ceil(IDEAL_PER_S * (WARM_UP_S + seconds)) + KEYS)
    by_queue, by_key, failing = _Handlers(), _Handlers(), _Handlers(failing_key=0)

    per_s = await by_queue.measure(bench, "by-queue", "queue", seconds / 4)
    table.add("per queue", per_s, per_s / IDEAL_PER_S, 0)
    per_s = await by_key.measure(bench, "by-key", "message_group", seconds)
    table.add("per message group", per_s, per_s / IDEAL_PER_S, 0)
    report.goal(
        "order per message group",
        f"{per_s / IDEAL_PER_S:.1%}",
        goal=f"at least {SHARE_MIN:.0%}",
        is_met=per_s >= SHARE_MIN * IDEAL_PER_S,
    )
    others_per_s = await failing.measure(bench, "failing", "message_group", seconds)
    table.add("one key fails", others_per_s, others_per_s / IDEAL_PER_S, failing.failures)
    change = others_per_s / per_s - 1
    report.goal(
        "other keys, while one key fails",
        f"{change:+.1%}",
        goal=f"a loss of less than {LOSS_MAX:.0%}",
        is_met=change > -LOSS_MAX and failing.failures > 0,
    )
    runs = (by_queue, by_key, failing)
    violations = sum(handlers.order.violations for handlers in runs)
    report.goal(
        "deliveries out of order",
        f"{violations:,} of {sum(handlers.successes + handlers.failures for handlers in runs):,}",
        goal="none",
        is_met=not violations,
    )
