"""The order in which connections are served when they ask for more than one iteration can do.

This is start-time fair queueing. Each member has a *tag*: the virtual time until which it has used
its share. Work increases the tag by its cost; virtual time is the tag of the member that was served
last. The lowest tag is served first, so a member that asks for little comes before those that ask
for much, however many those are and however much they have waiting.

Invariants:
- A member's work costs nothing if it takes less than half of the typical time, so that a member
  that asks for little at a time never waits behind those that ask for much. The typical time is
  that in which a nanosecond of work, chosen at random, was done.
- Work done while no member waits costs nothing, since it delays no other.
- An idle member saves up at most CREDIT_NS: one that has slept for an hour gets no hour's worth.

Pure: costs are nanoseconds that the caller has measured or estimated.
Source: Goyal, Vin, Cheng, "Start-time Fair Queuing", SIGCOMM 1996.
"""

import heapq
from typing import Final, Generic, Protocol, TypeVar

MEMORY_NS: Final = 20_000_000
"""How much recent work determines the typical time."""

TYPICAL_NS: Final = 10_000_000.0
"""The typical time before anything was measured. It is too high on purpose: a member that is
charged by mistake waits for all others."""

CREDIT_NS: Final = 5_000_000
"""How far a tag may be behind virtual time: members that asked for little come before new ones."""


class QueuedConnection(Protocol):
    """A connection, as the queue sees it."""

    tag_ns: int
    queued: bool


MemberT = TypeVar("MemberT", bound=QueuedConnection)


class FairQueue(Generic[MemberT]):
    """Members that wait for their next turn, the one that has used least first."""

    __slots__ = ("_added", "_typical_ns", "_virtual_ns", "waiting")

    def __init__(self) -> None:
        self.waiting: list[tuple[int, int, MemberT]] = []
        """A heap. Members that are no longer `queued` count for nothing."""
        self._added = 0
        self._virtual_ns = 0
        self._typical_ns = TYPICAL_NS

    def admit(self, member: MemberT) -> None:
        """Add a new member behind those that are known to ask for little."""
        member.tag_ns = self._virtual_ns + 1

    def forgive(self, member: MemberT) -> None:
        """The member was served while no other waited."""
        member.tag_ns = self._virtual_ns

    def charge(self, member: MemberT, cost_ns: int) -> None:
        """The member was served for *cost_ns* while others waited."""
        typical_ns = self._typical_ns
        self._typical_ns += (cost_ns - typical_ns) * min(1.0, cost_ns / MEMORY_NS)
        if cost_ns * 2 > typical_ns:
            member.tag_ns = max(member.tag_ns, self._virtual_ns - CREDIT_NS) + cost_ns

    def must_wait(self, member: MemberT) -> bool:
        """Whether waiting members come first."""
        return bool(self.waiting) and member.tag_ns > self._virtual_ns

    def add(self, member: MemberT) -> None:
        """Let the member wait for `take`, if it does not wait already."""
        if not member.queued:
            member.queued = True
            self._added += 1
            tag_ns = max(member.tag_ns, self._virtual_ns - CREDIT_NS)
            heapq.heappush(self.waiting, (tag_ns, self._added, member))

    def take(self) -> MemberT:
        """The member that is served next."""
        tag_ns, _, member = heapq.heappop(self.waiting)
        member.queued = False
        if tag_ns > self._virtual_ns:
            self._virtual_ns = tag_ns
        return member
