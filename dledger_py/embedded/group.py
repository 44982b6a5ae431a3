"""Tracks the leader of an embedded broker group, and which members can reach each other."""

from collections.abc import Mapping
from typing import Final

import trio
from attrs import frozen

from dledger_py.broker.app import Broker
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.embedded.errors import ClusterError
from dledger_py.embedded.member import Member
from dledger_py.embedded.network import Network

TIMEOUT_S: Final = 30.0
"""The timeout for operations on the broker group.

An operation normally takes no longer than one election, so this timeout expires only if the machine
stalls.
"""

POLL_INTERVAL_S: Final = 0.001


@frozen(eq=False)
class Group:
    """Inspects the members' state directly, on their event loop."""

    members: Mapping[str, Member]
    network: Network

    def member(self, name: str) -> Member:
        """Return the member called *name*. **Raises** ValueError if there is none."""
        if name not in self.members:
            raise ValueError(f"node {name!r} does not exist (available: {', '.join(self.members)})")
        return self.members[name]

    def reachable_from(self, member: Member) -> list[Member]:
        """Return the members that *member* can reach, including itself."""
        blocks = self.network.blocks
        return [
            peer
            for peer in self.members.values()
            if member.alive and peer.alive
            if not blocks(member.name, peer.name) and not blocks(peer.name)
        ]

    def leader(self) -> Member | None:
        """Return the leader, or None if the broker group is not ready.

        The group is ready when all reachable members follow the leader and have registered with the
        name server.
        """
        for member in filter(self._has_majority, self.members.values()):
            if member.broker.context.leadership.leads and all(
                peer.is_serving
                and peer.broker.context.view().leader == member.name
                and peer.broker.context.registrar.statistics().registered
                for peer in self.reachable_from(member)
            ):
                return member
        return None

    async def wait_leader(self) -> Member:
        """Wait for a leader and return it.

        **Raises** ClusterError after `TIMEOUT_S`, or immediately if the members cannot form a
        majority.
        """
        with trio.move_on_after(TIMEOUT_S):
            await trio.lowlevel.checkpoint()
            while (leader := self.leader()) is None:
                if not any(map(self._has_majority, self.members.values())):
                    raise ClusterError(
                        "cannot elect a leader: no majority is available; call heal() to "
                        "restart and reconnect the members"
                    )
                await trio.sleep(POLL_INTERVAL_S)
            return leader
        raise ClusterError(f"no leader was elected within {TIMEOUT_S:g} s")

    async def wait_applied(self) -> Broker:
        """Wait for all reachable members to apply the pending requests, and return the leader."""
        with trio.move_on_after(TIMEOUT_S):
            for _ in range(2):  # Requests may be queued behind an entry in flight.
                flushed_view, last_index = None, 0
                while True:
                    leader = await self.wait_leader()
                    context = leader.broker.context
                    if flushed_view != context.view():
                        context.flush_now()
                        flushed_view = context.view()
                        last_index = context.ledger.parts.core.statistics().last_index
                    ledgers = (peer.broker.context.ledger for peer in self.reachable_from(leader))
                    if all(ledger.applied_index >= last_index for ledger in ledgers):
                        break
                    await trio.sleep(POLL_INTERVAL_S)
            return leader.broker
        raise ClusterError(f"the members did not catch up within {TIMEOUT_S:g} s")

    async def wait_acknowledged(self) -> Broker:
        """Wait until the reachable members have acknowledged the applied entries.

        Return the leader. A member can apply entries before the leader has its acknowledgement.
        """
        index = (await self.wait_leader()).broker.context.ledger.applied_index
        with trio.move_on_after(TIMEOUT_S):
            while True:
                leader = await self.wait_leader()
                peers = leader.broker.context.ledger.parts.core.statistics().peers
                behind = {peer.peer for peer in peers if peer.match < index}
                if not any(member.name in behind for member in self.reachable_from(leader)):
                    return leader.broker
                await trio.sleep(POLL_INTERVAL_S)
        raise ClusterError(f"the members did not catch up within {TIMEOUT_S:g} s")

    async def wait_started(self) -> None:
        """Wait until a new broker group has enabled all features."""
        context = next(iter(self.members.values())).broker.context
        if len(self.members) == 1:
            with trio.move_on_after(1):  # This times out if a repair replaces the ledger.
                await context.ledger.wait_replayed()
                for _ in range(2):  # Tick manually, so that the member elects itself immediately.
                    context.ledger.parts.driver.tick()
                await context.registrar.wait_registered()
        while True:
            broker = (await self.wait_leader()).broker
            if broker.context.state.feature_level.has(HIGHEST):
                return
            await broker.parts.feature_levels.current.check()

    def _has_majority(self, member: Member) -> bool:
        return 2 * len(self.reachable_from(member)) > len(self.members)
