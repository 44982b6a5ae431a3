"""Chooses which member of a broker group receives the next request.

Normally that is the leader in the route. After a failure it is the next member, because followers
forward writes and serve reads, and one of them will be the next leader. A failed member is avoided
until the route names another leader, or for at most `AVOID_S`, so that requests do not go through a
follower forever.

Two kinds of route do not reset this. A route without a leader often lists the deposed leader first.
A route whose leader failed a moment ago may predate the failure.
"""

import anyio
from attrs import define, field

from dledger_py.client.transport.route_tables import BrokerGroup

AVOID_S = 10.0
"""How long a failed member is avoided. This is longer than an election and shorter than the route
refresh interval.
"""

STALE_S = 1.0
"""How far a route may lag behind a leader change. Members register as soon as they see one."""


@define
class _FailedMembers:
    """A broker group's failed members, oldest failure first, and its leader at that time."""

    leader: str | None
    until: dict[str, float] = field(factory=dict)


class MemberChooser:
    """Tracks the preferred address of each broker group."""

    def __init__(self) -> None:
        self._avoided: dict[str, _FailedMembers] = {}

    def address(self, group: BrokerGroup) -> str:
        """Return the address for the next request to *group*."""
        if self._avoided:
            avoided = self._avoided_now(group)
            if avoided is not None:
                return self._best(group, avoided)
        return group.leader or group.addresses[0]

    def failed(self, group: BrokerGroup, address: str) -> None:
        """Record that a request to *address* failed, so that the next member is preferred."""
        if self.address(group) != address:
            return  # Another request has already reported the failure.
        avoided = self._avoided.setdefault(group.name, _FailedMembers(group.leader))
        avoided.until.pop(address, None)
        avoided.until[address] = anyio.current_time() + AVOID_S

    def _avoided_now(self, group: BrokerGroup) -> _FailedMembers | None:
        """Return the members to avoid, after dropping expired entries or all after an election."""
        avoided = self._avoided.get(group.name)
        if avoided is None:
            return None
        now = anyio.current_time()
        for address in [member for member, until in avoided.until.items() if until <= now]:
            del avoided.until[address]
        if group.leader is None or group.leader == avoided.leader:
            avoided.leader = group.leader
        elif avoided.until.get(group.leader, now) - AVOID_S + STALE_S <= now:
            avoided.until.clear()  # A new leader was elected, and has not failed since.
        if not avoided.until:
            del self._avoided[group.name]
            return None
        return avoided

    def _best(self, group: BrokerGroup, avoided: _FailedMembers) -> str:
        ring = group.addresses
        for address in ring:
            if address not in avoided.until:
                return address
        return next((member for member in avoided.until if member in ring), ring[0])
