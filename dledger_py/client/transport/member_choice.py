"""Which member of a broker group gets the next request.

It is the leader that the route names. After a failure it is the next member: followers forward
writes and serve reads, and one of them is the next leader. A member that failed is avoided until
the route names another leader, or for `AVOID_S`, so that requests do not take the way over a
follower for ever.

Two kinds of route end nothing: one without a leader, since its first member is often the one that
was just deposed; and one that names the member that failed a moment ago, since it may be older than
the failure.
"""

import anyio
from attrs import define, field

from dledger_py.client.transport.route_tables import BrokerGroup

AVOID_S = 10.0
"""How long a member that failed is avoided: longer than an election, shorter than the refresh of
routes."""

STALE_S = 1.0
"""How long a route may lag behind a change of leader: members register when they see it."""


@define
class _Avoided:
    """The members of one group that failed, oldest failure first, and the leader at that time."""

    leader: str | None
    until: dict[str, float] = field(factory=dict)


class MemberChooser:
    """The preferred address of each broker group."""

    def __init__(self) -> None:
        self._avoided: dict[str, _Avoided] = {}

    def address(self, group: BrokerGroup) -> str:
        """The address for the next request to *group*."""
        if self._avoided:
            avoided = self._avoided_now(group)
            if avoided is not None:
                return self._best(group, avoided)
        return group.leader or group.addresses[0]

    def failed(self, group: BrokerGroup, address: str) -> None:
        """*address* did not serve a request; prefer the member after it."""
        if self.address(group) != address:
            return  # another request has reported it already
        avoided = self._avoided.setdefault(group.name, _Avoided(group.leader))
        avoided.until.pop(address, None)
        avoided.until[address] = anyio.current_time() + AVOID_S

    def _avoided_now(self, group: BrokerGroup) -> _Avoided | None:
        """The members to avoid. Drops those whose time is over, and all of them if a new leader was
        elected."""
        avoided = self._avoided.get(group.name)
        if avoided is None:
            return None
        now = anyio.current_time()
        for address in [each for each, until in avoided.until.items() if until <= now]:
            del avoided.until[address]
        if group.leader is None or group.leader == avoided.leader:
            avoided.leader = group.leader
        elif avoided.until.get(group.leader, now) - AVOID_S + STALE_S <= now:
            avoided.until.clear()  # it was elected, and has not failed since
        if not avoided.until:
            del self._avoided[group.name]
            return None
        return avoided

    def _best(self, group: BrokerGroup, avoided: _Avoided) -> str:
        ring = group.addresses
        for address in ring:
            if address not in avoided.until:
                return address
        return next((each for each in avoided.until if each in ring), ring[0])
