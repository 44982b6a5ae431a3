"""Expires pops whose invisible time was computed with a fast clock.

If the group's clock is later set back, such a pop would hide its messages for longer than
requested. An ordered pop would also block its queue. To prevent both problems, the pop's invisible
time restarts when the clock is corrected.
"""

from collections.abc import Iterable
from typing import Final

from attrs import define

from dledger_py.broker.leadership.scheduler import Scheduler
from dledger_py.broker.state.commands.pops import ExpirePops
from dledger_py.broker.state.handles import PopHandle, PopId
from dledger_py.broker.state.pops import PopQueue

PAUSE_MS: Final = 1_000
"""How long to wait before retrying a rejected proposal."""


@define(eq=False)
class FuturePops(Scheduler[PopHandle]):
    """Schedules the expiry of each pop whose timestamp is in the future."""

    def all_keys(self) -> Iterable[PopHandle]:
        state, now_ms = self.broker.state, self.broker.now_ms()
        for group_queue, queue in state.pops.queues():
            ordered_ids = dict.fromkeys(
                PopId(message.first_offset or 0, message.pop_ms) for message in queue.order.popped()
            )
            for pop_id in (*queue.checkpoints, *ordered_ids):
                if pop_id.pop_ms > now_ms:
                    yield PopHandle(*group_queue, *pop_id)

    def due_ms(self, pop: PopHandle) -> int | None:
        queue, pop_ms = self.broker.state.pops.get(pop.group_queue), pop.pop_ms
        start_ms = self.broker.clock.clamp_timestamp(pop_ms)
        if queue is None or start_ms == pop_ms:
            return None
        invisible_ms = _until_ms(queue, pop.pop_id) - pop_ms
        # If the deadline precedes the pop's timestamp, it was set after the clock correction.
        return start_ms + invisible_ms if invisible_ms >= 0 else None

    def begin(self, pop: PopHandle, now_ms: int) -> None:
        if self.due_ms(pop) is None:  # The pop has since been acknowledged or changed.
            self.finish(pop)
            return
        command = ExpirePops(stamped_ms=now_ms, pops=(pop,))

        def finish(_outcome: object) -> None:
            self.finish(pop, not_before_ms=now_ms + PAUSE_MS)

        self.broker.proposer.propose(command, self.guarded(finish), self.guarded(finish))


def _until_ms(queue: PopQueue, pop_id: PopId) -> int:
    """Return when the pop's last message becomes visible, or 0 if none is in flight."""
    if (checkpoint := queue.checkpoints.get(pop_id)) is not None:
        return checkpoint.until_ms
    messages = queue.order.popped()
    return max((message.until_ms for message in messages if message.is_from(pop_id)), default=0)
