"""Expires pops whose invisible time was computed with a fast clock.

If the group's clock is later set back, such a pop would hide its messages for longer than
requested. An ordered pop would also block its queue. To prevent both problems, the pop's invisible
time restarts when the clock is corrected.
"""

from collections.abc import Iterable
from typing import Final

from attrs import define

from dledger_py.broker.leadership.scheduler import Scheduler
from dledger_py.broker.state.commands.pops import ExpirePops, PopHandle
from dledger_py.broker.state.feature_level import LIFECYCLES
from dledger_py.broker.state.pops import GroupQueue, Handle, PopQueue

PAUSE_MS: Final = 1_000
"""How long to wait before retrying a rejected proposal."""

Pop = tuple[GroupQueue, Handle]


@define(eq=False)
class FuturePops(Scheduler[Pop]):
    """Schedules the expiry of each pop whose timestamp is in the future."""

    def all_keys(self) -> Iterable[Pop]:
        state, now_ms = self.broker.state, self.broker.now_ms()
        if not state.feature_level.has(LIFECYCLES):
            return
        for group_queue, queue in state.pops.queues():
            ordered_handles = dict.fromkeys(
                (message.first_offset or 0, message.pop_ms) for message in queue.order.popped()
            )
            for handle in (*queue.checkpoints, *ordered_handles):
                if handle[1] > now_ms:
                    yield group_queue, handle

    def due_ms(self, pop: Pop) -> int | None:
        queue, handle = self.broker.state.pops.get(pop[0]), pop[1]
        pop_ms = handle[1]
        start_ms = self.broker.clock.clamp_timestamp(pop_ms)
        if queue is None or start_ms == pop_ms:
            return None
        invisible_ms = _until_ms(queue, handle) - pop_ms
        # If the deadline precedes the pop's timestamp, it was set after the clock correction.
        return start_ms + invisible_ms if invisible_ms >= 0 else None

    def begin(self, pop: Pop, now_ms: int) -> None:
        if self.due_ms(pop) is None:  # The pop has since been acknowledged or changed.
            self.finish(pop)
            return
        command = ExpirePops(stamped_ms=now_ms, pops=(PopHandle(*pop[0], *pop[1]),))

        def finish(_outcome: object) -> None:
            self.finish(pop, not_before_ms=now_ms + PAUSE_MS)

        self.broker.proposer.propose(command, finish, finish)


def _until_ms(queue: PopQueue, handle: Handle) -> int:
    """Return when the pop's last message becomes visible, or 0 if none is in flight."""
    if (checkpoint := queue.checkpoints.get(handle)) is not None:
        return checkpoint.until_ms
    messages = queue.order.popped()
    return max((message.until_ms for message in messages if message.has_handle(handle)), default=0)
