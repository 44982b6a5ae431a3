"""Limits the total memory that the connections of a process use.

The budget covers unread responses, partially received frames and requests in progress. Each
connection may use a fraction of the remaining budget. A single client can therefore use a lot of
memory, but even a thousand slow clients cannot exhaust the budget. If the total reaches the limit
anyway, the server closes the connections that use the most memory and have been idle the longest.

An owner (a user or an address) can exhaust the budget with many connections. Owners that use little
are then served from the reserve of `dledger_py.limits`, and their connections are not closed.

See also: `dledger_py.runtime.machine_memory` determines how much memory is available.
"""

from collections.abc import Iterable
from typing import Final, Protocol

from dledger_py.limits import Usage, capacity
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.runtime.machine_memory import memory_bytes

FREE_SHARE_DIVISOR: Final = 8
"""One connection may use an eighth of the free budget."""

SHARE_MIN_BYTES: Final = 64 << 10
"""The minimum share of a connection, which is enough for one request at a time."""

REQUEST_BYTES: Final = 2 << 10
"""The memory overhead of a request in progress (such as a long poll), excluding its frame."""

COUNTED_MIN_BYTES: Final = 8 << 10
"""The minimum memory use that is charged to the budget. Most connections use far less."""

IDLE_MIN_S: Final = 0.001
"""A constant that is added to every idle time, so that active connections still rank by size."""

STALLED_S: Final = 5.0
"""A connection that has been idle for longer can be closed even if its owner uses little memory."""

MACHINE_MEMORY_DIVISOR: Final = 4
"""By default, the budget is a quarter of the available memory, within the bounds below."""

DEFAULT_MIN_BYTES: Final = 64 << 20
DEFAULT_MAX_BYTES: Final = 1 << 30
"""The lower and upper bounds of the default budget."""


class MemoryConsumer(Protocol):
    """The interface through which the budget tracks a connection's memory use."""

    counted_bytes: int
    owner: str

    def held_bytes(self) -> int:
        """Return the number of bytes that the connection keeps in memory."""
        ...

    def droppable_bytes(self) -> int:
        """Return the number of bytes that closing the connection would free immediately."""
        ...


class MemoryBudget:
    """The memory budget that all servers in a process share."""

    __slots__ = ("_usage", "limit_bytes", "share_bytes")

    def __init__(self, limit_bytes: int = 0) -> None:
        """Create a budget. A limit of 0 derives the limit from the machine's memory."""
        self._usage = Usage[str]()
        self.limit_bytes = 0
        self.share_bytes = 0
        """The number of bytes that one connection may use before it is paused."""
        self.resize(limit_bytes)

    def resize(self, limit_bytes: int) -> None:
        """Change the limit. A limit of 0 derives the limit from the machine's memory."""
        self.limit_bytes = limit_bytes or default_limit_bytes(memory_bytes())
        self._update_share()

    @property
    def used_bytes(self) -> int:
        return self._usage.total

    @property
    def exceeded(self) -> bool:
        return self._usage.total > self.limit_bytes

    @property
    def is_low(self) -> bool:
        """Whether the free part of the budget is smaller than the reserve."""
        return self.limit_bytes - self._usage.total < capacity(self.limit_bytes) - self.limit_bytes

    def reserve_bytes(self, owner: str) -> int:
        """Return how much more an owner may use when the budget is low. This can be negative."""
        limit_bytes = self.limit_bytes
        return min(self._usage.reserve_for(limit_bytes, owner), capacity(limit_bytes) - limit_bytes)

    def count(self, connection: MemoryConsumer) -> None:
        """Charge the connection's current memory use to the budget."""
        size_bytes = connection.held_bytes()
        if size_bytes < COUNTED_MIN_BYTES:
            size_bytes = 0
        if size_bytes != connection.counted_bytes:
            self._usage.add(connection.owner, size_bytes - connection.counted_bytes)
            connection.counted_bytes = size_bytes
            self._update_share()

    def forget(self, connection: MemoryConsumer) -> None:
        """Release the memory that was charged for a connection that closes or changes its owner."""
        self._usage.add(connection.owner, -connection.counted_bytes)
        connection.counted_bytes = 0
        self._update_share()

    def choose_victims[ConnectionT: MemoryConsumer](
        self, candidates: Iterable[tuple[ConnectionT, float]]
    ) -> list[ConnectionT]:
        """Choose which connections to close to free an eighth of the budget.

        `candidates` pairs each connection with its idle time in seconds. Connections are ranked by
        memory use multiplied by idle time. If some owners have exceeded their shares, only their
        connections and stalled ones are chosen.
        """
        # The reserve that is left is the same for all owners, except for what they use themselves.
        left_bytes = self._usage.reserve_for(self.limit_bytes, "")
        owners = {owner for owner, size in self._usage.by_owner.items() if size > left_bytes}
        ranking = sorted(
            (
                (size * (IDLE_MIN_S + idle_s), connection)
                for connection, idle_s in candidates
                if (not owners or connection.owner in owners or idle_s > STALLED_S)
                and (size := connection.droppable_bytes()) >= COUNTED_MIN_BYTES
            ),
            key=lambda entry: entry[0],
            reverse=True,
        )
        excess_bytes = self.used_bytes - self.limit_bytes + self.limit_bytes // FREE_SHARE_DIVISOR
        victims: list[ConnectionT] = []
        for _, connection in ranking:
            if excess_bytes <= 0:
                break
            victims.append(connection)
            excess_bytes -= connection.droppable_bytes()
        return victims

    def _update_share(self) -> None:
        free_bytes = self.limit_bytes - self._usage.total
        self.share_bytes = max(SHARE_MIN_BYTES, free_bytes // FREE_SHARE_DIVISOR)


class Overloaded(Refused):
    """Raised when requests in progress have exhausted the memory budget.

    The client receives SYSTEM_BUSY.
    """

    code = ResponseCode.SYSTEM_BUSY

    def __init__(self, budget: MemoryBudget) -> None:
        super().__init__(
            f"the server is busy: requests in progress use {budget.used_bytes} bytes, and "
            f"client_memory_bytes is {budget.limit_bytes}; try again later"
        )


def default_limit_bytes(memory_bytes: int) -> int:
    """Return the default budget for a process that may use `memory_bytes` of memory."""
    return max(DEFAULT_MIN_BYTES, min(DEFAULT_MAX_BYTES, memory_bytes // MACHINE_MEMORY_DIVISOR))
