"""The first step of a planned stop: hands leadership over, so that the group needs no election.

The supervisor starts this task last and so stops it first, while all other parts still work. A
process that leads several groups hands them over side by side.

From this step on, the probes fail. Behind a load balancer the member then serves for another
`drain_ms`, so that no new connection arrives at a closed port.

See also: the next step, which closes the connections of clients (`listening`).
"""

from typing import Final, Never

import structlog
import trio
from attrs import define

from dledger_py.actors import Child, Inbox
from dledger_py.broker.context import BrokerContext
from dledger_py.ledger.errors import LedgerError

log = structlog.get_logger()

HANDOVER_S: Final = 2.5  # then the process stops all the same, and the group elects a leader
SLACK_S: Final = 1.0  # until the supervisor cancels this task, which ends by itself before


def handover_child(members: tuple[BrokerContext, ...]) -> Child[Never]:
    """The task for the members of one process."""
    grace_s = max(map(_drain_s, members)) + 2 * HANDOVER_S + SLACK_S
    return Child("handover", lambda: LeadershipHandover(members), grace_s=grace_s)


@define(eq=False)
class LeadershipHandover:
    """Waits for the stop, then hands over what this process leads."""

    members: tuple[BrokerContext, ...]

    async def run(self, inbox: Inbox[Never]) -> None:
        for member in self.members:
            member.stopping = False  # a restart of other tasks also stops this one
        inbox.ready()
        await inbox.wait_closed()
        async with trio.open_nursery() as nursery:
            for member in self.members:
                member.stopping = True
                nursery.start_soon(_leave, member)


def _drain_s(member: BrokerContext) -> float:
    return member.config.drain_ms / 1000 if member.config.stable_address else 0.0


async def _leave(member: BrokerContext) -> None:
    drained_at = trio.current_time() + _drain_s(member)
    await _hand_over(member)
    if trio.current_time() < drained_at:
        await trio.sleep_until(drained_at)
        await _hand_over(member)  # a preferred leader may have become the leader again


async def _hand_over(member: BrokerContext) -> None:
    successor = member.ledger.best_successor()
    if successor is None:
        return
    group = member.config.broker_name
    try:
        with trio.move_on_after(HANDOVER_S):
            await member.leadership.hand_over(successor)
            log.info("broker.handed_over", group=group, successor=successor)
    except LedgerError as error:
        log.info("broker.not_handed_over", group=group, successor=successor, reason=str(error))
