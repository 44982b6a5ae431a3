"""Finds the periods in which one leader has committed everything promptly.

Some promises depend on what only the leader knows, such as the consumer that holds a message. They
can be checked only in such a period.
"""

from collections.abc import Callable
from math import inf

import trio
from attrs import define

from chaos.sim.nodes.members import Member

INTERVAL_S = 0.2
"""A steady leader applies each entry within this time."""

CLOCK_STEP_MAX_S = 0.05


@define(eq=False)
class Steadiness:
    """Observes the leader at regular intervals."""

    leader: Callable[[], Member | None]
    _name: str = ""
    _since_s: float = inf

    def has_led(self, member: str, since_s: float) -> bool:
        """Check whether the member has been a steady leader since this time."""
        return member == self._name and self._since_s <= since_s

    async def run(self) -> None:
        while True:
            member, began_s = self.leader(), trio.current_time()
            if member is None or member.broker is None:
                self._since_s = inf
                await trio.sleep(INTERVAL_S)
                continue
            process, context = member.process, member.broker.context
            before, began_ms = context.ledger.statistics(), context.now_ms()
            await trio.sleep(INTERVAL_S)
            is_running = process is not None and process.alive and not process.tasks.paused
            after = context.ledger.statistics() if is_running else None
            is_steady = (
                before is not None
                and after is not None
                and after.view == before.view
                and after.applied_index >= before.raft.last_index
                and abs((context.now_ms() - began_ms) / 1000 - INTERVAL_S) < CLOCK_STEP_MAX_S
            )
            self._name = member.name
            self._since_s = min(self._since_s, began_s) if is_steady else inf
