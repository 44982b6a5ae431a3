"""Avoids an election by transferring leadership at the start of a graceful shutdown.

The supervisor starts this task last and therefore stops it first, while all other components are
still running. If a process leads several broker groups, the transfers run concurrently.

The member's health probes start failing when the shutdown begins. A member behind a load balancer
keeps serving for another `drain_ms`, so that no new connection arrives at a closed port. Some
load balancers close its connections meanwhile, so it first responds to the pulls that it holds.

See also: `client_listener` performs the next step, which is to close the client connections.
"""

from typing import Final, Never

import structlog
import trio
from attrs import define

from dledger_py.actors import Child, Inbox
from dledger_py.broker.context import BrokerContext
from dledger_py.ledger.errors import LedgerError

log = structlog.get_logger()

HANDOVER_TIMEOUT_S: Final = 2.5
"""After this, the process stops anyway and the group elects a leader."""
SHUTDOWN_MARGIN_S: Final = 1.0  # Lets the task finish before the supervisor would cancel it.


def handover_child(members: tuple[BrokerContext, ...]) -> Child[Never]:
    """Return the supervisor child that transfers leadership for the members of one process."""
    grace_s = max(map(_drain_s, members)) + 2 * HANDOVER_TIMEOUT_S + SHUTDOWN_MARGIN_S
    return Child("handover", lambda: LeadershipHandover(members), grace_s=grace_s)


@define(eq=False)
class LeadershipHandover:
    """Waits for shutdown, and then transfers leadership in every group that this process leads."""

    members: tuple[BrokerContext, ...]

    async def run(self, inbox: Inbox[Never]) -> None:
        inbox.ready()
        await inbox.wait_closed()
        async with trio.open_nursery() as nursery:
            for member in self.members:
                member.stopping = True
                if _drain_s(member):
                    member.long_polls.end_all()
                    member.flush()
                nursery.start_soon(_hand_over_and_drain, member)


def _drain_s(member: BrokerContext) -> float:
    return member.config.drain_ms / 1000 if member.config.stable_address else 0.0


async def _hand_over_and_drain(member: BrokerContext) -> None:
    drain_deadline = trio.current_time() + _drain_s(member)
    await _hand_over(member)
    if trio.current_time() < drain_deadline:
        await trio.sleep_until(drain_deadline)
        # If this member is the preferred leader, it may have regained leadership in the meantime.
        await _hand_over(member)


async def _hand_over(member: BrokerContext) -> None:
    successor = member.ledger.best_successor()
    if successor is None:
        return
    group = member.config.broker_name
    try:
        with trio.move_on_after(HANDOVER_TIMEOUT_S):
            await member.leadership.hand_over(successor)
            log.info("broker.handed_over", group=group, successor=successor)
    except LedgerError as error:
        log.info("broker.not_handed_over", group=group, successor=successor, reason=str(error))
