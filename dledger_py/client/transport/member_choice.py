"""Chooses which member of a broker group receives the next request.

Requests normally go to the leader listed in the route. After a failure, they go to the next member.
This works because followers forward writes and serve reads, and one of the followers will be the
next leader. A failed member is avoided until the route names another leader or `AVOID_DURATION_S`
has passed. The time limit ensures that requests eventually return to the leader.

A route without a leader does not clear the failures, because it often lists the deposed leader
first. Nor does a route whose leader has just failed, because that route may be out of date.
"""

import anyio
from attrs import define, field

from dledger_py.client.transport.route_tables import BrokerGroup

AVOID_DURATION_S = 10.0
"""How long a failed member is avoided. This is longer than an election and shorter than the route
refresh interval.
"""

ROUTE_LAG_MAX_S = 1.0
"""How far a route may lag behind a leader change.

Members register with the name servers as soon as they see a new leader.
"""


@define
class _FailedMembers:
    """The failed members of a broker group, oldest failure first, and its leader at the time."""

    leader: str | None
    avoid_until: dict[str, float] = field(factory=dict)


class MemberChooser:
    """Tracks the preferred address of each broker group."""

    def __init__(self) -> None:
        self._failed_members: dict[str, _FailedMembers] = {}

    @property
    def has_failures(self) -> bool:
        """Whether any member may still be avoided."""
        return bool(self._failed_members)

    def address(self, group: BrokerGroup) -> str:
        """Return the address for the next request to *group*."""
        if self._failed_members:
            failures = self._current_failures(group)
            if failures is not None:
                return self._choose_fallback(group, failures)
        return group.leader or group.addresses[0]

    def failed(self, group: BrokerGroup, address: str) -> None:
        """Record that a request to *address* failed, so that the next member is preferred."""
        if self.address(group) != address:
            return  # Another request has already reported the failure.
        failures = self._failed_members.setdefault(group.name, _FailedMembers(group.leader))
        failures.avoid_until.pop(address, None)
        failures.avoid_until[address] = anyio.current_time() + AVOID_DURATION_S

    def _current_failures(self, group: BrokerGroup) -> _FailedMembers | None:
        """Return the members to avoid.

        Expired entries are dropped first, and all entries are dropped if a new leader was elected.
        """
        failures = self._failed_members.get(group.name)
        if failures is None:
            return None
        now = anyio.current_time()
        for address in [member for member, until in failures.avoid_until.items() if until <= now]:
            del failures.avoid_until[address]
        if group.leader is None or group.leader == failures.leader:
            failures.leader = group.leader
        elif (
            failures.avoid_until.get(group.leader, now) - AVOID_DURATION_S + ROUTE_LAG_MAX_S <= now
        ):
            failures.avoid_until.clear()  # A new leader was elected, and has not failed since.
        if not failures.avoid_until:
            del self._failed_members[group.name]
            return None
        return failures

    def _choose_fallback(self, group: BrokerGroup, failures: _FailedMembers) -> str:
        addresses = group.addresses
        for address in addresses:
            if address not in failures.avoid_until:
                return address
        return next(
            (member for member in failures.avoid_until if member in addresses), addresses[0]
        )
