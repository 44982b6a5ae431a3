"""The ports of a cluster, and which of its servers can reach each other."""

import socket
from collections import deque
from contextlib import ExitStack, suppress
from typing import Any, Final

import trio
from attrs import define, field

from dledger_py.runtime.port_checks import ListenAddress, listen_at

ATTEMPTS_MAX: Final = 20

_recent_ports: Final[deque[int]] = deque(maxlen=2_000)
"""Not chosen again by this process: a client that an earlier test left running still dials them."""


@define(eq=False)
class Network:
    """Holds each port while its server does not, so that no other program gets it."""

    local_host: str
    """Where the servers reach each other, whatever host they advertise."""
    owners: dict[int, str] = field(factory=dict, init=False)
    """The server of each port."""
    _held: dict[int, socket.socket] = field(factory=dict, init=False)
    _paused: set[str] = field(factory=set, init=False)
    _partitions: set[frozenset[str]] = field(factory=set, init=False)
    _waiting: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot, init=False)

    def reserve(self, owner: str, host: str, port: int = 0) -> int:
        """Listen at this port, or at a free one. **Raises** CannotListen."""
        wanted = ListenAddress(setting=owner, host=host, port=port)
        listener = listen_at(wanted)
        with ExitStack() as rejected:
            for _ in range(ATTEMPTS_MAX):
                if port or listener.getsockname()[1] not in _recent_ports:
                    break
                rejected.enter_context(listener)
                listener = listen_at(wanted)
        port = int(listener.getsockname()[1])
        _recent_ports.append(port)
        self.owners[port], self._held[port] = owner, listener
        return port

    def take(self, port: int) -> socket.socket | None:
        """The socket that holds this port; the caller closes it."""
        return self._held.pop(port, None)

    def hold(self, family: int, address: Any) -> None:
        """Keep the port of a listener that was just closed. It refuses connections."""
        with suppress(OSError), ExitStack() as stack:  # a restart reports a port that was lost
            holder = stack.enter_context(socket.socket(family))
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind(address)
            self._held[address[1]] = holder
            stack.pop_all()

    def close(self) -> None:
        while self._held:
            self._held.popitem()[1].close()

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
        """Whether the traffic of a server has to wait: all of it, or that with `peer`."""
        if name in self._paused:
            return True
        return bool(self._partitions) and frozenset((name, peer)) in self._partitions

    async def wait_changed(self) -> None:
        """Wait until some traffic may have been unblocked."""
        await self._waiting.park()
