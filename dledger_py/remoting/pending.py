"""Tracks connections that have not yet completed a handshake or authenticated.

When a limit is reached, the server does not reject the new connection. Instead, it evicts an old
connection from the address with the most pending connections. A flood from one address therefore
does not affect other addresses. Even a legitimate client at the flooding address can connect,
provided that it completes the handshake or authentication before its connection becomes the oldest.
"""

from collections import Counter
from typing import Protocol


class PendingConnection(Protocol):
    """The attributes that a pending connection must have, regardless of its protocol."""

    counted_bytes: int

    @property
    def remote(self) -> tuple[str, int]: ...


class PendingConnections[PendingT: PendingConnection]:
    """The pending connections with their deadlines and memory use, grouped by client address."""

    def __init__(self) -> None:
        self.held_bytes = 0
        self._deadlines_s: dict[PendingT, float] = {}
        self._addresses: dict[PendingT, str] = {}  # each connection's key in `_by_address`
        # The memory use of each connection, grouped by address. Within a group, the longest-stalled
        # connection comes first.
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

    def record_progress(self, connection: PendingT) -> None:
        """Record the connection's progress and memory use, without changing its deadline."""
        deadline_s = self._deadlines_s[connection]
        self.discard(connection)
        self.add(connection, deadline_s)

    def update_address(self, connection: PendingT) -> None:
        """Regroup a pending connection under the client address reported by a load balancer."""
        if connection in self:
            self.record_progress(connection)

    def overdue(self, now_s: float) -> list[PendingT]:
        return [
            connection
            for connection, deadline_s in self._deadlines_s.items()
            if deadline_s <= now_s
        ]

    def victim_by_connection_count(self) -> PendingT:
        """Return the connection to evict when there are too many pending connections."""
        largest_group = max(self._by_address.values(), key=len)
        return next(iter(largest_group))

    def victim_by_bytes(self) -> PendingT:
        """Return the connection to evict when pending connections use too much memory."""
        ((address, _),) = self._bytes_by_address.most_common(1)
        return next(connection for connection, size in self._by_address[address].items() if size)
