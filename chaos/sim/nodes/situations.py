"""The legal but awkward situations in which a run may start.

- W36: A situation that a run has drawn has really occurred (checked in `settling`).
"""

from collections.abc import Callable, Sequence
from random import Random

import trio
from attrs import define, field

from chaos.sim.nodes.members import CLIENT_PORT, STANDBY_SITE, Member, address_of
from chaos.sim.nodes.network import Address, Network
from dledger_py.broker.app import Broker
from dledger_py.broker.monitoring.readiness import why_not_ready
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.feature_level import GAPS
from dledger_py.client.transport.addresses import parse_address
from dledger_py.ledger.machine import LOSS_COMMAND
from dledger_py.terms import MAIN_SITE

BALANCERS = {MAIN_SITE: "n99", STANDBY_SITE: "n100"}
"""The name of each site's load balancer, which clients dial as if it were a member."""

POLL_INTERVAL_S = 0.05


def stable_address_of(site: str) -> str:
    return f"{address_of(BALANCERS[site])}:{CLIENT_PORT}"


@define(eq=False)
class LoadBalancer:
    """Serves a site's stable address, and passes each connection to a follower if it can."""

    members: Sequence[Member]
    network: Network
    random: Random
    _followers: set[Broker] = field(factory=set)
    """The brokers that were given a connection while they were followers."""

    @property
    def has_caused_forwarding(self) -> bool:
        return any(broker.context.leadership.forwarded_count for broker in self._followers)

    async def wait_for_follower(self) -> None:
        while not any(_is_ready(member) and not member.leads for member in self._listening()):  # noqa: ASYNC110 - the state of other processes
            await trio.sleep(POLL_INTERVAL_S)

    def choose(self) -> Address:
        """Return the address of a ready follower, or else of any member that listens."""
        listening = self._listening()
        ready = [member for member in listening if _is_ready(member)]
        followers = [member for member in ready if not member.leads]
        chosen = self.random.choice(followers or ready or listening or self.members)
        if followers and chosen.broker is not None:
            self._followers.add(chosen.broker)
        return _client_address(chosen)

    def _listening(self) -> list[Member]:
        return [m for m in self.members if self.network.is_listening(_client_address(m))]


def _client_address(member: Member) -> Address:
    return parse_address(member.config.listen)


def _is_ready(member: Member) -> bool:
    """Check whether the member would pass the probe `/readyz`."""
    if member.process is None or member.process.tasks.paused or member.broker is None:
        return False
    statistics = member.broker.context.ledger.statistics()
    return statistics is not None and not why_not_ready(member.broker.context, statistics)


async def leave_gap(leader_of: Callable[[], Member | None]) -> int:
    """Report a loss to a new broker group, and return the offset at which its queues start."""
    while True:
        if (leader := leader_of()) is not None and leader.broker is not None:
            context = leader.broker.context
            if context.state.queues.lowest_new_offset:
                return context.state.queues.lowest_new_offset
            if context.state.feature_level.has(GAPS) and not context.ledger.has_pending_proposals:
                # The command after the report leaves the gap. This one has no other effect.
                filler = RaiseFeatureLevel(stamped_ms=context.now_ms(), level=GAPS)
                for command in (LOSS_COMMAND, encode_command(filler)):
                    context.ledger.propose(command, on_complete=lambda _outcome: None)
        await trio.sleep(POLL_INTERVAL_S)
