"""Connections that have yet to finish a handshake or to authenticate, and which of them to close.

At a limit the server closes an old connection of the address that has the most, instead of
refusing the new one. So a flood displaces its own connections, and a client behind the same address
still has the time that the flood needs to replace them all.
"""

from collections import Counter
from typing import Generic, Protocol, TypeVar


class Pending(Protocol):
    """A connection of any protocol."""

    counted_bytes: int

    @property
    def remote(self) -> tuple[str, int]: ...


PendingT = TypeVar("PendingT", bound=Pending)


class PendingConnections(Generic[PendingT]):
    """Connections with their deadlines and the bytes that they hold, by address."""

    def __init__(self) -> None:
        self.held_bytes = 0
        self._deadlines_s: dict[PendingT, float] = {}
        self._addresses: dict[PendingT, str] = {}  # under which each is counted
        # With their bytes; the one that has made no progress for the longest time is first.
        self._by_address: dict[str, dict[PendingT, int]] = {}
        self._bytes_by_address: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._deadlines_s)

    def __contains__(self, connection: PendingT) -> bool:
        return connection in self._deadlines_s

    def add(self, connection: PendingT, deadline_s: float) -> None:
        address, size = connection.remote[0], connection.counted_bytes
        self._deadlines_s[connection] = deadline_s
        self._addresses[connection] = address
        self._by_address.setdefault(address, {})[connection] = size
        self._bytes_by_address[address] += size
        self.held_bytes += size

    def discard(self, connection: PendingT) -> None:
        if self._deadlines_s.pop(connection, None) is None:
            return
        address = self._addresses.pop(connection)
        size = self._by_address[address].pop(connection)
        self._bytes_by_address[address] -= size
        self.held_bytes -= size
        if not self._by_address[address]:
            del self._by_address[address], self._bytes_by_address[address]

    def count(self, connection: PendingT) -> None:
        """The connection has made progress: update its bytes. Its deadline stays."""
        deadline_s = self._deadlines_s[connection]
        self.discard(connection)
        self.add(connection, deadline_s)

    def update_address(self, connection: PendingT) -> None:
        """A balancer has named the client: if the connection is pending, it counts as theirs."""
        if connection in self:
            self.count(connection)

    def overdue(self, now_s: float) -> list[PendingT]:
        return [each for each, deadline_s in self._deadlines_s.items() if deadline_s <= now_s]

    def loser_by_count(self) -> PendingT:
        """The connection to close if there are too many."""
        most = max(self._by_address.values(), key=len)
        return next(iter(most))

    def loser_by_bytes(self) -> PendingT:
        """The connection to close if they hold too much."""
        ((address, _),) = self._bytes_by_address.most_common(1)
        return next(each for each, size in self._by_address[address].items() if size)
