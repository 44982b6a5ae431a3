"""Divides a process's file descriptors between client connections and the server's own needs.

Invariants:
- Client connections, counted across all ports, never use the descriptors that `reserve` has set
  aside. A server can therefore always open its files, connect to its peers and respond to probes.
- At the limit, a new connection replaces the oldest connection that has not sent a request within
  `FIRST_REQUEST_TIMEOUT_S`. If there is no such connection, the new one is rejected.
- The last fifth of the budget is the reserve of `dledger_py.limits`, so an owner that leaks
  connections is rejected before the others are. See `ConnectionShares`.

There is one budget per event loop, and it is unlimited until a program calls `reserve`. An embedded
server does not call it, because the descriptors belong to the application.

See also: docs/decisions/fair-shares.md.
"""

import resource
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable
from math import inf
from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.limits import LimitRecorder, Usage

log = structlog.get_logger()

PROCESS_DESCRIPTORS: Final = 96
"""The number of descriptors that every program needs.

This covers the standard streams, listeners, pollers, 32 probe connections, the resolver, lazy
imports, and connections to other servers.
"""

CLIENT_SHARE_DIVISOR: Final = 4  # Clients always get at least a quarter of the limit.
FIRST_REQUEST_TIMEOUT_S: Final = (
    1.0  # Enough for a TLS handshake and a request on a long-distance link.
)
LOG_INTERVAL_S: Final = 10.0  # Per port. Logging every rejection would flood the log.


@define(eq=False)
class ConnectionSlot:
    """One client connection's share of the descriptor budget."""

    port: str
    peer: str
    opened_s: float
    close: Callable[[], None]
    """A callback that closes the socket synchronously."""
    used: bool = False
    """Whether the connection has sent a request (a signed one, if signatures are required)."""
    owner: str = ""
    """The user or address whose share the connection uses, once `ConnectionShares` knows it."""


@define(eq=False)
class ConnectionBudget:
    """Counts a process's client connections across all ports."""

    limit: int | None = None
    refused: Counter[str] = field(factory=Counter, init=False)
    """The number of connections that were rejected or replaced, by port."""
    _slots: set[ConnectionSlot] = field(factory=set, init=False)
    # The oldest slot comes first. Slots that have since been used are dropped when a search
    # passes them.
    _unused_slots: OrderedDict[ConnectionSlot, None] = field(factory=OrderedDict, init=False)
    _usage: Usage[str] = field(factory=Usage, init=False)
    _logged_s: dict[str, float] = field(factory=dict, init=False)

    @property
    def connections(self) -> int:
        return len(self._slots)

    def acquire(self, port: str, peer: str, close: Callable[[], None]) -> ConnectionSlot | None:
        """Return a slot for a newly accepted connection, or None if the caller must close it."""
        if self.limit is not None and len(self._slots) >= self.limit and not self._close_unused():
            self._count_refusal(port, peer)
            return None
        slot = ConnectionSlot(port, peer, trio.current_time(), close)
        self._slots.add(slot)
        self._unused_slots[slot] = None
        return slot

    def try_assign(self, slot: ConnectionSlot, owner: str) -> bool:
        """Add a slot to an owner's share. If that is full, replace an unused slot of the owner."""
        if not (
            self.limit is None
            or self._usage.has_room(self.limit - self.limit // 5, owner)
            or self._close_unused(owner)
        ):
            self._count_refusal(slot.port, slot.peer)
            return False
        slot.owner = owner
        self._usage.add(owner)
        return True

    def release(self, slot: ConnectionSlot) -> None:
        """Free the slot of a closed connection. A second call has no effect."""
        if slot.owner and slot in self._slots:
            self._usage.add(slot.owner, -1)
        self._slots.discard(slot)
        self._unused_slots.pop(slot, None)

    def _close_unused(self, owner: str | None = None) -> bool:
        """Close the oldest unused connection, of `owner` if given. Return whether there was one."""
        used_slots, victim = [], None
        for slot in self._unused_slots:
            if slot.used:
                used_slots.append(slot)
            elif owner in (None, slot.owner):
                victim = slot
                break
        for slot in used_slots:
            del self._unused_slots[slot]
        if victim is None or trio.current_time() < victim.opened_s + FIRST_REQUEST_TIMEOUT_S:
            return False
        self.release(victim)
        self._count_refusal(victim.port, victim.peer)
        victim.close()
        return True

    def _count_refusal(self, port: str, peer: str) -> None:
        self.refused[port] += 1
        if trio.current_time() < self._logged_s.get(port, -inf) + LOG_INTERVAL_S:
            return
        self._logged_s[port] = trio.current_time()
        log.warning(
            "connections.refused",
            port=port,
            peer=peer,
            refused_total=self.refused[port],
            connections_max=self.limit,
            advice="client connections have exhausted the available file descriptors; raise the "
            "limit (LimitNOFILE, ulimit -n), or find the client that leaks connections",
        )


@define(eq=False)
class ConnectionShares:
    """Shares one server's connection limit, and the process's budget, between owners.

    If the server requires signatures, a connection belongs to the first user who signs a request on
    it. Otherwise, it belongs to the client's address as soon as the handshakes are complete.
    """

    limit_name: str
    _limit: int
    _reached: LimitRecorder
    _usage: Usage[str] = field(factory=Usage, init=False)

    def try_assign(self, slot: ConnectionSlot, owner: str) -> bool:
        """Add a connection to an owner's shares, or return False if one of them is used up."""
        if not self._usage.has_room(self._limit, owner):
            self._reached.record(self.limit_name, owner)
            return False
        if not connection_budget().try_assign(slot, owner):
            self._reached.record("open_files", owner)
            return False
        self._usage.add(owner)
        return True

    def release(self, slot: ConnectionSlot) -> None:
        """Free the slot of a closed connection. Call this only once."""
        if slot.owner:
            self._usage.add(slot.owner, -1)
        connection_budget().release(slot)


_BUDGET: Final = trio.lowlevel.RunVar[ConnectionBudget]("connection budget")


def connection_budget() -> ConnectionBudget:
    """Return the connection budget of the running event loop."""
    try:
        return _BUDGET.get()
    except LookupError:
        _BUDGET.set(ConnectionBudget())
        return _BUDGET.get()


def file_limit() -> int:
    """Return the maximum number of descriptors that this process may have open."""
    soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft_limit == resource.RLIM_INFINITY else soft_limit


def reserve(descriptors: int = 0) -> None:
    """Reserve `descriptors` plus `PROCESS_DESCRIPTORS` descriptors for the server's own use."""
    limit, reserved_count = file_limit(), PROCESS_DESCRIPTORS + descriptors
    budget = connection_budget()
    budget.limit = max(limit - reserved_count, limit // CLIENT_SHARE_DIVISOR)
    if budget.limit + reserved_count > limit:
        log.warning(
            "process.file_limit_low",
            open_files_max=limit,
            needed_without_clients=reserved_count,
            connections_max=budget.limit,
            advice="the server may run out of open files; raise the limit (LimitNOFILE, ulimit -n)",
        )
