"""Decides whether a learner that has the log may become a voter or take another member's place.

Any voter may be elected, so the learner must be able to serve clients first. The member that it
replaces must not be the leader, and must have forwarded requests for as long as clients cache its
address. It hands over only once the learner is ready, so that forwarding never competes with the
copy, and a move that fails costs no handover.
"""

from math import ceil, inf
from typing import Final

import trio
from attrs import define, field

from dledger_py.actors import Chore
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.leadership.preferred_leader import PreferredLeader
from dledger_py.broker.leadership.profile import profile_of
from dledger_py.client.errors import ClientError
from dledger_py.ledger.config import split_address
from dledger_py.ledger.membership.updater import MembershipGuard
from dledger_py.monitoring.health import LAG_ENTRIES_MAX
from dledger_py.monitoring.succession import Profile
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.commands.statistics import KeyValueTable
from dledger_py.runtime.addresses import join_address

FORWARDING_S: Final = 32.0
"""How long clients may use a former leader's address: their refresh interval, and a margin."""

PROBE_INTERVAL_MAX_S: Final = 10.0
"""A member whose `/leader` probe has been requested within this time is behind a load balancer."""

QUERY_TIMEOUT_S: Final = 2.0
RETRY_INTERVAL_S: Final = 0.5


@define(eq=False)
class MoveGuard:
    """The ledger's `MembershipGuard`."""

    broker: BrokerContext
    archive: MembershipGuard
    handovers: Chore[PreferredLeader]
    _leader: str | None = field(default=None, init=False)
    _led_until: dict[str, float] = field(factory=dict, init=False)
    """When the successor of each former leader became known."""
    _objections: dict[str, tuple[float, str]] = field(factory=dict, init=False)
    """For each waiting learner, the time of the next check and the last objection."""

    def __attrs_post_init__(self) -> None:
        self.broker.changes.members.subscribe(self.members_changed)

    def members_changed(self) -> None:
        """Note a change of leader, and forget the members that have been removed."""
        ledger = self.broker.ledger
        if ledger.view.leader not in (None, self._leader):
            if self._leader is not None:
                self._led_until[self._leader] = trio.current_time()
            self._leader = ledger.view.leader
        for table in (self._led_until, self._objections):
            for name in table.keys() - set(ledger.members.names):
                del table[name]

    async def new_voter_objection(self, learner: str) -> str | None:
        retry_at, objection = self._objections.get(learner, (-inf, None))
        if trio.current_time() < retry_at:
            return objection
        objection = (
            await self._serving_objection(learner)
            or await self.archive.new_voter_objection(learner)
            or self._forwarding_objection(learner)
        )
        if objection is not None:
            self._objections[learner] = (trio.current_time() + RETRY_INTERVAL_S, objection)
        return objection

    async def removal_objection(self, member: str) -> str | None:
        return await self.archive.removal_objection(member)

    async def _serving_objection(self, learner: str) -> str | None:
        broker, members = self.broker, self.broker.ledger.members
        replaces_voter = members.moves.get(learner) in members.voters
        address = broker.config.stable_address if replaces_voter else ""
        return await serving_objection(
            broker, learner, address, must_be_probed=bool(address) and is_probed(broker)
        )

    def _forwarding_objection(self, learner: str) -> str | None:
        """Return the reason why clients still need the member that is replaced, or None."""
        broker, members = self.broker, self.broker.ledger.members
        old = members.moves.get(learner)
        if old == broker.config.node:
            if members.voters == (old,):
                return None  # A sole voter needs the learner as its successor.
            self.handovers.call(lambda task: task.leave(), None)
            return (
                f"{old} has not handed over leadership yet, which needs an up-to-date voter with "
                "a correct clock"
            )
        if old is None or broker.config.stable_address or not broker.ledger.is_connected_to(old):
            return None
        remaining_s = self._led_until.get(old, -inf) + FORWARDING_S - trio.current_time()
        if remaining_s <= 0:
            return None
        return (
            f"{old} was the leader, and forwards its clients' requests for {ceil(remaining_s)} "
            "more seconds"
        )


async def serving_objection(
    broker: BrokerContext, learner: str, stable_address: str, *, must_be_probed: bool = False
) -> str | None:
    """Return the reason why a learner could not serve clients as the leader, or None.

    Its certificate must be valid for `stable_address`, unless that is empty.
    """
    members, address = broker.ledger.members, broker.client_address_of(learner)
    if address is None:
        return f"the client address of {learner} is not known yet"
    host, port = split_address(address, owner=learner)
    applied_index = broker.ledger.applied_index
    try:
        runtime = await _runtime(broker, host, port, name=host)
        if stable_address and broker.tls is not None:
            name, _ = split_address(stable_address, owner="stable_address")
            await _runtime(broker, host, port, name=name)
    except (ClientError, MalformedBody, trio.TooSlowError) as error:
        return f"{learner} does not serve clients at {address}: {str(error) or 'no response'}"
    if runtime.get("raftNode") != learner:
        return f"another broker is at {address}, the client address of {learner}"
    if (lag := applied_index - int(runtime.get("raftAppliedIndex", 0))) > LAG_ENTRIES_MAX:
        return f"{learner} has the log, but has yet to apply {lag} entries"
    is_same_site = members.site_of(learner) == members.own_site
    profile = Profile.of_runtime(runtime)
    if objection := profile.objection(profile_of(broker), is_same_site=is_same_site):
        return f"{learner} {objection}"
    if must_be_probed and runtime.get("isProbed") != "true":
        return f"the load balancer does not probe {learner}; add it to the load balancer"
    return None


async def _runtime(broker: BrokerContext, host: str, port: int, *, name: str) -> dict[str, str]:
    """Return a member's runtime table. Its certificate must be valid for `name`."""
    with trio.fail_after(QUERY_TIMEOUT_S):
        async with broker.dialer.open_as_server(
            join_address(name, port), name, ip=host
        ) as connection:
            reply = await connection.call(GetBrokerRuntime())
    return dict(decode_body(KeyValueTable, reply.body).table)


def is_probed(broker: BrokerContext) -> bool:
    """Check whether a load balancer asks this member whether it is the leader."""
    return broker.monotonic_ms() - broker.probed_ms < PROBE_INTERVAL_MAX_S * 1000
