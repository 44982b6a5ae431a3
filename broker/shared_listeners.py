"""Serves a stable address on one machine, without a load balancer.

The process that starts the members listens on the stable address and passes the sockets to every
member. Only the leader accepts connections from these sockets. During an election, new connections
wait in the kernel's backlog instead of being refused. No traffic has to pass through a relay.

A standby site has its own address and no leader. All of its members accept connections, because
clients keep their old route for a while after a switch.

See also: docs/decisions/stable-address.md.
"""

from math import inf
from typing import Final

import trio
from attrs import define, field

from dledger_py.actors import ChoreTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.settings.membership import vip_port
from dledger_py.ledger.config import split_address
from dledger_py.runtime.host import Socket

LEADERLESS_TIMEOUT_S: Final = 2.0
"""How long the group may be without a leader before all members start accepting connections.

Clients can then read messages, and their writes fail promptly instead of timing out. This period is
longer than an election and shorter than a client's timeout.
"""

# The retry interval while the member is stopping or has no free file descriptors.
ACCEPT_RETRY_S: Final = 0.1


def listeners_of(broker: BrokerContext) -> list[Socket]:
    """Return the shared sockets for this group's stable address and its VIP port, if any."""
    if not broker.config.stable_address:
        return []
    _host, port = split_address(broker.config.stable_address, owner="stable_address")
    listeners_by_port = broker.environment.shared_listeners
    return [
        listener
        for shared_port, listener in listeners_by_port.items()
        if shared_port in (port, vip_port(port))
    ]


@define(eq=False)
class SharedListeners(ChoreTask):
    """Accepts connections at the stable address while this member is the leader or a standby."""

    broker: BrokerContext
    _until_change: trio.CancelScope = field(factory=trio.CancelScope, init=False)

    def subscribe(self) -> None:
        # A new member becomes a standby member without a change of role.
        self.listen(self.broker.changes.members, lambda: self._until_change.cancel())

    async def work(self) -> None:
        broker, leaderless_since = self.broker, inf
        while True:
            now, has_leader = trio.current_time(), broker.view().leader is not None
            leaderless_since = inf if has_leader else min(leaderless_since, now)
            accepts = broker.leadership.leads or broker.ledger.members.is_standby
            accept_at = now if accepts else leaderless_since + LEADERLESS_TIMEOUT_S
            role_change = broker.leadership.next_role_change()
            async with trio.open_nursery() as nursery:
                self._until_change = nursery.cancel_scope
                for listener in listeners_of(broker):
                    nursery.start_soon(self._accept, listener, accept_at)
                await role_change.wait()
                nursery.cancel_scope.cancel()

    async def _accept(self, listener: Socket, accept_at: float) -> None:
        broker = self.broker
        await trio.sleep_until(accept_at)
        while True:
            await broker.environment.host.wait_readable(listener)
            if broker.stopping or not broker.server.accept_from(listener):
                await trio.sleep(ACCEPT_RETRY_S)
