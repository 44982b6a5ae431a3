"""Reserves ports, so that they stay free while a server restarts.

A port is reserved by a bound socket that never listens. With SO_REUSEADDR on both sides the server
can still bind and listen on it, while the kernel neither gives the port to processes that ask for
port 0 nor uses it for outgoing connections. SO_REUSEPORT would do the same, but would also let two
servers listen on one port and share its connections, which must be an error.

SO_REUSEADDR at the bind would also let two reservations share a port while no process listens
there. So a port that this module chooses is bound without it first, which fails if any process has
the port, and gets the option afterwards. A port that the user chose has the option from the start:
connections of the previous run may still be in TIME_WAIT there.
"""

import errno
import socket
from collections.abc import Iterable

from attrs import define, field

from dledger_py.cluster.errors import PortTaken
from dledger_py.remoting.listeners import BACKLOG
from dledger_py.runtime.owner_lookup import holder_of

VIP_BELOW = 2
"""RocketMQ clients with the "VIP channel" connect to the broker's port minus two."""

PORT_MAX = 65_535

OTHERS = "choose other ports (--ports free; or --namesrv-port and --base-port)."

ATTEMPTS_MAX = 50
"""How often to ask the kernel for a port whose lower neighbour is free as well."""


@define
class PortReservations:
    """The ports that one cluster has reserved. Not thread-safe."""

    host: str = "127.0.0.1"
    listeners: list[socket.socket] = field(factory=list, init=False)
    """The reserved sockets that listen, for the brokers to inherit."""
    _sockets: dict[int, socket.socket] = field(factory=dict, init=False)

    def take(self, port: int, *, what: str) -> int:
        """Reserve *port*.

        Raises: PortTaken if another process listens there (the message names it, if it is visible),
        if there is no such port, or if this cluster has it already.
        """
        if not 1 <= port <= PORT_MAX:
            raise PortTaken(
                f"port {port} for {what} does not exist: they go from 1 to {PORT_MAX}", hint=OTHERS
            )
        if port in self._sockets:
            raise PortTaken(
                f"port {port} for {what} is that of another server of this cluster", hint=OTHERS
            )
        try:
            self._sockets[port] = self._bound(port)
        except OSError as error:
            raise _explained(self.host, port, what, error) from error
        return port

    def take_any(self) -> int:
        """Reserve a port the kernel chooses."""
        bound = self._bound(0, exclusive=True)
        port = int(bound.getsockname()[1])
        self._sockets[port] = bound
        return port

    def take_preferably(self, port: int) -> int:
        """Reserve *port*; if it is 0 or not free, one that the kernel chooses."""
        try:
            return self.take(port, what="")
        except PortTaken:
            return self.take_any()

    def take_any_with_vip(self) -> int:
        """Reserve a port the kernel chooses, and the one two below it; return the upper."""
        for _ in range(ATTEMPTS_MAX):
            port = self.take_any()
            try:
                self._sockets[port - VIP_BELOW] = self._bound(port - VIP_BELOW, exclusive=True)
            except OSError:
                self.release(port)
                continue
            return port
        raise PortTaken(
            f"no pair of free ports on {self.host} in {ATTEMPTS_MAX} attempts",
            hint="are nearly all ports in use? Give fixed ones instead.",
        )

    def take_if_free(self, ports: Iterable[int]) -> bool:
        """Reserve all of these, or none."""
        taken: list[int] = []
        for port in ports:
            try:
                self._sockets[port] = self._bound(port)
            except OSError:
                for each in taken:
                    self.release(each)
                return False
            taken.append(port)
        return True

    def listen_with_vip(self, wanted: int) -> int:
        """Listen at a port and at the one two below it: at *wanted* if both are free, or else at
        ports that the kernel chooses. Returns the upper port; `listeners` has the sockets."""
        pair = (wanted, wanted - VIP_BELOW)
        usable = VIP_BELOW < wanted <= PORT_MAX and self._sockets.keys().isdisjoint(pair)
        port = wanted if usable and self.take_if_free(pair) else self.take_any_with_vip()
        for number in (port, port - VIP_BELOW):
            self._sockets[number].listen(BACKLOG)
            self.listeners.append(self._sockets[number])
        return port

    def release(self, port: int) -> None:
        self._sockets.pop(port).close()

    def close(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()

    def _bound(self, port: int, *, exclusive: bool = False) -> socket.socket:
        bound = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        try:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, not exclusive)
            bound.bind((self.host, port))
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        except OSError:
            bound.close()
            raise
        return bound


def _explained(host: str, port: int, what: str, error: OSError) -> PortTaken:
    if error.errno == errno.EADDRINUSE:
        who = holder_of(port) or "another process (it cannot be seen from here)"
        return PortTaken(
            f"port {port} for {what} is taken by {who}",
            hint=f"stop that process, or {OTHERS}",
        )
    if error.errno == errno.EACCES:
        return PortTaken(f"port {port} for {what} needs privileges", hint="choose one above 1023.")
    return PortTaken(f"port {port} for {what} on {host} cannot be used: {error.strerror}")
