"""Lets the pulls on a loaded leader collect the messages of several replication rounds.

A consumer that keeps up would otherwise pull each of its queues once per round, and a pull costs
the broker and the client as much as several messages. Such a pull is therefore *paused*: it is
suspended like a long poll, but new messages do not wake it until the pause ends.

Invariant: A pull is paused at most once, and only if it allows the broker to suspend it.

See also: docs/decisions/replication-rounds.md has the measurements.
"""

from collections.abc import Callable
from typing import Final

import trio
from attrs import define, field

from dledger_py.broker.consume.long_polls import HeldPull, LongPolls
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.message_reader import BYTES_MAX
from dledger_py.remoting.commands.pull import PullMessage
from dledger_py.runtime import reactor

PAUSE_S: Final = 0.005  # Twice as long saves no further CPU time.
ENOUGH_MESSAGES: Final = 32  # This fills a response to Apache's clients.


@define(eq=False)
class PullPacer:
    """Pauses pulls, and ends all current pauses together."""

    _polls: LongPolls
    _queues: ConsumeQueues
    _paused: dict[HeldPull, int] = field(factory=dict, init=False)
    """The offset of each paused pull."""
    _wakeups: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot, init=False)

    def should_pause(self, request: PullMessage, owner: str) -> bool:
        """Check whether an unfiltered pull would get a small response, and may be suspended."""
        topic, queue_id, offset = request.topic, request.queue_id, request.queue_offset
        first, end = self._queues.bounds(topic, queue_id)
        if not first <= offset <= end < offset + min(request.max_msg_nums, ENOUGH_MESSAGES):
            return False
        if offset < end:
            units = self._queues.range(topic, queue_id, offset, ENOUGH_MESSAGES)
            if sum(units.sizes()) >= BYTES_MAX:
                return False
        return self._polls.has_room(owner)

    def pause(self, pull: HeldPull, offset: int) -> None:
        """Pause a pull that has just been suspended."""
        pull.has_match = lambda: False
        self._paused[pull] = offset
        self._wakeups.unpark()

    def end_pauses(self) -> None:
        """Resume the paused pulls that have messages. The others remain ordinary long polls."""
        paused, self._paused = self._paused, {}
        ready_pulls = []
        for pull, offset in paused.items():
            pull.has_match = None
            if not pull.ended and offset < self._queues.next_offset(pull.topic, pull.queue_id):
                ready_pulls.append(pull)
        self._polls.resume(ready_pulls)

    async def run(self, flush: Callable[[], None]) -> None:
        """End the pauses until cancelled, calling `flush` to send the responses."""
        while True:
            if not self._paused:
                await self._wakeups.park()
            await reactor.sleep(PAUSE_S)
            self.end_pauses()
            flush()
