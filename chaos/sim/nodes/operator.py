"""A simulated operator that removes and replaces members, and adds the missing ones again.

The injected faults determine the desired membership, and the leader's log shows the actual
membership. The operator uses the normal protocol and retries each request, because a response may
be lost or the leader may change.
"""

import trio
from attrs import define, field, frozen

from chaos.sim.nodes.clients import Clients
from chaos.sim.nodes.members import Member, newest_leader, peer_address_of
from dledger_py.remoting.commands.operations import ChangeMembers

POLL_INTERVAL_S = 0.3


@frozen
class _Step:
    change: str
    """One of "add", "remove", "replace" and "prefer"."""
    node: str
    replaces: str | None = None


@define(kw_only=True)
class Move:
    """The member that a returning one replaces, and whether to prefer it as leader first."""

    old: str
    is_preferred: bool


@define(eq=False)
class Operator:
    """Reconciles the membership of the broker group during one run."""

    members: dict[str, Member]
    clients: list[Clients]
    excluded: dict[str, None] = field(factory=dict)
    """The members that should currently be excluded from the broker group."""
    lost: dict[str, int] = field(factory=dict)
    """The members whose directories were emptied, with the old directory ids."""
    moves: dict[str, Move] = field(factory=dict)
    """The moves to attempt, by the name of the returning member."""
    forced: dict[str, None] = field(factory=dict)
    """The members to replace although they have their directories. Each gets one attempt."""
    _removed: dict[str, None] = field(factory=dict)
    """The members in `lost` that have since been removed or replaced. That is done only once, to
    verify that once is sufficient.
    """
    _request_in_flight: bool = False
    has_requested_change: bool = False
    """Whether the operator has ever requested a membership change."""
    is_rebuilding: bool = False
    """Whether the group is being restored, rescued or promoted, until it is complete again."""
    _awaits_voters: bool = False
    _term: int = 0

    def group_replaced(self) -> None:
        """Forget the old group after a restore or a rescue."""
        self.lost.clear()
        self.forced.clear()
        self._removed.clear()
        self.is_rebuilding = self._awaits_voters = self.has_requested_change = True
        self._term = 0

    def replace(self, name: str) -> None:
        """Replace a member whose directory was emptied. This needs a leader."""
        self.lost[name] = self.directory_id_of(name)
        self._removed.pop(name, None)

    async def run(self) -> None:
        """Reconcile the membership until cancelled."""
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            if self._awaits_voters and self.has_all_voters():
                self.is_rebuilding = self._awaits_voters = False
            leader = self.leader()
            step = self._next(leader) if leader is not None else None
            if leader is not None and step is not None:
                address = peer_address_of(step.node) if step.change in ("add", "replace") else ""
                is_lost = step.node in self.lost and step.node not in self._removed
                self._request_in_flight = self.has_requested_change = True
                site = self.members[step.node].site
                request = ChangeMembers(
                    change=step.change,
                    node=step.node,
                    address=address,
                    site=site if step.change == "add" else None,
                    replaces=step.replaces,
                )
                is_done = await self.clients[0].change(leader.name, request)
                if is_done and step.change == "replace" and is_lost:
                    self._removed[step.node] = None
                self._request_in_flight = False

    def leader(self) -> Member | None:
        """Return the newest leader, or None if there is none or it has already been superseded."""
        leader = newest_leader(self.members)
        if leader is None or leader.broker is None:
            return None
        term = leader.broker.context.ledger.view.term
        if term < self._term:
            return None
        self._term = term
        return leader

    def _next(self, leader: Member) -> _Step | None:
        assert leader.broker is not None
        members = leader.broker.context.ledger.members
        for name in self.members:
            if self.lost.get(name) and members.directory_id_of(name) not in (0, self.lost[name]):
                self._removed[name] = None  # The response to its replacement was lost.
            if name not in members.names:
                if name in self.lost:
                    self._removed[name] = None
                if name not in self.excluded:
                    return self._addition(name)
            elif name in self.excluded:
                return _Step("remove", name)
            elif name in self.lost and name not in self._removed:
                # A member of a move cannot be replaced, so it is removed and added again.
                is_moving = any(name in move for move in members.moves.items())
                return _Step("remove" if is_moving else "replace", name)
            elif name in self.forced:
                del self.forced[name]
                return _Step("replace", name)
        return None

    def _addition(self, name: str) -> _Step:
        move = self.moves.get(name)
        if move is not None and move.is_preferred:
            move.is_preferred = False
            return _Step("prefer", move.old)
        self.moves.pop(name, None)  # If the move is refused, the next request is a plain addition.
        return _Step("add", name, move.old if move else None)

    def correct_clocks_for_move(self) -> None:
        """Correct the clocks if the leader is being replaced and has only one possible successor.

        Healing leaves a wrong clock as it is, but a leader never hands over to such a member.
        """
        if (leader := newest_leader(self.members)) is None or leader.broker is None:
            return
        members = leader.broker.context.ledger.members
        if leader.name in members.moves.values() and len(members.voters) == 2:
            for member in self.members.values():
                member.machine.clock_offset_s = 0.0

    def has_all_voters(self) -> bool:
        """Check whether every member is known to be in the group with its current data directory.

        The voters must be exactly the members at the leader's site.
        """
        leader = self.leader()
        is_busy = self.excluded or self.forced or self._request_in_flight
        if leader is None or leader.broker is None or is_busy:
            return False
        members = leader.broker.context.ledger.members
        return (
            not (members.changing or members.moves or members.replacements or members.arrivals)
            and set(members.names) == set(self.members)
            and set(members.voters)
            == {m.name for m in self.members.values() if m.site == leader.site}
            and all(
                members.directory_id_of(name) not in (0, self.lost.get(name, 0))
                for name in members.names
            )
        )

    def directory_id_of(self, name: str) -> int:
        """Return the id of this member's data directory, as recorded by the broker group."""
        leader = self.leader()
        assert leader is not None
        assert leader.broker is not None
        return leader.broker.context.ledger.members.directory_id_of(name)
