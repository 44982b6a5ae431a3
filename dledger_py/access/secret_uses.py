"""Tracks which clients use a secret, so that an operator knows when an old one can be dropped."""

from collections.abc import Callable
from functools import partial
from typing import Final

from attrs import define, field

from dledger_py.remoting.router import Connection

SIGNERS: Final = "signers"
"""The connection attribute that records the users who have signed requests, and their secrets."""

PROXIED_USE_NS: Final = 60 * 10**9  # Clients send a heartbeat at least twice in this time.


@define(eq=False)
class SecretUses:
    """The clients of one server that have signed requests.

    A direct client uses a secret until its connection closes. The clients of a proxy share its
    connections, so only the time of their last request is known.
    """

    _monotonic_ns: Callable[[], int]
    _connections: dict[int, Connection] = field(factory=dict)
    _proxied: dict[str, tuple[bytes, str, int]] = field(factory=dict)
    """Each user's last request through a proxy with an old secret: the secret, source and time."""

    def add_connection(self, connection: Connection) -> None:
        if connection.id not in self._connections:
            self._connections[connection.id] = connection
            connection.on_close(partial(self._forget, connection.id))

    def add_proxied(self, user: str, secret: bytes, source: str) -> None:
        self._proxied[user] = secret, source, self._monotonic_ns()

    def sources_of(self, user: str, secret: bytes) -> set[str]:
        """Return the addresses of the clients that sign as *user* with *secret*."""
        sources = {
            connection.remote[0]
            for connection in self._connections.values()
            if connection.attributes[SIGNERS].get(user) == secret
        }
        last_secret, source, used_ns = self._proxied.get(user, (None, "", 0))
        if last_secret == secret and self._monotonic_ns() - used_ns < PROXIED_USE_NS:
            sources.add(source)
        return sources

    def _forget(self, connection_id: int) -> None:
        del self._connections[connection_id]
