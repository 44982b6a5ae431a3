"""Shares the file descriptors of a process between its clients and its own work.

Invariants:
- The connections of all client ports together never use the descriptors that `reserve` has set
  aside, so a server can always open its files, reach its peers and answer probes.
- At the limit, a new connection replaces the oldest one that has not sent a request within
  `FIRST_REQUEST_S`. If there is none, the new connection is refused.

There is one budget per event loop. It has no limit until a program calls `reserve`, because the
descriptors of a process that only embeds a server belong to the application.

See also: docs/decisions/descriptors-are-reserved.md.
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
"""What every program needs: standard streams, listeners, pollers, 32 connections for probes, the
resolver, modules that are imported late, and its own connections to other servers."""

CLIENT_SHARE_MIN: Final = 4  # clients get at least a quarter, however low the limit is
FIRST_REQUEST_S: Final = 1.0  # enough for a TLS handshake and a request across an ocean
LOG_INTERVAL_S: Final = 10.0  # per port; clients that are refused try again immediately


@define(eq=False)
class ConnectionSlot:
    """The right of one client connection to its descriptor."""

    port: str
    peer: str
    opened_s: float
    close: Callable[[], None]
    """Closes the socket before it returns."""
    used: bool = False
    """The server sets this at the first request, which must be signed if signatures are needed."""


@define(eq=False)
class ConnectionBudget:
    """Counts the connections of all client ports of a process."""

    limit: int | None = None
    refused: Counter[str] = field(factory=Counter, init=False)
    """By port: the connections that were refused or replaced."""
    _slots: set[ConnectionSlot] = field(factory=set, init=False)
    # The oldest is first. Slots that are in use by now are dropped when they reach the front.
    _unused: OrderedDict[ConnectionSlot, None] = field(factory=OrderedDict, init=False)
    _logged_s: dict[str, float] = field(factory=dict, init=False)

    @property
    def connections(self) -> int:
        return len(self._slots)

    def acquire(self, port: str, peer: str, close: Callable[[], None]) -> ConnectionSlot | None:
        """A slot for a connection that was just accepted; None if the caller must close it."""
        if self.limit is not None and len(self._slots) >= self.limit and not self._close_unused():
            self._count_refusal(port, peer)
            return None
        slot = ConnectionSlot(port, peer, trio.current_time(), close)
        self._slots.add(slot)
        self._unused[slot] = None
        return slot

    def release(self, slot: ConnectionSlot) -> None:
        """The connection is closed. A second call has no effect."""
        self._slots.discard(slot)
        self._unused.pop(slot, None)

    def _close_unused(self) -> bool:
        while self._unused:
            slot = next(iter(self._unused))
            if slot.used:
                del self._unused[slot]
                continue
            if trio.current_time() < slot.opened_s + FIRST_REQUEST_S:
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
            advice="clients use all open files that are not reserved for the server: raise the"
            " limit (LimitNOFILE, ulimit -n), or find the client that leaks connections",
        )


_BUDGET: Final = trio.lowlevel.RunVar[ConnectionBudget]("connection budget")


def connection_budget() -> ConnectionBudget:
    """The budget of the running event loop."""
    try:
        return _BUDGET.get()
    except LookupError:
        _BUDGET.set(ConnectionBudget())
        return _BUDGET.get()


def file_limit() -> int:
    """How many descriptors this process may have."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def reserve(descriptors: int = 0) -> None:
    """Keep this many descriptors, and `PROCESS_DESCRIPTORS`, from clients."""
    limit, reserved = file_limit(), PROCESS_DESCRIPTORS + descriptors
    budget = connection_budget()
    budget.limit = max(limit - reserved, limit // CLIENT_SHARE_MIN)
    if budget.limit + reserved > limit:
        log.warning(
            "process.file_limit_low",
            open_files_max=limit,
            needed_without_clients=reserved,
            connections_max=budget.limit,
            advice="the server may run out of open files: raise the limit (LimitNOFILE, ulimit -n)",
        )
