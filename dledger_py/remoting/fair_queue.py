"""Decides the order in which connections are served when one iteration cannot serve them all.

The algorithm is start-time fair queueing. Each connection has a *tag*, which measures the service
that the connection has received, in virtual time. Serving a connection increases its tag by the
cost of the work. The current virtual time is the tag of the most recently served connection. The
lowest tag is served first, so a lightly loaded connection goes ahead of any number of heavily
loaded ones.

Invariants:
- A connection is not charged for a turn shorter than half the typical service time, so small
  requests never wait behind large ones. The typical service time is a moving average that gives
  more weight to longer turns.
- A connection is charged only while other connections are waiting.
- An idle connection accumulates at most CREDIT_NS of credit, however long it has been idle.

This module does no I/O and reads no clock. Costs are in nanoseconds, and the caller measures or
estimates them.

Source: Goyal, Vin, Cheng, "Start-time Fair Queuing", SIGCOMM 1996.
"""

import heapq
from typing import Final, Protocol

AVERAGING_WINDOW_NS: Final = 20_000_000
"""The window for averaging the typical service time, measured in time spent serving connections."""

INITIAL_SERVICE_TIME_NS: Final = 10_000_000.0
"""The initial estimate of the typical service time.

The estimate is deliberately high. If it were too low, a connection could be charged unfairly and
would have to wait for all the others.
"""

CREDIT_NS: Final = 5_000_000
"""How far a tag may lag behind the virtual time. This credit lets lightly loaded connections go
ahead of new ones.
"""


class QueuedConnection(Protocol):
    """The attributes that a connection must have in order to be queued."""

    tag_ns: int
    queued: bool


class FairQueue[ConnectionT: QueuedConnection]:
    """The connections that are waiting for a turn, ordered by how much service they have used."""

    __slots__ = ("_sequence", "_service_time_ns", "_virtual_ns", "waiting")

    def __init__(self) -> None:
        self.waiting: list[tuple[int, int, ConnectionT]] = []
        """A heap of the waiting connections. Entries whose `queued` flag was cleared are stale."""
        self._sequence = 0
        self._virtual_ns = 0
        self._service_time_ns = INITIAL_SERVICE_TIME_NS

    def admit(self, connection: ConnectionT) -> None:
        """Initialise a new connection's tag so that lightly loaded connections precede it."""
        connection.tag_ns = self._virtual_ns + 1

    def reset_tag(self, connection: ConnectionT) -> None:
        """Reset the tag of a connection that was served while no other connection was waiting."""
        connection.tag_ns = self._virtual_ns

    def charge(self, connection: ConnectionT, cost_ns: int) -> None:
        """Record that the connection was served for *cost_ns* while others were waiting."""
        service_time_ns = self._service_time_ns
        self._service_time_ns += (cost_ns - service_time_ns) * min(
            1.0, cost_ns / AVERAGING_WINDOW_NS
        )
        if cost_ns * 2 > service_time_ns:
            connection.tag_ns = max(connection.tag_ns, self._virtual_ns - CREDIT_NS) + cost_ns

    def must_wait(self, connection: ConnectionT) -> bool:
        """Check whether the waiting connections have priority over this one."""
        return bool(self.waiting) and connection.tag_ns > self._virtual_ns

    def add(self, connection: ConnectionT) -> None:
        """Add the connection to the queue, unless it is already queued."""
        if not connection.queued:
            connection.queued = True
            self._sequence += 1
            tag_ns = max(connection.tag_ns, self._virtual_ns - CREDIT_NS)
            heapq.heappush(self.waiting, (tag_ns, self._sequence, connection))

    def take(self) -> ConnectionT:
        """Remove and return the connection to serve next."""
        tag_ns, _, connection = heapq.heappop(self.waiting)
        connection.queued = False
        if tag_ns > self._virtual_ns:
            self._virtual_ns = tag_ns
        return connection
