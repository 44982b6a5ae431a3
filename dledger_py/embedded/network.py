"""Reserves a cluster's ports, and tracks which of its servers can reach each other."""

import socket
from collections import deque
from contextlib import ExitStack, suppress
from typing import Any, Final

import trio
from attrs import define, field

from dledger_py.runtime.port_checks import ListenAddress, listen_at

ATTEMPTS_MAX: Final = 20

_recent_ports: Final[deque[int]] = deque(maxlen=2_000)
"""Recently used ports.

These ports are not reused, because leftover clients from earlier tests may still connect to them.
"""


@define(eq=False)
class Network:
    """Keeps each port reserved while its server is down, so that no other program can bind it."""

    local_host: str
    """The host that the servers use to reach each other, regardless of the host they advertise."""
    owners: dict[int, str] = field(factory=dict, init=False)
    """The name of the server that owns each port."""
    _reservations: dict[int, socket.socket] = field(factory=dict, init=False)
    _paused: set[str] = field(factory=set, init=False)
    _partitions: set[frozenset[str]] = field(factory=set, init=False)
    _waiting: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot, init=False)

    def reserve(self, owner: str, host: str, port: int = 0) -> int:
        """Listen on *port*, or on a free port if it is 0, and return the port number.

        **Raises** CannotListen if the port is unavailable.
        """
        listen_address = ListenAddress(setting=owner, host=host, port=port)
        listener = listen_at(listen_address)
        with ExitStack() as rejected_listeners:
            for _ in range(ATTEMPTS_MAX):
                if port or listener.getsockname()[1] not in _recent_ports:
                    break
                rejected_listeners.enter_context(listener)
                listener = listen_at(listen_address)
        port = int(listener.getsockname()[1])
        _recent_ports.append(port)
        self.owners[port], self._reservations[port] = owner, listener
        return port

    def take(self, port: int) -> socket.socket | None:
        """Return the socket that reserves *port*, if any. The caller must close it."""
        return self._reservations.pop(port, None)

    def hold(self, family: int, address: Any) -> None:
        """Reserve the port of a listener that has just closed, and refuse connections to it."""
        with suppress(OSError), ExitStack() as stack:  # The next restart reports any failure.
            reservation = stack.enter_context(socket.socket(family))
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reservation.bind(address)
            self._reservations[address[1]] = reservation
            stack.pop_all()

    def close(self) -> None:
        while self._reservations:
            self._reservations.popitem()[1].close()

    def pause(self, name: str) -> None:
        self._paused.add(name)

    def resume(self, name: str) -> None:
        self._paused.discard(name)
        self._waiting.unpark_all()

    def partition(self, a: str, b: str) -> None:
        self._partitions.add(frozenset((a, b)))

    def heal(self) -> None:
        self._paused.clear()
        self._partitions.clear()
        self._waiting.unpark_all()

    def blocks(self, name: str, peer: str | None = None) -> bool:
        """Check whether server *name* is paused, or is partitioned from *peer*."""
        if name in self._paused:
            return True
        return bool(self._partitions) and frozenset((name, peer)) in self._partitions

    async def wait_changed(self) -> None:
        """Wait until some traffic may have been unblocked."""
        await self._waiting.park()
