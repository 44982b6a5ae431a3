"""Divides a process's file descriptors between client connections and the server's own needs.

Invariants:
- Client connections, counted across all ports, never use the descriptors that `reserve` has set
  aside. A server can therefore always open its files, connect to its peers and respond to probes.
- At the limit, a new connection replaces the oldest connection that has not sent a request within
  `FIRST_REQUEST_TIMEOUT_S`. If there is no such connection, the new one is rejected.

There is one budget per event loop, and it is unlimited until a program calls `reserve`. An embedded
server does not call it, because the descriptors belong to the application.

See also: docs/decisions/reserved-file-descriptors.md.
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


@define(eq=False)
class ConnectionBudget:
    """Counts a process's client connections across all ports."""

    limit: int | None = None
    refused: Counter[str] = field(factory=Counter, init=False)
    """The number of connections that were rejected or replaced, by port."""
    _slots: set[ConnectionSlot] = field(factory=set, init=False)
    # The oldest slot comes first. Slots that have since been used are dropped when they reach the
    # front.
    _unused_slots: OrderedDict[ConnectionSlot, None] = field(factory=OrderedDict, init=False)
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

    def release(self, slot: ConnectionSlot) -> None:
        """Free the slot of a closed connection. A second call has no effect."""
        self._slots.discard(slot)
        self._unused_slots.pop(slot, None)

    def _close_unused(self) -> bool:
        while self._unused_slots:
            slot = next(iter(self._unused_slots))
            if slot.used:
                del self._unused_slots[slot]
                continue
            if trio.current_time() < slot.opened_s + FIRST_REQUEST_TIMEOUT_S:
                break
            self.release(slot)
            self._count_refusal(slot.port, slot.peer)
            slot.close()
            return True
        return False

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
