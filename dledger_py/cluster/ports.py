"""Reserves ports, so that they stay available while a server restarts.

A port is reserved by a bound socket that never listens. The server can still bind to the port and
listen on it, provided that its socket and the reserving socket both set SO_REUSEADDR. The kernel
does not hand out a reserved port as an ephemeral port, either for a bind to port 0 or for an
outgoing connection. SO_REUSEPORT would have the same effect, but would also let two servers share a
port without an error.

If SO_REUSEADDR is set before binding, two reservations can share a port as long as nothing is
listening on it. When this module chooses the port, it therefore binds the socket before setting the
option, so that binding fails if the port is in use. When the user chooses the port, the option is
set first, because connections from the previous run may still be in TIME_WAIT.
"""

import errno
import socket
from collections.abc import Iterable

from attrs import define, field

from dledger_py.cluster.errors import PortTaken
from dledger_py.remoting.listeners import BACKLOG
from dledger_py.runtime.group_layout import GROUP_STEP
from dledger_py.runtime.owner_lookup import port_owner

VIP_PORT_OFFSET = 2
"""RocketMQ's "VIP channel" uses the broker's client port minus this offset."""

PORT_MAX = 65_535

OTHER_PORTS_HINT = "choose other ports with --ports free, or with --namesrv-port and --base-port."

ATTEMPTS_MAX = 50
"""The maximum number of attempts to find a series of free ports, for each broker group."""


@define
class PortReservations:
    """The ports that one cluster has reserved. This class is not thread-safe."""

    host: str = "127.0.0.1"
    listeners: list[socket.socket] = field(factory=list, init=False)
    """The listening sockets that the brokers inherit."""
    _sockets: dict[int, socket.socket] = field(factory=dict, init=False)

    def reserve(self, port: int, *, purpose: str) -> int:
        """Reserve *port*. *purpose* describes the port in error messages.

        **Raises** PortTaken if the port is out of range, is already reserved by this cluster, or is
        in use by another process. The message names the process if it is visible to the current
        user.
        """
        if not 1 <= port <= PORT_MAX:
            raise PortTaken(
                f"port {port} for {purpose} is out of range (expected 1 to {PORT_MAX})",
                hint=OTHER_PORTS_HINT,
            )
        if port in self._sockets:
            raise PortTaken(
                f"port {port} for {purpose} is already assigned to another server in this cluster",
                hint=OTHER_PORTS_HINT,
            )
        try:
            self._sockets[port] = self._bind(port)
        except OSError as error:
            raise _port_error(self.host, port, purpose, error) from error
        return port

    def reserve_any(self) -> int:
        """Reserve a kernel-assigned port."""
        sock = self._bind(0, exclusive=True)
        port = int(sock.getsockname()[1])
        self._sockets[port] = sock
        return port

    def reserve_preferred_or_any(self, port: int) -> int:
        """Reserve *port*. If *port* is 0 or in use, reserve a kernel-assigned port instead."""
        return self.reserve_series(port, 1)[0]

    def reserve_any_with_vip(self) -> int:
        """Reserve a free port together with its VIP channel port, and return the main port."""
        return self.reserve_series(0, 1, vip=True)[0]

    def reserve_series(
        self, preferred_port: int, count: int, *, vip: bool = False
    ) -> tuple[int, ...]:
        """Reserve a port for each of *count* broker groups, `GROUP_STEP` apart, and return them.

        The first is *preferred_port* if that series is free. *vip* also reserves the VIP ports.
        """
        steps = range(0, count * GROUP_STEP, GROUP_STEP)
        offsets = [*steps, *(step - VIP_PORT_OFFSET for step in steps if vip)]
        if self.reserve_if_free(preferred_port + offset for offset in offsets):
            return tuple(preferred_port + step for step in steps)
        for _ in range(ATTEMPTS_MAX * count):
            port = self.reserve_any()
            if self.reserve_if_free((port + offset for offset in offsets[1:]), exclusive=True):
                return tuple(port + step for step in steps)
            self.release(port)
        raise PortTaken(
            f"cannot find {len(offsets)} related free ports on {self.host}",
            hint="nearly all ports may be in use; specify fixed ports instead.",
        )

    def reserve_if_free(self, ports: Iterable[int], *, exclusive: bool = False) -> bool:
        """Reserve either all of these ports or none, and return whether they were reserved."""
        ports = list(ports)
        if any(port in self._sockets or not 1 <= port <= PORT_MAX for port in ports):
            return False
        for reserved_count, port in enumerate(ports):
            try:
                self._sockets[port] = self._bind(port, exclusive=exclusive)
            except OSError:
                for reserved_port in ports[:reserved_count]:
                    self.release(reserved_port)
                return False
        return True

    def listen_at_series(self, preferred_port: int, count: int) -> tuple[int, ...]:
        """Listen on the ports of `reserve_series` and on their VIP channel ports.

        Return the main ports. The sockets are added to `listeners`.
        """
        ports = self.reserve_series(preferred_port, count, vip=True)
        for number in (*ports, *(port - VIP_PORT_OFFSET for port in ports)):
            self._sockets[number].listen(BACKLOG)
            self.listeners.append(self._sockets[number])
        return ports

    def release(self, port: int) -> None:
        self._sockets.pop(port).close()

    def close(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()

    def _bind(self, port: int, *, exclusive: bool = False) -> socket.socket:
        sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, not exclusive)
            sock.bind((self.host, port))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        except OSError:
            sock.close()
            raise
        return sock


def _port_error(host: str, port: int, purpose: str, error: OSError) -> PortTaken:
    if error.errno == errno.EADDRINUSE:
        holder = port_owner(host, port) or "another process that is not visible to this user"
        return PortTaken(
            f"port {port} for {purpose} is in use by {holder}",
            hint=f"stop that process, or {OTHER_PORTS_HINT}",
        )
    if error.errno == errno.EACCES:
        return PortTaken(
            f"port {port} for {purpose} requires elevated privileges",
            hint="choose a port above 1023.",
        )
    return PortTaken(f"cannot use port {port} on {host} for {purpose}: {error.strerror}")
