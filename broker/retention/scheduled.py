"""Finds out for which topics the delay queues hold messages, and releases the purged ones.

A purge, a recall or the deletion of a topic does not visit the delayed messages. They keep their
space until they are due, unless this module marks them as moved, which it does for a filling disk.

Invariant: Only messages that `delay.deliveries` would drop are released.
"""

from collections import Counter
from contextlib import suppress

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.jobs.waiting_jobs import QUEUE_RANGES_MAX, RANGES_MAX
from dledger_py.broker.message_states.delayed import destination
from dledger_py.broker.state.commands.delays import encode_move
from dledger_py.broker.state.moves import Move
from dledger_py.broker.state.needs import Range
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.broker.store.message_reader import MESSAGES_MAX
from dledger_py.broker.store.queue_scans import read_properties
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.router import Refused

Target = tuple[str, str]
"""(destination topic, original topic). The original topic is empty, except for a retry."""


@define(eq=False)
class Scheduled:
    """Reads the delay queues again only after a purge or a deletion, or if their size changes."""

    broker: BrokerContext
    _sizes: Counter[Target] = field(factory=Counter, init=False)
    _read_at: tuple[int, int] = field(default=(-1, 0), init=False)
    """The number of the last purge or deletion, and the total size, at the last complete read."""

    async def shares(self, total_bytes: int) -> dict[Target, float]:
        """Return each destination's share of the delayed messages, which hold `total_bytes`."""
        state = self.broker.state
        purge, (last_purge, last_bytes) = state.moves.recall_count_at_last_deletion, self._read_at
        if purge != last_purge or abs(total_bytes - last_bytes) > last_bytes // 4:
            sizes, is_complete = Counter[Target](), False
            with suppress(Refused):  # A trim, an unreadable chunk or an election has interfered.
                for topic in sorted(DELAY_TOPICS):
                    for queue_id in list(state.queues.queue_ids(topic)):
                        await self._release(
                            topic, queue_id, await self._read(topic, queue_id, sizes)
                        )
                is_complete = True
            self._sizes, self._read_at = sizes, (purge if is_complete else -1, total_bytes)
        return {target: size / self._sizes.total() for target, size in self._sizes.items()}

    async def _read(self, topic: str, queue_id: int, sizes: Counter[Target]) -> list[Range]:
        """Add the waiting messages to `sizes`, and return the ranges of those that are dropped."""
        broker, state, yielder = self.broker, self.broker.state, Yielder()
        dropped: list[Range] = []
        bounds = broker.queues.bounds(topic, queue_id)
        for offset, end in state.moves.waiting(topic, queue_id, bounds):
            while units := broker.queues.range(topic, queue_id, offset, MESSAGES_MAX).before(end):
                for number, message in enumerate(await read_properties(broker, units)):
                    position, size_bytes = units.location(number)
                    first, offset = offset, units.offsets[number] + 1
                    if target := destination(state, position, message):
                        sizes[target.topic, target.origin] += size_bytes
                    elif dropped and dropped[-1][1] == first:
                        dropped[-1] = dropped[-1][0], offset
                    else:
                        dropped.append((first, offset))
                await yielder.step(10 * len(units))
        return dropped

    async def _release(self, topic: str, queue_id: int, dropped: list[Range]) -> None:
        """Mark the longest ranges as moved. Half of the limits remains for single jobs."""
        moves = self.broker.state.moves
        count = min(
            QUEUE_RANGES_MAX // 2 - len(moves.ranges_ahead(topic, queue_id)),
            RANGES_MAX // 2 - len(moves.moved_ahead()),
        )
        for first, end in sorted(dropped, key=lambda part: part[0] - part[1]):
            if moves.waiting(topic, queue_id, (first - 1, end + 1)) == [(first - 1, end + 1)]:
                if count <= 0:
                    continue
                count -= 1
            move = Move(
                stamped_ms=self.broker.now_ms(),
                topic=topic,
                queue_id=queue_id,
                first_offset=first,
                next_offset=end,
                soonest_ms=0,
                latest_ms=0,
                recalls_seen=moves.recalls_count,
            )
            await self.broker.proposer.apply(encode_move(move, ()))
